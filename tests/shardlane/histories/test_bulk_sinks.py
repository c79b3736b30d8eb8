"""A bulk handler keeps up with errors that only look like outages, and spares a struggling sink."""

from functools import partial

import pytest

from tests.shardlane.histories import bulk_sinks as sinks
from tests.shardlane.histories.bulk_sinks import RECORDS_PER_S, Run

CONSUMERS = {
    "lambda": sinks.play_lambda,
    "kcl": sinks.play_kcl,
    "kcl with aggregates": partial(sinks.play_kcl, aggregate_size=20),
    "worker": sinks.play_worker,
}


def has_kept_up(run):
    """Whether only the records of the last 20 seconds wait. The first search comes after 15."""
    return len(run.waiting) <= 20 * RECORDS_PER_S


@pytest.mark.parametrize("consumer", CONSUMERS)
def test_a_shard_keeps_up_with_bad_rows(consumer):
    run = CONSUMERS[consumer](Run(sinks.bad_rows(0.02), "park", 60))
    assert has_kept_up(run)
    assert run.parked
    assert all(sinks.is_bad(row, 0.02) for row in run.parked)


@pytest.mark.parametrize(
    ("consumer", "policy"),
    [*((each, "stop") for each in CONSUMERS), ("lambda", "drop"), ("lambda", "park")],
)
def test_an_oversized_call_gets_through(consumer, policy):
    run = CONSUMERS[consumer](Run(sinks.oversized(), policy, 45))
    assert has_kept_up(run)
    assert not run.parked


@pytest.mark.parametrize("consumer", ["lambda", "kcl"])
def test_a_row_that_looks_like_an_outage_is_not_dropped(consumer):
    run = CONSUMERS[consumer](Run(sinks.one_bad_row(30), "drop", 60))
    assert run.waiting[0] == 30  # The harness has checked that it was not acknowledged.


STRUGGLING = {
    # The sink, and the calls and parked keys of a processor that always waits for 15 seconds.
    "down": (partial(sinks.down, 40, 100), 196, 7),
    "flapping": (partial(sinks.flapping, 40), 149, 1),
    "limited requests": (partial(sinks.throttled, 0.5, 1, start_s=40), 265, 1),
    "limited records": (partial(sinks.throttled, 15, 100, len, start_s=40), 174, 1),
}


@pytest.mark.parametrize(("sink", "calls", "parked"), STRUGGLING.values(), ids=STRUGGLING)
def test_an_earlier_bad_row_adds_little_to_the_load_of_a_struggling_sink(sink, calls, parked):
    run = sinks.play_lambda(Run(sinks.either(sinks.one_bad_row(), sink()), "park", 120))
    assert run.calls <= 1.2 * calls
    assert len(run.parked) <= parked


def test_the_worker_stops_splitting_calls_when_its_sink_limits_requests():
    sink = sinks.either(sinks.one_bad_row(30), sinks.throttled(0.5, 1, start_s=30))
    run = sinks.play_worker(Run(sink, "park", 80))
    assert has_kept_up(run)
    assert run.parked == {30}
