"""Unit tests share one processor, and their events often have the same sequence numbers."""

from unittest.mock import Mock

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import Drop, FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.stores import MemoryParkingStore
from tests.support.entries import Context, entry, event_of, reported
from tests.support.stepped_clock import SteppedClock


def run(processor, event, effects=None, left_ms=30_000):
    """Return the reported position and the number of calls."""
    sink = Mock(side_effect=effects, return_value=None)
    response = process_partial_response(event, sink, processor, Context(left_ms))
    return reported(response), sink.call_count


def test_a_drop_does_not_carry_over_to_the_next_test():
    processor, event = KeyedBatchProcessor(), {"Records": [entry(0, "a"), entry(0, "b")]}
    assert run(processor, event, [Drop("obsolete"), ValueError()]) == (0, 2)
    assert run(processor, event) == (None, 2)


@pytest.mark.parametrize("left_ms", [0, 100, 30_000])
@pytest.mark.parametrize("error", [ValueError, ConnectionError])
@pytest.mark.parametrize("policy", ["stop", "drop"])
def test_a_failed_bulk_call_does_not_divide_the_next_tests_call(policy, error, left_ms):
    on_failure, clock = getattr(FailurePolicy, policy)(), SteppedClock(1_780_000_000.0)
    processor = KeyedBatchProcessor(bulk_size=10, on_failure=on_failure, clock=clock)
    run(processor, event_of("abcdefghij"), error, left_ms)
    assert run(processor, event_of("klmnopqrst")) == (None, 1)


def test_an_outage_does_not_divide_the_next_tests_call():
    lot = ParkingLot(consumer="orders", store=MemoryParkingStore())
    clock = SteppedClock(1_780_000_000.0)
    processor = KeyedBatchProcessor(bulk_size=10, on_failure=FailurePolicy.park(lot), clock=clock)
    run(processor, event_of("abc"), ConnectionError)
    clock.now_s += 20
    assert run(processor, event_of("def")) == (None, 1)
