"""While nothing succeeds, a large parking lot grows slowly, but never at the cost of a record."""

import pytest

from shardlane import BadRecord, FailurePolicy, HandlerTimeout, Park
from shardlane.handling import parking_limits
from shardlane.parking.keys import Tries
from tests.shardlane.behavior.consumers import Sink
from tests.shardlane.parking.lots import parked, parked_key

LARGE, FIRST_CREDIT, COUNT = 20, 100, 130
NEVER = Tries(30, 0, 10**15)


@pytest.fixture(autouse=True)
def smaller_limit(monkeypatch):
    monkeypatch.setattr(parking_limits, "LARGE_LOT_KEYS", FIRST_CREDIT + LARGE)


async def new_keys(consumer, error, seconds, **policy):
    for key in (f"old-{number}" for number in range(LARGE)):
        fields = {"consumer": "app", "data": b'{"n": -1}'}
        consumer.store.park_first(
            parked_key(key, consumer="app", tries=NEVER), parked(0, key, **fields)
        )
    sink = Sink(dict.fromkeys(range(COUNT), error))
    await consumer.run(sink, seconds, on_failure=FailurePolicy.park(consumer.lot, 1, **policy))
    return len(consumer.parked) - LARGE


async def test_records_wait_in_the_stream_and_are_handled_after_the_fix(consumer, caplog):
    consumer.put_each(range(COUNT))
    assert FIRST_CREDIT < await new_keys(consumer, ValueError, 115) <= FIRST_CREDIT + 3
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
    assert await new_keys(consumer, ValueError, 130) == COUNT
