"""Lambda, the worker and the KCL adapter wait for a sink that may be throttling."""

from collections import Counter
from random import Random

import pytest

from shardlane import Backoff, FailurePolicy, PartialFailure
from shardlane_lab.incidents.sinks import TooManyRequests, Unavailable, fixed_windows
from tests.shardlane.behavior.consumers import Sink


def limited(consumer, per_s, committed):
    """Return a handler for records or lists whose sink accepts ``per_s`` records in each second."""
    admit = fixed_windows(per_s)(Random(0))

    def handle(given):
        errors = {}
        for index, record in enumerate(given if isinstance(given, list) else [given]):
            try:
                admit(consumer.now_s())
                committed.append(record.json()["n"])
            except TooManyRequests as error:
                errors[index] = error
        if errors:
            raise PartialFailure(errors) if isinstance(given, list) else errors[0]

    return handle


@pytest.mark.parametrize("bulk_size", [None, 100])
async def test_a_burst_into_a_rate_limit_parks_nothing(consumer, bulk_size):
    consumer.put_each(range(40))
    handler, policy = limited(consumer, 10, committed := []), FailurePolicy.park(consumer.lot)
    await consumer.run(handler, on_failure=policy, bulk_size=bulk_size)
    assert (sorted(committed), consumer.parked) == (list(range(40)), {})


@pytest.mark.parametrize("settings", [{"attempts": 3}, {"backoff": Backoff()}], ids=str)
async def test_explicit_retry_settings_gain_no_attempts(consumer, settings):
    consumer.put_each("ab")
    sink = Sink({0: TooManyRequests})
    await consumer.run(sink, on_failure=FailurePolicy.park(consumer.lot, **settings))
    assert (sink.calls.count([0]), consumer.parked) == (3, {"a": [0]})


async def test_a_bad_record_gains_no_attempts(consumer):
    consumer.put_each("ab")
    await consumer.run(sink := Sink({0: ValueError}), on_failure=FailurePolicy.park(consumer.lot))
    assert (sink.calls.count([0]), consumer.parked) == (3, {"a": [0]})


async def test_the_keys_of_a_dead_tenant_are_parked_within_seconds(consumer):
    dead = range(0, 60, 2)
    consumer.put_each(range(60))
    sink = Sink(dict.fromkeys(dead, Unavailable))
    await consumer.run(sink, 5, on_failure=FailurePolicy.park(consumer.lot))
    assert consumer.parked == {str(n): [n] for n in dead}
    assert sorted(sink.committed) == list(range(1, 60, 2))
    assert max(Counter(n for (n,) in sink.calls).values()) <= 13


async def test_a_dead_tenant_does_not_use_up_the_credit_of_a_bulk_handler(consumer):
    dead = range(0, 100, 5)
    consumer.put_each(range(100))

    def handle(records):
        errors = {at: Unavailable() for at, each in enumerate(records) if each.json()["n"] in dead}
        if errors:
            raise PartialFailure(errors)

    await consumer.run(handle, 5, on_failure=FailurePolicy.park(consumer.lot), bulk_size=100)
    assert consumer.parked == {str(n): [n] for n in dead}


@pytest.mark.parametrize("bulk_size", [None, 100])
async def test_a_redrive_continues_after_random_errors(consumer, bulk_size):
    consumer.put_each("a" * 60)
    settings = {"on_failure": FailurePolicy.park(consumer.lot), "bulk_size": bulk_size}
    await consumer.run(Sink({0: ValueError}), **settings)
    sink, flaky = Sink(), set(range(0, 60, 7))

    def handle(given):
        first = (given[0] if isinstance(given, list) else given).json()["n"]
        if first in flaky:
            flaky.remove(first)
            raise Unavailable
        sink(given)

    await consumer.run(handle, 75, **settings)
    assert (sink.committed, consumer.parked) == (list(range(60)), {})


async def test_a_redrive_limits_explicit_attempts(consumer):
    consumer.put("a")
    await consumer.run(Sink({0: ValueError}), on_failure=FailurePolicy.park(consumer.lot))
    sink = Sink({0: Unavailable})
    await consumer.run(sink, 75, on_failure=FailurePolicy.park(consumer.lot, attempts=50))
    assert (len(sink.calls), consumer.parked) == (3, {"a": [0]})


async def test_a_redrive_attempts_most_keys_of_a_dead_tenant_once(consumer):
    consumer.put_each(range(40))
    policy = FailurePolicy.park(consumer.lot)
    await consumer.run(Sink(dict.fromkeys(range(40), ValueError)), on_failure=policy)
    await consumer.run(sink := Sink(dict.fromkeys(range(40), Unavailable)), 65, on_failure=policy)
    calls = Counter(n for (n,) in sink.calls)
    assert len(calls) == 40
    assert list(calls.values()).count(1) >= 36
