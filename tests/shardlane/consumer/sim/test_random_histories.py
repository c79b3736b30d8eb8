"""Forty random histories of a fleet keep the delivery contract, checked at every event."""

from __future__ import annotations

from functools import cache

import pytest

from tests.shardlane.consumer.sim.history import basic, drawn, large_events, large_fleet, regained
from tests.shardlane.consumer.sim.report import breach_of
from tests.shardlane.consumer.sim.soak import history_of
from tests.shardlane.consumer.sim.world import Result, play

SEEDS = 40
BLOCK = 5


@cache
def played(seed: int) -> Result:
    return play(drawn(seed))


LONG = pytest.mark.long("it runs many seeded histories")


@pytest.mark.parametrize(
    "first",
    [pytest.param(first, marks=LONG if first >= 20 else ()) for first in range(0, SEEDS, BLOCK)],
)
def test_random_histories_keep_the_contract(first: int) -> None:
    for seed in range(first, first + BLOCK):
        assert played(seed).breach is None, breach_of(drawn(seed))


@pytest.mark.long("it runs many seeded histories")
@pytest.mark.parametrize("seed", [3, 5])
def test_a_fleet_that_starts_on_large_records_keeps_the_contract_and_becomes_even(seed):
    breach = breach_of(large_fleet(seed))
    assert breach is None, breach


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=LONG) for seed in range(1, 6))])
def test_a_fleet_that_receives_large_events_keeps_the_contract(seed):
    assert play(large_events(seed)).breach is None, breach_of(large_events(seed))


@pytest.mark.parametrize("seed", [1, 2, 3, 6, 8, 15, 19])
def test_calls_that_fail_after_their_lease_has_returned_keep_the_contract(seed):
    assert play(regained(seed)).breach is None, breach_of(regained(seed))


FOUND = {
    1970: "a seek replays records that another process has redriven but not yet deleted",
    17281: "a process starts 60 ms after another of its machine: reads of both in one second",
    18354: "a new owner confirms its lease at once, and the old one has just written a checkpoint",
}
"""Seeds that exposed a problem in longer soak runs, with a description of each problem."""


@pytest.mark.parametrize("seed", FOUND, ids=FOUND.get)
def test_seeds_that_once_failed_keep_the_contract(seed: int) -> None:
    breach = breach_of(basic(seed))
    assert breach is None, breach


@pytest.mark.parametrize(
    "seed",
    [
        514758424,
        514758549,
        pytest.param(514759499, marks=pytest.mark.long("it simulates 20 workers")),
    ],
)
def test_repeated_evictions_starve_no_shard(seed: int) -> None:
    assert play(history_of(seed)).breach is None


@pytest.mark.parametrize("seed", [514759625, 514760950, 514761370, 514761755, 514761965])
def test_a_shard_whose_records_are_being_parked_gets_its_turns(seed: int) -> None:
    assert play(history_of(seed)).breach is None


@pytest.mark.long("it simulates 20 workers")
def test_retries_and_a_fair_round_of_200_shards_are_not_starvation() -> None:
    assert play(history_of(509734999)).breach is None


def test_children_may_wait_for_slow_parents_whose_owner_has_a_slow_clock() -> None:
    assert play(history_of(509733916)).breach is None


def test_the_same_seed_plays_the_same_history() -> None:
    assert play(drawn(7)) == played(7)


@pytest.mark.long("it runs many seeded histories")
def test_random_histories_cover_the_main_events_settings_and_outcomes() -> None:
    """The other tests are meaningful only if the histories cover these cases."""
    histories = [drawn(seed) for seed in range(SEEDS)]
    kinds = {event.kind for history in histories for event in history.events}
    assert kinds >= {"crash", "freeze", "cut", "storm", "split", "merge", "seek", "stop", "burst"}
    assert {history.setting.fan_out for history in histories} == {True, False}
    assert {history.setting.plan for history in histories} == {"loop", "keyed", "pool", "batches"}
    assert kinds >= {"cancel", "speed", "revoke", "false_end"}
    concurrent = [history.setting for history in histories if history.setting.batch_workers > 1]
    assert {setting.parks for setting in concurrent} == {True, False}
    assert any(history.setting.channel_records is None for history in histories)
    for name in ("partial", "unique_keys", "conflicts", "handler_timeout_s"):
        assert any(getattr(history.setting, name) for history in histories), name
    results = [played(seed) for seed in range(SEEDS)]
    assert sum(result.duplicates > 0 for result in results) >= 5
    assert sum(result.leases_lost > 0 for result in results) >= 5
    assert sum(result.parkings > 0 for result in results) >= 3
    assert sum(result.handed_over > 0 for result in results) >= 10
