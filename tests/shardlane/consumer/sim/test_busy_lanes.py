"""The default channel grows to keep the lanes busy, without making a stop slow. Time is virtual."""

import asyncio
from collections import Counter
from dataclasses import replace
from itertools import count, islice
from random import Random
from zlib import crc32

import pytest

from shardlane.consumer import Bounds, by_key, workers
from tests.shardlane.consumer.sim.scenario_steps import put_all, timed_stop
from tests.shardlane.consumer.sim.stage import play

CALL_S = 0.05
SMALL = Bounds(channel_records=64)


def traffic(name):
    draw, numbers = Random(1).random, range(8_000)
    pairs = {
        "bursts": ((number // 20, CALL_S) for number in numbers),
        "tail": ((number, 2 if draw() < 0.005 else CALL_S) for number in numbers),
        "hot": (("hot" if draw() < 0.1 else number, CALL_S) for number in numbers),
        "slow": ((number, 2) for number in numbers),
    }
    return [(key, b"%g" % seconds) for key, seconds in pairs[name]]


def measure(name, bounds=None, *, lanes=64, for_s=4, **settings):
    """Return the number of handled records, the most that were queued, and the time to stop."""

    async def scene(stage):
        put_all(stage, traffic(name), 4)
        plan, depth = workers(lanes, by_key), 0
        running = stage.start(
            lambda x: asyncio.sleep(float(x.data)), plan, bounds=bounds, **settings
        )
        await stage.until(1)
        for _ in range(20):
            await asyncio.sleep(for_s / 20)
            depth = max(depth, running.stats().channel_depth)
        handled = running.stats().counters.handled
        stop_s, result = await timed_stop(stage, running)
        assert result.is_clean or bounds is not None
        return handled, depth, stop_s

    return play(scene, shards=4)


@pytest.mark.parametrize("name", ["bursts", "tail"])
def test_the_default_channel_is_nearly_as_fast_as_a_large_one(name):
    assert measure(name)[0] > 0.7 * measure(name, Bounds(channel_records=10_000))[0]


def test_a_hot_key_is_no_slower_and_a_stop_waits_for_at_most_64_of_its_records():
    handled, _, stop_s = measure("hot")
    assert handled >= measure("hot", SMALL)[0]
    assert stop_s < 66 * CALL_S


def test_slow_calls_keep_the_lanes_short():
    handled, _, stop_s = measure("slow", for_s=60)
    small_handled, _, small_stop_s = measure("slow", SMALL, for_s=60)
    assert handled >= small_handled
    assert stop_s <= small_stop_s + 2


@pytest.mark.parametrize(
    ("lanes", "bounds"),
    [(1, None), (2, None), (64, SMALL), (64, Bounds(channel_bytes=64 * len(b"0.05")))],
)
def test_the_channel_does_not_grow_for_two_lanes_or_beyond_an_explicit_limit(lanes, bounds):
    assert measure("bursts", bounds, lanes=lanes)[1] <= 64


def test_changing_another_limit_keeps_the_default_channel():
    bounds = replace(Bounds(), read_ahead_records=1_000)
    assert bounds.channel_records == 64
    assert measure("bursts", bounds, lanes=8)[1] in range(65, 8 * 32 + 1)


def test_the_key_function_runs_once_for_a_record_that_waits_for_its_lane():
    def key(record):
        calls[record.sequence_number, record.sub_sequence_number] += 1
        return "same"

    calls = Counter()
    measure("hot", lanes=8, key=key)
    assert set(calls.values()) == {1}


def test_a_shard_whose_hung_key_fills_a_lane_does_not_block_another_shard():
    async def handle(record):
        await asyncio.sleep(20 if record.text() == "hangs" else 0.001)

    async def scene(stage):
        warm_up = [(number, b"fast") for number in range(300)]
        put_all(stage, [*warm_up, ("hot", b"hangs"), *[("hot", b"waits")] * 500], 1)
        stage.start(handle, workers(4, by_key))
        await asyncio.sleep(5)
        for number in range(40):
            stage.put("other", f"key-{number}", 2**128 - 1)
        await asyncio.sleep(5)
        assert "waits" not in stage.data
        free = [x for x in range(40) if crc32(b"key-%d" % x) % 4 != crc32(b"hot") % 4]
        assert stage.data.count("other") == len(free)

    play(scene, shards=2)


def keys_in_lane(lane, lanes):
    return (str(x) for x in count() if crc32(b"%d" % x) % lanes == lane)


def test_shards_that_compete_for_a_lane_take_turns():
    async def scene(stage):
        keys = [*islice(keys_in_lane(0, 8), 2), next(keys_in_lane(1, 8))]
        put_all(stage, [(key, b"x") for key in keys * 600], 3)
        stage.start(lambda _: asyncio.sleep(random.uniform(0.03, 0.07)), workers(8, by_key))
        await asyncio.sleep(10)
        stage.seen.clear()
        await asyncio.sleep(15)
        return [sum(each.key == key for each in stage.seen) for key in keys]

    random = Random(1)
    first, second, _ = play(scene, shards=3)
    assert min(first, second) > 0.4 * (first + second)


@pytest.mark.parametrize("batches", [False, True])
async def test_idle_workers_do_not_wait_for_a_slow_call(stage, batches):
    async def handle(given):
        texts = [each.text() for each in (given if batches else [given])]
        await asyncio.sleep(8 * ("slow" in texts))
        handled.extend(texts)

    handled, (a, b, other) = [], (next(keys_in_lane(lane, 8)) for lane in range(3))
    put_all(stage, [(number, b"fast") for number in range(200)], 1)
    if batches:
        stage.start_batches(handle, size=500, workers=8)
    else:
        stage.start(handle, workers(8, by_key))
    await asyncio.sleep(5)
    if batches:
        stage.put("slow", a)
        await asyncio.sleep(1)
    put_all(stage, [*[(a, b"slow"), (a if batches else b, b"slow")] * 40, (other, b"other")], 1)
    await asyncio.sleep(1)
    assert "other" in handled
