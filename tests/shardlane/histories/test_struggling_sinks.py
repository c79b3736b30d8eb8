"""Parked keys catch up behind sinks that throttle or fail now and then."""

import logging
from dataclasses import replace

import pytest

from shardlane import FailurePolicy
from shardlane_lab.incidents import sinks
from shardlane_lab.incidents.play import play_sink
from shardlane_lab.incidents.simulation import Consumer, Simulation
from shardlane_lab.incidents.struggling import SINK_INCIDENTS, SinkIncident
from tests.shardlane.histories.sink_consumers import play_kcl, play_worker
from tests.shardlane.histories.sinks import drawn, misses, shared

pytestmark = pytest.mark.long("it simulates whole incidents")


@pytest.fixture(autouse=True)
def quiet(caplog):
    caplog.set_level(logging.CRITICAL)


SEEDS = {"lambda": (2, 4, 5, 6), "worker": (1, 4), "kcl": (0, 1, 2, 3, 4)}
"""``make soak`` plays many more, with longer and heavier traffic."""


@pytest.mark.parametrize(("runtime", "seed"), [(x, seed) for x in SEEDS for seed in SEEDS[x]])
def test_the_backlog_of_a_random_history_ends(seed, runtime):
    missed, summary = misses(drawn(seed, max_per_s=5, traffic_s=420), runtime)
    assert missed == [], summary


@pytest.mark.parametrize("runtime", SEEDS)
def test_the_backlog_of_a_random_history_with_a_shared_sink_ends(runtime):
    missed, summary = misses(shared(7, max_per_s=5, traffic_s=420), runtime)
    assert missed == [], summary


def waits_s(runtime, incident, consumer):
    """Return the longest wait, and whether the backlog has ended."""
    if runtime == "lambda":
        result = play_sink(incident, consumer)
        assert (result.out_of_order, result.discarded) == (0, 0)
        return result.longest_wait_s, not result.overdue
    ledger, longest_s, oldest_s = {"worker": play_worker, "kcl": play_kcl}[runtime](
        incident, consumer, 1
    )
    assert ledger.breaches == []
    return longest_s, oldest_s < 60


@pytest.mark.parametrize("runtime", SEEDS)
def test_keys_catch_up_behind_a_rate_limit_that_shards_share(runtime):
    sizes = {"records_per_s": 3, "keys": 50, "burst": 200, "shards": 4, "traffic_s": 400}
    incident = replace(SINK_INCIDENTS["shared-rate-limit"], sink=sinks.fixed_windows(5), **sizes)
    longest_s, has_ended = waits_s(
        runtime, incident, Consumer(workers=16 if runtime == "worker" else 1)
    )
    assert has_ended
    assert longest_s < 300


@pytest.mark.parametrize("runtime", SEEDS)
def test_keys_recover_although_the_sink_is_down_at_every_scheduled_redrive(runtime):
    incident = replace(SINK_INCIDENTS["down-at-redrives"], records_per_s=2, keys=4, traffic_s=330)
    assert waits_s(runtime, incident, Consumer())[0] <= 120


BUSY_KEY = SinkIncident(
    title="", sink=sinks.fixed_windows(3), records_per_s=2, keys=1, broken_s=20, traffic_s=200
)


@pytest.mark.parametrize("play", [play_worker, play_kcl])
def test_a_key_that_progresses_stays_due_even_without_retries(play):
    ledger, longest_s, _ = play(BUSY_KEY, Consumer(workers=16), 0, attempts=1)
    assert ledger.breaches == []
    assert longest_s < 70


def test_batches_keep_draining_a_throttled_key_even_without_retries():
    consumer = Consumer(on_failure=lambda lot: FailurePolicy.park(lot, attempts=1))
    result = play_sink(BUSY_KEY, consumer)
    assert result.out_of_order == 0
    assert result.longest_wait_s < 70


def test_batches_stop_draining_a_key_a_minute_after_its_sink_has_died():
    def fault(record, environment):
        if environment.monotonic_s() < 50:
            raise ValueError
        if record.index >= 10:
            raise sinks.Unavailable

    with Simulation(Consumer(), fault) as simulation:
        calls = []
        for _ in range(170):
            simulation.put(["key"])
            simulation.run(1)
            calls.append(sum(each.calls for each in simulation.records))
    assert calls[110] - calls[70] > 40
    assert calls[-1] - calls[130] <= 10  # The key is due once, and that attempt has its retries.
