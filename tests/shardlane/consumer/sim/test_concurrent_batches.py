"""``run_batches`` with several workers keeps the guarantees of one."""

import asyncio
from math import inf
from random import Random

import pytest

from shardlane import Backoff, FailurePolicy, PartialFailure
from shardlane.consumer import Bounds
from tests.shardlane.consumer.sim.batch_sink import Sink, numbers_of
from tests.shardlane.consumer.sim.parking_setup import policy_of
from tests.shardlane.consumer.sim.scenario_steps import HIGH, put, put_all, timed_stop
from tests.shardlane.consumer.sim.stage import play
from tests.support.entries import SHARD


def test_16_workers_are_ten_times_as_fast_and_stop_within_three_calls():
    async def scene(stage, workers):
        sink = Sink(stage, [number % 2_000 for number in range(2_000 * workers)], 16)
        running = stage.start_batches(sink.handle, workers=workers)
        await asyncio.sleep(3)
        handled = len(sink.effects)
        stop_s, result = await timed_stop(stage, running)
        assert (sink.most_calls, sink.breaches, result.is_clean) == (workers, [], True)
        assert stop_s < 0.7
        return handled

    one, many = (play(lambda stage, n=n: scene(stage, n), shards=16) for n in (1, 16))
    assert many > 10 * one


@pytest.mark.parametrize("unique_keys", [False, True])
@pytest.mark.parametrize("policy", ["stop", "park"])
def test_keys_keep_their_order_through_splits_rejections_and_redrives(policy, unique_keys):
    random = Random(f"{policy}{unique_keys}")

    def errors_of(numbers):
        if random.random() < 0.15:
            raise random.choice([ValueError, ConnectionError])
        return {at: ValueError() for at in range(len(numbers)) if random.random() < 0.15}

    async def scene(stage):
        keys = [random.randrange(24) for _ in range(800)]
        sink = Sink(stage, keys, 2, lambda: random.random() / 20)
        sink.errors_of = errors_of
        settings = {"size": 12, "workers": 4, "unique_keys": unique_keys}
        running = stage.start_batches(sink.handle, on_failure=policy_of(stage, policy), **settings)
        await asyncio.sleep(90)
        sink.errors_of = lambda numbers: {}
        await asyncio.sleep(500 if policy == "park" else 20)
        sink.assert_complete_and_ordered()
        assert set(sink.effects.values()) == {1}
        assert bool(running.stats().counters.redriven) == (policy == "park")

    play(scene, shards=2)


def test_stops_and_handovers_repeat_no_record():
    async def scene(stage):
        random = Random(1)
        keys = [random.randrange(300) for _ in range(6_000)]
        sink = Sink(stage, keys, 4, lambda: random.random() / 2)
        first = stage.start_batches(sink.handle, size=10, workers=8)
        await asyncio.sleep(3)
        stage.start_batches(sink.handle, size=10, workers=3)
        await asyncio.sleep(8)
        result = await stage.stop(first)
        assert (result.is_clean, result.counters.leases_handed_over) == (True, 2)
        assert sink.missing()
        await asyncio.sleep(60)
        sink.assert_complete_and_ordered()
        assert set(sink.effects.values()) == {1}

    play(scene, shards=4)


@pytest.mark.long("it simulates whole incidents")
@pytest.mark.parametrize("rejects", [False, True])
@pytest.mark.parametrize("backlog", [0, 3_000])
async def test_an_outage_costs_one_call_per_worker_and_backoff(
    stage, monkeypatch, backlog, rejects
):
    async def refuse(records):
        calls.append(records)
        if rejects:
            raise PartialFailure({index: ConnectionError() for index in range(len(records))})
        raise ConnectionError

    monkeypatch.setattr(Backoff, "wait_ms", lambda self, failures, draw: 1_000)
    put_all(stage, [(number, b"x") for number in range(backlog)], 1)
    calls = []
    running = stage.start_batches(refuse, on_failure=FailurePolicy.drop(), workers=8)
    for number in range(300):
        stage.put("x", f"key-{number}")
        await asyncio.sleep(0.1)
    assert 8 * 15 < len(calls) <= 8 * 30
    stop_s, result = await timed_stop(stage, running)
    assert (stop_s < 3, result.is_clean, result.counters.dropped) == (True, True, 0)


def test_a_handover_does_not_wait_for_a_lane_that_retries_records_of_another_shard():
    async def handle(records):
        if any(each.text() == "down" for each in records):
            raise ConnectionError

    async def scene(stage, down_in, queued_in):
        for _ in range(2):
            stage.put("down", "down", down_in)
        first = stage.start_batches(handle, workers=2)
        await asyncio.sleep(3)
        put(stage, 20, queued_in)
        await asyncio.sleep(1)
        assert 0 < first.stats().counters.handled < 20
        second = stage.start_batches(handle, workers=2)
        await asyncio.sleep(8)
        assert len(second.stats().shards) == 1

    for down_in, queued_in in ((0, HIGH), (HIGH, 0)):
        play(lambda stage, x=(down_in, queued_in): scene(stage, *x), shards=2)


@pytest.mark.parametrize("reason", ["stop", "end of the shard", "unsettled limit"])
async def test_every_open_batch_is_flushed_when_its_shard_cannot_add_to_it(stage, reason):
    numbers, written = put(stage, 30), []
    bounds = Bounds(unsettled_records=31 if reason == "unsettled limit" else 10_000)
    running = stage.start_batches(written.extend, wait_ms=inf, workers=4, bounds=bounds)
    await asyncio.sleep(5)
    assert not written
    if reason == "stop":
        await stage.stop(running)
        assert stage.rows[SHARD].checkpoint.value == numbers[-1]
    elif reason == "end of the shard":
        stage.split()
    else:
        stage.put("30")
    await asyncio.sleep(30)
    assert set(numbers_of(written)) >= set(range(30))
