"""Healthy records behind a burst of failures are reached although Lambda splits the batch."""

from dataclasses import replace

import pytest

from shardlane import FailurePolicy
from shardlane.batch.scheduling.canaries import Canaries
from shardlane_lab.aws.mapping_config import RECOMMENDED
from shardlane_lab.incidents.simulation import Consumer, Simulation

SEED = 2
"""With this seed, no random canary happens to be the batch's last record."""


def bad(start, end):
    return [f"bad{number}" for number in range(start, end)]


def failing_with(error, delay_s=None):
    def fault(record, environment):
        if record.key.startswith("bad"):
            raise error
        return delay_s

    return fault


def handle_burst(consumer, fault, keys):
    """Returns the simulation once the healthy records are handled, or after 300 seconds."""
    with Simulation(consumer, fault, seed=SEED) as simulation:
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


def list_calls_by_delivery(consumer, keys, seconds, seed=SEED):
    """Runs a sink that refuses every record, and hangs on the keys that start with "hang"."""
    deliveries = []

    class Watched(Simulation):
        async def _invoke(self, event):
            deliveries.append([])
            return await super()._invoke(event)

    def fault(record, environment):
        deliveries[-1].append(record.index)
        if record.key.startswith("hang"):
            return 100
        raise ConnectionRefusedError

    with Watched(consumer, fault, seed=seed, first_redrive_s=3_600) as simulation:
        simulation.put(keys)
        simulation.run(seconds)
    return deliveries


@pytest.mark.parametrize(("workers", "expected"), [(1, 2), (4, 5)])
def test_a_dead_sink_gets_one_canary_after_those_that_ran_first(workers, expected):
    consumer = Consumer(on_failure=park_at_once, workers=workers)
    first, *_ = list_calls_by_delivery(consumer, bad(0, 100), seconds=2)
    canaries = {index for index in first if index >= 50}
    assert 99 in canaries
    assert 2 <= len(canaries) <= expected


def test_no_new_record_starts_after_the_last_canary_has_failed(monkeypatch):
    take_from_end, taken = Canaries.take_from_end, []

    def watched(canaries, avoid):
        taken.append(take_from_end(canaries, avoid))
        return taken[-1]

    monkeypatch.setattr(Canaries, "take_from_end", watched)
    consumer = Consumer(
        on_failure=lambda lot: FailurePolicy.park(lot, attempts=3), workers=16, work_s=0.01
    )
    first, *_ = list_calls_by_delivery(consumer, bad(0, 100), seconds=2, seed=4)
    assert list(dict.fromkeys(first))[-1] == taken[0]


def test_a_failed_record_does_not_wait_for_a_canary_that_has_hung():
    consumer = Consumer(on_failure=park_at_once, work_s=0.05)
    keys = [*bad(0, 6), "hang1", *bad(6, 12), "hang2"]
    assert max(map(len, list_calls_by_delivery(consumer, keys, seconds=130))) <= len(keys)
