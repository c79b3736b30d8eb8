"""Healthy records behind a burst of failures are reached although Lambda splits the batch."""

from dataclasses import replace

import pytest

from shardlane import FailurePolicy
from shardlane_lab.aws.mapping_config import RECOMMENDED
from shardlane_lab.incidents.simulation import Consumer, Simulation


def bad(start, end):
    return [f"bad{number}" for number in range(start, end)]


def failing_with(error, delay_s=None):
    def fault(record, environment):
        if record.key.startswith("bad"):
            raise error
        return delay_s

    return fault


def handle_burst(consumer, fault, keys, seed=1):
    """Returns the simulation once the healthy records are handled, or after 300 seconds."""
    with Simulation(consumer, fault, seed=seed) as simulation:
        simulation.put(keys)
        healthy = [record for record in simulation.records if not record.key.startswith("bad")]
        while simulation.now_s < 300 and not all(record.done_s for record in healthy):
            simulation.run(1)
    assert all(record.done_s and not record.discarded for record in healthy)
    return simulation


def park_at_once(lot):
    return FailurePolicy.park(lot, attempts=1)


BURSTS = {
    "one healthy record": [*bad(0, 99), "last"],
    "several healthy keys": [*bad(0, 95), *"abcde"],
    "one healthy key": [*bad(0, 95), *["last"] * 5],
    "the last key also comes earlier": [*bad(0, 60), "last", *bad(60, 98), "last"],
}


@pytest.mark.parametrize("keys", BURSTS.values(), ids=BURSTS)
@pytest.mark.parametrize(
    "consumer",
    [Consumer(), Consumer(on_failure=park_at_once), Consumer(on_failure=park_at_once, workers=4)],
    ids=["default", "one attempt", "four workers"],
)
def test_park_handles_the_healthy_end_of_a_batch_within_five_minutes(consumer, keys):
    simulation = handle_burst(consumer, failing_with(ConnectionRefusedError), keys)
    assert simulation.inversions == 0


@pytest.mark.parametrize("workers", [1, 4])
def test_drop_handles_the_healthy_end_of_a_batch_within_five_minutes(workers):
    consumer = Consumer(
        on_failure=lambda lot: FailurePolicy.drop(),
        mapping=replace(RECOMMENDED, batch_size=200),
        workers=workers,
    )
    handle_burst(consumer, failing_with(ValueError), [*bad(0, 199), "last"])


def test_failed_records_are_not_repeated_while_a_slow_canary_runs():
    consumer = Consumer(on_failure=park_at_once, workers=4)
    fault = failing_with(ConnectionRefusedError, delay_s=2)
    simulation = handle_burst(consumer, fault, BURSTS["one healthy record"])
    assert max(record.calls for record in simulation.records) <= 20


@pytest.mark.parametrize(("workers", "expected"), [(1, 2), (4, 5)])
def test_a_dead_sink_gets_one_canary_after_those_that_ran_first(workers, expected):
    deliveries = []

    class Watched(Simulation):
        async def _invoke(self, event):
            deliveries.append(set())
            return await super()._invoke(event)

    def fault(record, environment):
        deliveries[-1].add(record.index)
        raise ConnectionRefusedError

    with Watched(Consumer(on_failure=park_at_once, workers=workers), fault) as simulation:
        simulation.put(bad(0, 100))
        simulation.run(2)
    canaries = {index for index in deliveries[0] if index >= 50}
    assert 99 in canaries
    assert 2 <= len(canaries) <= expected
