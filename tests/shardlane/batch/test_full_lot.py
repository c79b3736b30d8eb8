"""At ``max_parked_keys``, a blocked shard does not repeat its healthy records on every retry."""

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.stores import MemoryParkingStore
from tests.support.entries import Context, entry, reported
from tests.support.packed import packed
from tests.support.stepped_clock import SteppedClock

START_S = 1_780_000_000.0
HEALTHY = [f"good-{number}" for number in range(40)]


class Shop:
    """A function with one worker. Keys that start with ``bad`` fail until ``error`` is None."""

    def __init__(self, limit, error=ValueError):
        self.lot = ParkingLot(consumer="orders", store=MemoryParkingStore(), max_parked_keys=limit)
        self.clock, self.error = SteppedClock(START_S), error
        self.committed, self.waits_s = [], []
        self.replace_environment()

    def replace_environment(self):
        processor = KeyedBatchProcessor(
            raise_on_entire_batch_failure=False,
            on_failure=FailurePolicy.park(self.lot),
            clock=self.clock,
            draw=lambda: 0.99,
        )
        processor.metrics = None
        self.function = processor.entrypoint(
            lambda event, context: process_partial_response(event, self.handle, processor, context)
        )

    def handle(self, record):
        if self.error and record.partition_key.startswith("bad"):
            raise self.error("broken")
        self.committed.append(record.partition_key)
        self.waits_s.append(self.clock.now_s - START_S)

    def deliver(self, entries):
        return reported(self.function({"Records": entries}, Context()))


def entries_of(*keys):
    return [entry(*each) for each in enumerate(keys)]


def aggregate_of(*keys):
    return entry(0, "outer", packed([(key, b"{}") for key in keys]))


@pytest.mark.parametrize("is_warm", [True, False])
@pytest.mark.parametrize("error", [ValueError, ConnectionError])
def test_retries_at_a_full_lot_run_no_record_behind_the_blocking_one(error, is_warm):
    shop, entries = Shop(limit=1, error=error), entries_of("bad-0", "bad-1", *HEALTHY)
    assert shop.deliver(entries) == 1
    shop.committed.clear()
    for _ in range(10):
        if not is_warm:
            shop.replace_environment()
        assert shop.deliver(entries[1:]) == 1
    assert shop.committed == []
    shop.error = None
    assert shop.deliver(entries[1:]) is None
    assert shop.committed == ["bad-1", *HEALTHY]


def test_retries_of_an_aggregate_at_a_full_lot_run_no_later_record():
    shop, entries = Shop(limit=1), [aggregate_of("bad-0", "bad-1", *HEALTHY), entry(1, "good")]
    assert shop.deliver(entries) == 0
    shop.committed.clear()
    assert [shop.deliver(entries) for _ in range(3)] == [0, 0, 0]
    assert shop.committed == []


@pytest.mark.parametrize("is_aggregate", [False, True])
def test_with_room_healthy_records_wait_for_the_attempts_of_at_most_one_record(is_aggregate):
    shop, keys = Shop(limit=100), [*(f"bad-{number}" for number in range(10)), *HEALTHY]
    assert shop.deliver([aggregate_of(*keys)] if is_aggregate else entries_of(*keys)) is None
    assert shop.committed == HEALTHY
    assert max(shop.waits_s) <= 0.3


def test_with_room_a_failure_later_in_the_batch_delays_no_healthy_record():
    shop = Shop(limit=100)
    assert shop.deliver(entries_of("good", "bad", *HEALTHY)) is None
    assert shop.waits_s == [0] * (1 + len(HEALTHY))
