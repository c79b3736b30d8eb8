"""Tests that the checker detects each bug planted in the consumer, in some random history."""

from __future__ import annotations

import pytest

from tests.shardlane.consumer.sim.bugs import (
    BUGS,
    LIVENESS_BUGS,
    Bug,
    an_eviction_keeps_no_record,
    one_shard_is_always_last,
)
from tests.shardlane.consumer.sim.history import basic, busy
from tests.shardlane.consumer.sim.soak import history_of
from tests.shardlane.consumer.sim.world import play
from tests.support.shrink import shrunk

pytestmark = pytest.mark.long("it repeats other tests with each planted fault")

MOST_SEEDS = 250
FOUND_BY = {
    "a_child_needs_one_parent": 6,
    "a_create_overwrites": 5,
    "a_full_channel_drops": 4,
    "a_seek_keeps_the_old_generation": 13,
    "a_subscription_resumes_at_latest": 40,
    "an_expired_iterator_reopens_at_latest": 14,
    "an_unknown_parking_did_not_happen": 122,
    "checkpoints_forget_the_place_in_an_aggregate": 1,
    "checkpoints_without_fencing": 186,
    "children_at_latest": 2,
    "latest_settled_instead_of_the_prefix": 2,
    "no_bound_on_the_unsettled": 4,
    "no_deadline": 22,
    "read_means_settled_at_the_end": 2,
}
"""For each bug, a seed that is known to expose it. The search starts at that seed."""


def first_breaking(bug: Bug) -> int | None:
    begin = FOUND_BY.get(bug.__name__, 0)
    seeds = (*range(begin, MOST_SEEDS), *range(begin))
    return next((seed for seed in seeds if play(basic(seed)).breach is not None), None)


@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.__name__)
def test_the_checker_detects_each_planted_bug(bug: Bug, monkeypatch: pytest.MonkeyPatch) -> None:
    bug(monkeypatch)
    assert first_breaking(bug) is not None


@pytest.mark.parametrize("bug", LIVENESS_BUGS, ids=lambda bug: bug.__name__)
def test_a_busy_history_fails_only_with_the_bug(bug, monkeypatch):
    seed, breach = LIVENESS_BUGS[bug]
    assert play(busy(seed)).breach is None
    bug(monkeypatch)
    assert breach in str(play(busy(seed)).breach)


@pytest.mark.parametrize(
    ("bug", "seed"),
    [
        (an_eviction_keeps_no_record, 514758424),
        (an_eviction_keeps_no_record, 514758549),
        (an_eviction_keeps_no_record, 514759499),
        (one_shard_is_always_last, 509721999),
    ],
)
def test_the_checker_detects_a_starved_shard_in_a_large_fleet(bug, seed, monkeypatch):
    bug(monkeypatch)
    assert "keeps passing over" in str(play(history_of(seed)).breach)


def test_an_error_in_a_seek_breaks_the_history(monkeypatch):
    monkeypatch.delattr("shardlane.consumer.run.Run.seek")
    result = play(basic(FOUND_BY["a_seek_keeps_the_old_generation"]))
    assert "raised AttributeError" in str(result.breach)


def test_a_failing_history_is_shrunk_to_fewer_events(monkeypatch: pytest.MonkeyPatch) -> None:
    BUGS[0](monkeypatch)
    seed = first_breaking(BUGS[0])
    assert seed is not None
    history = basic(seed)
    shortest = shrunk(history, lambda each: play(each).breach is not None)
    assert play(shortest).breach is not None
    assert len(shortest.events) < len(history.events)
