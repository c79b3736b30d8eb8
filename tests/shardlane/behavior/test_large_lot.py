"""While nothing succeeds, a large parking lot grows slowly, but never at the cost of a record."""

import pytest

from shardlane import BadRecord, FailurePolicy, HandlerTimeout, Park, ParkingLot
from shardlane.handling.limits import parking_limits
from tests.shardlane.behavior.consumers import Sink

LARGE, COUNT = 20, 40


@pytest.fixture(autouse=True)
def smaller_limit(monkeypatch):
    monkeypatch.setattr(parking_limits, "LARGE_LOT_KEYS", LARGE)


async def new_keys(consumer, error, seconds, **policy):
    sink = Sink(dict.fromkeys(range(COUNT), error))
    await consumer.run(sink, seconds, on_failure=FailurePolicy.park(consumer.lot, 1, **policy))
    return len(consumer.parked)


async def test_records_wait_in_the_stream_and_are_handled_after_the_fix(consumer, caplog):
    consumer.put_each(range(COUNT))
    assert LARGE + 2 <= await new_keys(consumer, ValueError, 200) <= LARGE + 3
    assert "max_new_keys" in caplog.text
    assert caplog.text.count("every record fails with ValueError") == 1
    assert "is_outage" in caplog.text
    await consumer.run(sink := Sink(), 130, on_failure=FailurePolicy.park(consumer.lot))
    assert sorted(set(sink.committed)) == list(range(COUNT))


@pytest.mark.parametrize("error", [BadRecord, Park, HandlerTimeout])
async def test_a_record_that_is_known_to_be_bad_does_not_wait(consumer, error, caplog):
    consumer.put_each(range(COUNT))
    assert await new_keys(consumer, error, 25) == COUNT
    assert "is_outage" not in caplog.text


async def test_max_new_keys_sets_the_pace(consumer):
    consumer.put_each(range(COUNT))
    assert await new_keys(consumer, ValueError, 5, max_new_keys=500) == COUNT


async def test_an_aggregate_waits_only_once(consumer):
    consumer.put_aggregate(range(COUNT))
    assert await new_keys(consumer, ValueError, 100) == COUNT


async def test_max_parked_keys_holds_however_long_a_record_waits(consumer):
    consumer.put_each(range(8))
    consumer.lot = ParkingLot(consumer="app", store=consumer.store, max_parked_keys=5)
    sink = Sink(dict.fromkeys(range(8), ValueError))
    await consumer.run(sink, 400, on_failure=FailurePolicy.park(consumer.lot))
    assert len(consumer.parked) == 5
    await consumer.run(sink := Sink(), 600, on_failure=FailurePolicy.park(consumer.lot))
    assert sorted(sink.committed) == list(range(8))
