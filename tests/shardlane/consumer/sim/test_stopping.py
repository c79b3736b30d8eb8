"""Stops, handovers and cancellations finish what they can and repeat as little as possible."""

import asyncio

import anyio
import pytest

from shardlane import Backoff, FailurePolicy
from shardlane.consumer import Bounds, Position, Subscription, by_key, workers
from shardlane.consumer.leases import Unknown
from shardlane.errors import HandlerTimeout
from tests.shardlane.consumer.sim.parking_setup import policy_of
from tests.shardlane.consumer.sim.scenario_steps import HIGH, put, timed_stop
from tests.shardlane.consumer.sim.stage import _tuning, play
from tests.support.entries import SHARD

OPEN = {"size": 10_000, "wait_ms": 300_000}


async def test_a_stop_flushes_the_open_batch(stage):
    numbers, calls = put(stage, 200), []
    subscription = stage.start_batches(calls.append, **OPEN)
    await asyncio.sleep(10)
    assert not calls
    took_s, result = await timed_stop(stage, subscription)
    assert took_s < 1
    assert result.is_clean
    assert list(map(len, calls)) == [200]
    assert stage.rows[SHARD].checkpoint.value == numbers[-1]


def test_a_handover_flushes_the_open_batch():
    async def scene(stage):
        put(stage, 200)
        stage.start_batches((written := []).extend, **OPEN)
        await asyncio.sleep(5)
        second = stage.start()
        await asyncio.sleep(8)
        assert len(second.stats().shards) == 1
        assert (len(written), stage.seen) == (200, [])

    play(scene, shards=2)


async def test_the_end_of_a_shard_flushes_the_open_batch(stage):
    put(stage, 20)
    stage.start_batches((written := []).extend, size=100, wait_ms=float("inf"))
    await asyncio.sleep(5)
    stage.split()
    await asyncio.sleep(30)
    assert len(written) == 20
    assert stage.rows[SHARD].is_ended


@pytest.mark.parametrize("bounds", [Bounds(unsettled_records=50), Bounds(unsettled_bytes=100)])
async def test_a_memory_limit_flushes_the_open_batch(stage, bounds):
    put(stage, 200)
    stage.start_batches((written := []).extend, bounds=bounds, **OPEN)
    await asyncio.sleep(10)
    assert len(written) == 200


async def test_an_open_batch_is_not_flushed_after_its_lease_is_lost(stage):
    async def unavailable(*_):
        return Unknown("unavailable")

    put(stage, 20)
    subscription = stage.start_batches((written := []).extend, **OPEN)
    await asyncio.sleep(5)
    stage.table.write = stage.table.take = unavailable
    await asyncio.sleep(20)
    assert (await stage.stop(subscription)).counters.leases_lost == 1
    assert written == []


@pytest.mark.parametrize("policy", ["stop", "park", "drop"])
@pytest.mark.parametrize("stop_first", [True, False])
async def test_one_failure_around_a_stop_repeats_no_healthy_record(stage, policy, stop_first):
    async def handle(record):
        if record.text() == "0" and stage.data.count("0") == 1:
            await asyncio.sleep(2)
            first.stop()
            if stop_first:
                await asyncio.sleep(2)
            raise TimeoutError

    put(stage, 300)
    first = stage.start(handle, workers(8, by_key), on_failure=policy_of(stage, policy))
    assert (await stage.ended(first)).counters.recovered == 1
    stage.start()
    await asyncio.sleep(10)
    assert sorted(map(int, stage.data)) == [0, *range(300)]


def test_a_stop_finishes_records_that_another_shard_displaced():
    async def scene(stage):
        async def handle(record):
            await asyncio.sleep(10 * (record.text() == "slow"))

        stage.put("slow", "a", 0)
        for number in range(60):
            stage.put(f"behind-{number}", "a", 0)
        put(stage, 10, 0)
        first = stage.start(handle, workers(8, by_key))
        await asyncio.sleep(3)
        for number in range(40):
            stage.put(f"other-{number}", "a", HIGH)
        await asyncio.sleep(2)
        await stage.stop(first)
        stage.start()
        await asyncio.sleep(10)
        assert len(stage.data) == len(set(stage.data)) == 111

    play(scene, shards=2)


@pytest.mark.parametrize("backoff", [Backoff(), Backoff(first_ms=3e6, most_ms=3e6)])
@pytest.mark.parametrize("batches", [False, True])
async def test_a_stop_does_not_wait_for_a_lasting_failure(stage, batches, backoff):
    async def handle(record):
        if batches or record.text() == "0":
            raise ConnectionError

    put(stage, 20)
    start = stage.start_batches if batches else stage.start
    subscription = start(handle, on_failure=FailurePolicy.stop(1, backoff))
    await asyncio.sleep(12)
    took_s, result = await timed_stop(stage, subscription)
    assert took_s < 1
    assert result.is_clean
    assert stage.rows[SHARD].checkpoint.value == "TRIM_HORIZON"


@pytest.mark.parametrize("policy", ["park", "drop"])
@pytest.mark.parametrize("reaction", ["propagate", "return", "raise", "uncancel"])
@pytest.mark.parametrize("batches", [False, True])
async def test_cancelling_checkpoints_only_finished_records(stage, policy, reaction, batches):
    async def handle(given):
        if (given[0] if batches else given).text() != "3":
            return
        started.set()
        try:
            await asyncio.sleep(1_000)
        except asyncio.CancelledError:
            if reaction == "propagate":
                raise
            if reaction == "uncancel":
                asyncio.current_task().uncancel()
            if reaction != "return":
                raise ValueError from None

    numbers, started, on_failure = put(stage, 6), asyncio.Event(), policy_of(stage, policy)
    if batches:
        subscription = stage.start_batches(handle, size=1, on_failure=on_failure)
    else:
        subscription = stage.start(handle, on_failure=on_failure)
    await started.wait()
    async with asyncio.timeout(0.5):
        await stage.cancel(subscription)
    with pytest.raises(asyncio.CancelledError):
        await stage.ended(subscription)
    assert (stage.rows[SHARD].checkpoint.value, stage.rows[SHARD].owner) == (numbers[2], None)


def test_cancelling_keeps_only_the_lease_of_a_call_that_still_runs():
    async def scene(stage):
        async def handle(record):
            if record.text() == "slow":
                running.append(record)
                try:
                    await asyncio.sleep(1_000)
                finally:
                    await asyncio.sleep(8)

        running, number = [], stage.put("quick", "a", 0)
        stage.put("slow", "a", 0)
        subscription = stage.start(handle)
        await stage.until(2)
        async with asyncio.timeout(2):
            await stage.cancel(subscription)
        busy, idle = (row for _, row in sorted(stage.rows.items()))
        assert (busy.checkpoint.value, busy.owner, idle.owner) == (number, "shardlane/i1", None)
        assert running[0].lease_lost

    play(scene, shards=2)


async def test_cancelling_is_prompt_while_the_lease_table_does_not_respond(stage):
    subscription = stage.start()
    await asyncio.sleep(3)
    stage.table.write = lambda *_: asyncio.sleep(1_000)
    async with asyncio.timeout(4):
        await stage.cancel(subscription)


async def test_an_anyio_cancel_scope_releases_the_shards(stage):
    numbers, handled = put(stage, 3), []
    subscription = Subscription(
        "orders",
        leases=stage.store,
        start=Position.horizon(),
        kinesis=stage.port,
        tuning=_tuning("anyio", None, None),
    )
    with anyio.move_on_after(5):
        await subscription.run(handled.append)
    assert (stage.rows[SHARD].checkpoint.value, stage.rows[SHARD].owner) == (numbers[-1], None)


async def test_a_batch_does_not_continue_past_a_call_that_fails_after_another_timed_out(stage):
    async def write(records):
        (data,) = (each.text() for each in records)
        await asyncio.sleep({"hangs": 999, "0": 7, "1": 7}.get(data, 0))
        if data == "1":
            raise ConnectionError
        written.append(data)

    stage.put("hangs", "bob")
    for data in "012":
        stage.put(data, "alice")
    written = []
    subscription = stage.start_batches(write, unique_keys=True, workers=2, handler_timeout_s=10)
    with pytest.raises(HandlerTimeout):
        await stage.ended(subscription)
    assert written == ["0"]


async def test_a_stop_waits_for_a_retry_so_that_later_records_are_not_repeated(stage):
    async def write(record):
        if len(stage.seen) == 1:
            await asyncio.sleep(1)
            asyncio.get_running_loop().call_soon(subscription.stop)
            raise ValueError("not yet")
        written.append(record.text())

    stage.put("retried", "alice")
    stage.put("later", "bob")
    written, subscription = [], stage.start(write, workers(2, by_key))
    await stage.ended(subscription)
    stage.start(write)
    await asyncio.sleep(10)
    assert written == ["later", "retried"]
