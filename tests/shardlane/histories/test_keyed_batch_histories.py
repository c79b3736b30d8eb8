"""A hundred and sixty random histories of a function and its mapping keep the delivery contract."""

from __future__ import annotations

import logging
from dataclasses import fields, replace

import pytest

from shardlane.batch.scheduling.canaries import Canaries
from shardlane_lab.aws.mapping_config import Undocumented
from tests.shardlane.histories.history import (
    Deed,
    Fault,
    History,
    Policy,
    Put,
    Setting,
    bursts,
    demanding,
    drawn,
    unpacked,
)
from tests.shardlane.histories.report import breach_of
from tests.shardlane.histories.world import Played, play
from tests.support.shrink import shrunk

SEEDS = 160
BLOCK = 20


@pytest.fixture(autouse=True)
def quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


@pytest.mark.parametrize("first", range(0, SEEDS, BLOCK))
def test_random_histories_keep_the_contract(first: int) -> None:
    for seed in range(first, first + BLOCK):
        breach = breach_of(drawn(seed))
        assert breach is None, breach


@pytest.mark.parametrize("seed", range(60))
def test_aggregates_that_fan_out_splits_keep_the_contract(seed):
    breach = breach_of(unpacked(seed))
    assert breach is None, breach


@pytest.mark.parametrize("seed", range(28))
def test_bursts_of_failing_keys_keep_the_contract(seed):
    breach = breach_of(bursts(seed))
    assert breach is None, breach


@pytest.mark.long("it runs many seeded histories")
def test_bursts_reach_the_second_canary_under_each_policy_and_model(monkeypatch):
    take_from_end, reached = Canaries.take_from_end, set()

    def watched(canaries, avoid):
        position = take_from_end(canaries, avoid)
        if position is not None:
            reached.add((setting.policy.action, setting.undocumented.first_reported_is_halved))
        return position

    monkeypatch.setattr(Canaries, "take_from_end", watched)
    for history in map(bursts, range(28)):
        setting = history.setting
        play(history)
    assert reached == {(action, splits) for action in ("park", "drop") for splits in (True, False)}


@pytest.mark.parametrize("action", ["stop", "park", "drop"])
@pytest.mark.parametrize("hanging", [0, 3, 7])
def test_bisecting_does_not_move_a_hang_to_another_part(action, hanging):
    setting = Setting(
        source="efo",
        retries=10,
        bisect=True,
        timeout_s=30.0,
        entrypoint=True,
        in_lambda=True,
        policy=Policy(action),
        must_progress=action == "park",
    )
    puts = Put(0.0, tuple("abcdefgh"), defect=(hanging, "hang")), Put(5.0, ("last",))
    played = play(History(1, setting, puts))
    assert played.breaches == ()
    assert played.handled == (9 if action == "park" else 8)


@pytest.mark.long("it runs many seeded histories")
@pytest.mark.parametrize("seed", range(40))
def test_the_shard_advances_within_ten_retries_despite_slow_calls_and_defects(seed):
    played = play(demanding(seed))
    assert played.breaches == (), str(demanding(seed))


def test_slow_bulk_calls_use_up_the_retries_only_with_many_attempts():
    history = demanding(880000066)
    assert play(history).breaches == ()
    (breach,) = play(history.with_policy(Policy("drop", attempts=30))).breaches
    assert "ran out of retries" in breach


def test_a_crash_while_a_redrive_stores_a_timeout_keeps_the_record():
    assert play(drawn(1050)).breaches == ()


def test_a_canary_that_does_not_fit_does_not_keep_a_suspect_from_running():
    assert play(demanding(5392)).breaches == ()


@pytest.mark.parametrize("seed", range(30))
def test_random_histories_keep_the_contract_on_real_threads(seed: int) -> None:
    history = drawn(seed)
    setting = replace(history.setting, handler="threads")
    played = play(replace(history, setting=setting))
    assert played.breaches == (), "\n".join(played.trace)


@pytest.mark.parametrize("history", [drawn(7), demanding(133), demanding(135)])
def test_the_same_seed_plays_the_same_history(history) -> None:
    assert play(history) == play(history) == play(history)


def test_random_histories_cover_the_main_settings_events_and_faults() -> None:
    """The other tests are meaningful only if the histories cover these cases."""
    histories = [drawn(seed) for seed in range(SEEDS)]
    settings = [history.setting for history in histories]
    assert {each.policy.action for each in settings} == {"stop", "park", "drop"}
    assert {bool(each.policy.by_kind) for each in settings} == {True, False}
    for name in ("shards", "source", "factor", "bisect", "concurrency", "handler", "window_s"):
        assert len({getattr(each, name) for each in settings}) > 1, name
    for each in fields(Undocumented):
        # The retry_* fields are durations, not two-way choices.
        if not each.name.startswith("retry_"):
            answers = {getattr(setting.undocumented, each.name) for setting in settings}
            assert len(answers) == 2, each.name
    events = [event for history in histories for event in history.events]
    assert {each.kind for each in events if isinstance(each, Deed)} == {
        "split",
        "restart",
        "redrive",
    }
    assert {(each.kind, each.late) for each in events if isinstance(each, Fault)} == {
        (kind, late) for kind in ("crash", "throttle") for late in (False, True)
    }
    assert any(len(each.keys) > 1 for each in events if isinstance(each, Put))


def test_random_histories_produce_each_kind_of_failure_outcome() -> None:
    played = [play(drawn(seed)) for seed in range(30)]
    for name in ("dropped", "given_up", "parked", "duplicates", "crashes", "throttles"):
        assert sum(getattr(each, name) > 0 for each in played) >= 2, name


# A crash at every store call of one history

PARKED_AND_REDRIVEN = History(
    seed=0,
    setting=Setting(batch_size=6, policy=Policy("park", attempts=1), handler="async", workers=2),
    events=(
        Put(0.0, ("a",), ("value",)),
        Put(0.0, ("b",)),
        Put(0.0, ("a",)),
        Put(0.0, ("b",), ("value", "value")),
        Put(0.0, ("a",)),
        Put(2.0, ("b",)),
        Put(2.0, ("a",), ("value",)),
        Deed(4.0, "redrive"),
        Put(5.0, ("a",)),
        Put(5.0, ("b",)),
    ),
)


def with_fault(number: int, *, late: bool) -> Played:
    fault = Fault(number, "crash", late)
    return play(replace(PARKED_AND_REDRIVEN, events=(*PARKED_AND_REDRIVEN.events, fault)))


def test_the_history_without_a_crash_handles_each_record_once() -> None:
    played = play(PARKED_AND_REDRIVEN)
    assert played.breaches == ()
    assert (played.records, played.handled, played.duplicates) == (9, 9, 0)
    assert played.parked >= 4


@pytest.mark.parametrize("late", [False, True], ids=["before", "after"])
def test_a_crash_at_any_store_call_keeps_the_contract(late: bool) -> None:
    calls = play(PARKED_AND_REDRIVEN).store_calls
    assert calls > 25
    for number in range(calls):
        played = with_fault(number, late=late)
        assert played.crashes == 1, number
        assert played.breaches == (), f"call {number}: {played.breaches}"
        assert played.handled == played.records


def test_shrinking_reduces_a_history_to_the_one_event_that_matters() -> None:
    history = drawn(5)
    lengths = [len(history.events), 0]
    shortest = shrunk(history, lambda each: any(isinstance(event, Put) for event in each.events))
    lengths[1] = len(shortest.events)
    assert lengths[1] == 1 < lengths[0]
