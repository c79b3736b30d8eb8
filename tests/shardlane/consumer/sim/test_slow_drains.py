"""A stop or a handover ends in time although calls became slow after the lanes were filled."""

import asyncio
import logging
from random import Random

import pytest

from shardlane import Backoff, FailurePolicy
from shardlane.consumer import Source, by_key, workers
from tests.shardlane.consumer.sim.batch_sink import Sink
from tests.shardlane.consumer.sim.parking_setup import policy_of
from tests.shardlane.consumer.sim.scenario_steps import HIGH, timed_stop
from tests.shardlane.consumer.sim.stage import play

KEYS = [0 if number % 3 else number for number in range(900)]
PLANS = {
    "records": None,
    "batches": {"size": 4, "workers": 4},
    "unique keys": {"size": 100, "workers": 4, "unique_keys": True},
}


def start(stage, sink, plan, **settings):
    if PLANS[plan] is None:
        return stage.start(lambda record: sink.handle([record]), workers(8, by_key), **settings)
    return stage.start_batches(sink.handle, **PLANS[plan], **settings)


@pytest.mark.parametrize("plan", PLANS)
def test_a_stop_ends_in_time_and_the_next_owner_repeats_what_it_logged(plan, caplog):
    async def scene(stage):
        sink = Sink(stage, KEYS, 2, lambda: 0.02 if len(sink.effects) < 400 else 5)
        first = start(stage, sink, plan)
        await asyncio.sleep(12)
        took_s, result = await timed_stop(stage, first)
        assert 15 <= took_s < 21
        assert (result.is_clean, sink.calls) == (True, 0)
        assert {row.owner for row in stage.rows.values()} == {None}
        sink.call_s = lambda: 0.001
        start(stage, sink, plan)
        await asyncio.sleep(10)
        sink.assert_complete_and_ordered()
        return sum(sink.effects.values()) - len(KEYS)

    caplog.set_level(logging.WARNING, "shardlane.consumer")
    repeats = play(scene, shards=2)
    assert sum(each.args[2] for each in caplog.records if "and repeat" in each.msg) == repeats > 0


@pytest.mark.parametrize("plan", PLANS)
def test_a_handover_ends_in_time_but_not_under_a_running_call(plan):
    async def scene(stage):
        sink = Sink(stage, KEYS, 2, lambda: 0.02 if len(sink.effects) < 400 else 5)
        first = start(stage, sink, plan)
        await asyncio.sleep(12)
        second = start(stage, sink, plan)
        await asyncio.sleep(25)
        assert len(first.stats().shards) == len(second.stats().shards) == 1
        sink.call_s = lambda: 0.001
        await asyncio.sleep(15)
        sink.assert_complete_and_ordered()  # The sink also detects a key in two running calls.
        assert (await stage.stop(first)).is_clean

    play(scene, shards=2)


def test_a_handover_does_not_wait_for_the_calls_of_another_shard_in_the_same_batch():
    async def scene(stage, busy, quiet):
        for number in range(30):
            stage.put(str(number), "busy", busy)
        stage.put("fails", "quiet", quiet)
        first = stage.start_batches(handle, on_failure=FailurePolicy.stop(), unique_keys=True)
        await asyncio.sleep(2)
        second = stage.start()
        await asyncio.sleep(25)
        assert len(second.stats().shards) == 1
        assert (await stage.stop(first)).is_clean

    async def handle(records):
        await asyncio.sleep(5)
        if any(each.text() == "fails" for each in records):
            raise ValueError

    for shards in ((0, HIGH), (HIGH, 0)):
        play(lambda stage, x=shards: scene(stage, *x), shards=2)


async def test_a_call_that_starts_in_the_first_half_keeps_all_of_drain_s(stage):
    async def handle(record):
        await asyncio.sleep({"a": 14, "b": 15}.get(record.text(), 0))

    numbers = [stage.put(name, "alice") for name in "abc"] + [stage.put("d", "bob")]
    running = stage.start(handle, workers(2, by_key))
    await stage.until(2)
    took_s, result = await timed_stop(stage, running)
    (row,) = stage.rows.values()
    assert (round(took_s), result.is_clean) == (29, True)
    assert (row.checkpoint.value, sorted(stage.data)) == (numbers[1], ["a", "b", "d"])


@pytest.mark.parametrize("batches", [False, True])
async def test_no_retry_starts_in_the_second_half_of_a_drain(stage, monkeypatch, batches):
    async def handle(given):
        if batches or given.text() == "fails":
            await asyncio.sleep(4)
            raise ConnectionError

    monkeypatch.setattr(Backoff, "wait_ms", lambda self, failures, draw: 9_000)
    stage.put("fails", "alice")
    stage.put("succeeds", "bob")
    running = stage.start_batches(handle) if batches else stage.start(handle, workers(2, by_key))
    await asyncio.sleep(4)
    took_s, result = await timed_stop(stage, running)
    assert took_s < 20
    assert result.is_clean


async def test_redriven_records_that_do_not_fit_into_a_stop_stay_parked(stage):
    def reject(numbers):
        raise ValueError

    sink = Sink(stage, [0] * 40, call_s=lambda: 0.01)
    sink.errors_of, policy = reject, policy_of(stage, "park")
    first = stage.start_batches(sink.handle, on_failure=policy, unique_keys=True)
    await asyncio.sleep(20)
    assert first.stats().counters.parked == 40
    sink.errors_of, sink.call_s = lambda numbers: {}, lambda: 5
    redriving = asyncio.create_task(first.redrive(["0"]))
    await asyncio.sleep(12)
    took_s, _ = await timed_stop(stage, first)
    await redriving
    assert (took_s < 21, sink.calls) == (True, 0)
    sink.call_s = lambda: 0.01
    stage.start_batches(sink.handle, on_failure=policy)
    await asyncio.sleep(200)
    sink.assert_complete_and_ordered()
    assert set(sink.effects.values()) == {1}


@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.parametrize("after_s", [9, 62])
@pytest.mark.parametrize("ending", ["stop", "handover"])
def test_a_drain_starts_no_call_that_recent_calls_show_to_be_too_long(plan, after_s, ending):
    async def scene(stage):
        random = Random(after_s)
        sink = Sink(stage, KEYS[:300], 2, lambda: random.uniform(16, 24))
        first = start(stage, sink, plan, source=Source.polling(5))
        await asyncio.sleep(after_s)
        if ending == "stop":
            assert (await stage.stop(first)).is_clean
            assert sink.calls == 0
            return
        start(stage, sink, plan, source=Source.polling(5))
        await asyncio.sleep(40)
        assert len(first.stats().shards) == 1
        assert (await stage.stop(first)).is_clean
        assert sink.breaches == []

    play(scene, shards=2)


async def test_one_slow_call_does_not_make_the_next_owner_repeat_records(stage):
    async def handle(record):
        await asyncio.sleep(22 if record.text() == "a" else 0.1)

    numbers = [stage.put(name, "alice") for name in "abc"] + [stage.put("d", "bob")]
    running = stage.start(handle, workers(2, by_key))
    await asyncio.sleep(20)
    await stage.stop(running)
    assert [row.checkpoint.value for row in stage.rows.values()] == numbers[-1:]


async def test_slow_calls_are_forgotten_after_a_minute(stage):
    async def handle(record):
        await asyncio.sleep({"slow": 25, "a": 2}.get(record.text(), 0))

    for key in ("alice", "bob"):
        stage.put("slow", key)
    running = stage.start(handle, workers(2, by_key))
    await asyncio.sleep(90)
    numbers = [stage.put(name, "alice") for name in "abc"] + [stage.put("d", "bob")]
    await stage.until(4)
    await stage.stop(running)
    assert [row.checkpoint.value for row in stage.rows.values()] == numbers[-1:]


@pytest.mark.parametrize("plan", PLANS)
@pytest.mark.parametrize("after_s", [27, 32])
def test_a_redrive_starts_no_call_that_cannot_end_within_a_stop(plan, after_s):
    def reject(numbers):
        raise ValueError

    async def scene(stage):
        sink = Sink(stage, [number % 6 for number in range(30)], call_s=lambda: 0.01)
        sink.errors_of, policy = reject, policy_of(stage, "park")
        first = start(stage, sink, plan, on_failure=policy)
        await asyncio.sleep(20)
        assert first.stats().counters.parked == 30
        sink.errors_of, sink.call_s = lambda numbers: {}, lambda: 20
        redriving = asyncio.create_task(first.redrive([str(key) for key in range(6)]))
        await asyncio.sleep(after_s)
        took_s, _ = await timed_stop(stage, first)
        await redriving
        assert (took_s <= 20, sink.calls) == (True, 0)
        sink.call_s = lambda: 0.01
        start(stage, sink, plan, on_failure=policy, source=Source.polling(5))
        await asyncio.sleep(200)
        sink.assert_complete_and_ordered()
        assert set(sink.effects.values()) == {1}

    play(scene)


@pytest.mark.parametrize(("slow_keys", "is_cut_off"), [("ab", False), ("aa", True)])
async def test_slow_calls_among_many_quick_ones_count_only_if_they_share_a_key(
    stage, slow_keys, is_cut_off
):
    async def handle(record):
        await asyncio.sleep({"slow": 20, "first": 2}.get(record.text(), 0))

    running = stage.start(handle, workers(2, by_key), source=Source.polling(1))
    for key in slow_keys:
        stage.put("slow", {"a": "alice", "b": "carol"}[key])
        for _ in range(24):
            await asyncio.sleep(1)
            for _ in range(5):
                stage.put("quick", "bob")
    stage.put("first", "alice")
    stage.put("queued", "alice")
    stage.put("later", "bob")
    await stage.until(244)
    await stage.stop(running)
    assert ("queued" not in stage.data) == is_cut_off
