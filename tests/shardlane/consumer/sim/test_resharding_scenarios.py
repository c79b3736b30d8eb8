"""Scenarios with splits, merges, starting positions, seeks and re-created streams."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from random import Random
from typing import Any

import pytest

from shardlane.consumer.errors import KinesisRefused, StreamNotFound
from shardlane.consumer.leases import Lease
from shardlane.consumer.position import Position
from shardlane.consumer.shards.control_plane import RetryingCaller, identify_stream
from shardlane.consumer.shards.source import Source
from shardlane.record import Record
from tests.shardlane.consumer.sim.stage import STREAM, Stage, play

SOURCES = [Source.polling(0.2), Source.fan_out("app")]
EACH_SOURCE = pytest.mark.parametrize("source", SOURCES, ids=["polling", "fan-out"])
FIRST, SECOND, THIRD = (f"shardId-{number:012d}" for number in range(3))
LAST_KEY = 2**128 - 1


def numbers(start: int, end: int) -> list[str]:
    return [str(number) for number in range(start, end)]


@EACH_SOURCE
async def test_a_split_and_a_merge_lose_nothing_and_keep_the_order_of_keys(
    stage: Stage, source: Source
) -> None:
    stage.start(source=source)
    for number in range(120):
        if number == 40:
            stage.split()
        if number == 80:
            stage.merge(SECOND, THIRD)
        stage.put(str(number), f"key-{number % 7}")
        await asyncio.sleep(0.1)
    await stage.until(120)
    seen = [(each.key, each.data) for each in stage.seen]
    assert sorted((data for _, data in seen), key=int) == numbers(0, 120)
    for key in {key for key, _ in seen}:
        mine = [int(data) for each, data in seen if each == key]
        assert mine == sorted(mine)


@EACH_SOURCE
async def test_a_child_is_read_from_its_horizon_although_the_start_was_latest(
    stage: Stage, source: Source
) -> None:
    """Records written to the child before it is discovered must not be skipped."""
    stage.put("old")
    await asyncio.sleep(1)
    stage.start(source=source, start=Position.latest())
    await asyncio.sleep(8)
    stage.split()
    for number in range(3):
        stage.put(str(number))
    await stage.until(3)
    await asyncio.sleep(3)
    assert stage.data == numbers(0, 3)


async def test_closed_shards_with_unread_records_are_read_first(stage: Stage) -> None:
    """The shard is split while no consumer is running."""
    for number in range(3):
        stage.put(str(number))
    stage.split()
    stage.put("3")
    await asyncio.sleep(5)
    stage.start()
    await stage.until(4)
    assert stage.data == numbers(0, 4)


def test_a_merged_child_waits_for_the_slower_parent() -> None:
    hold = asyncio.Event()

    async def held(record: Record) -> None:
        if record.text() == "slow":
            await hold.wait()

    async def scene(stage: Stage) -> tuple[list[str], list[str]]:
        from shardlane.consumer import by_key, workers

        stage.put("slow", "a", hash_key=0)
        stage.put("quick", "b", hash_key=LAST_KEY)
        stage.start(held, workers(4, by_key))
        await stage.until(2)
        stage.merge(FIRST, SECOND)
        stage.put("child", "c")
        await asyncio.sleep(30)
        before = list(stage.data)
        hold.set()
        await stage.until(3)
        return before, stage.data

    before, after = play(scene, shards=2)
    assert sorted(before) == ["quick", "slow"]
    assert after[-1] == "child"


async def test_a_parent_with_a_record_under_way_is_not_finished(stage: Stage) -> None:
    hold = asyncio.Event()

    async def held(record: Record) -> None:
        await hold.wait()

    stage.put("1")
    stage.start(held)
    await stage.until(1)
    stage.split()
    stage.put("2")
    await asyncio.sleep(20)
    checkpoint = stage.rows[FIRST].checkpoint.value
    assert stage.data == ["1"]
    hold.set()
    await stage.until(2)
    assert (checkpoint, stage.data) == ("TRIM_HORIZON", ["1", "2"])


async def test_a_finished_shard_is_not_read_again_however_often_it_is_listed(stage: Stage) -> None:
    stage.put("1")
    stage.split()
    stage.start()
    await stage.until(1)
    await asyncio.sleep(400)  # The shards are listed about six times.
    assert (stage.port.opened(FIRST), stage.rows[FIRST].checkpoint.value) == (1, "SHARD_END")


async def test_a_parent_that_is_trimmed_does_not_keep_its_child_back(stage: Stage) -> None:
    stage.split()
    stage.put("1")

    def without_parent(answer: dict[str, Any]) -> dict[str, Any]:
        shards = [each for each in answer["Shards"] if each["ShardId"] != FIRST]
        return {**answer, "Shards": shards}

    stage.port.listing = without_parent
    stage.start()
    await stage.until(1)
    assert FIRST not in stage.rows
    assert stage.data == ["1"]


async def test_the_rows_of_trimmed_parents_are_deleted_once_their_children_have_begun(
    stage: Stage,
) -> None:
    stage.put("1")
    stage.split()
    for hash_key in (0, LAST_KEY):
        stage.put("child", hash_key=hash_key)
    stage.start()
    await stage.until(3)
    await asyncio.sleep(3)
    stage.port.listing = lambda answer: {
        **answer,
        "Shards": [each for each in answer["Shards"] if each["ShardId"] != FIRST],
    }
    await asyncio.sleep(150)
    assert set(stage.rows) == {SECOND, THIRD}


@EACH_SOURCE
async def test_ancestors_whose_leases_the_kcl_deleted_are_not_replayed(stage, source):
    for shard_id in (FIRST, SECOND):
        stage.put("ancestor", hash_key=0)
        stage.split(shard_id)
        await asyncio.sleep(2)
    stage.put("grandchild", hash_key=0)
    first = stage.start(source=source)
    await stage.until(3)
    await stage.stop(first)
    stage.seen.clear()
    for shard_id in (FIRST, SECOND, THIRD):  # The third is open, and nothing proves it finished.
        del stage.table.rows[shard_id]
    stage.put("new", hash_key=0)
    stage.put("sibling", hash_key=LAST_KEY)
    await asyncio.sleep(5)
    second = stage.start(source=source, start=Position.latest())
    await asyncio.sleep(20)
    assert sorted(stage.data) == ["new", "sibling"]
    await second.seek(Position.latest())
    await asyncio.sleep(150)
    assert len(stage.data) == 2


async def test_a_requested_start_in_a_child_does_not_finish_its_parent(stage):
    stage.put("parent")
    stage.split()
    start = Position.sequence(SECOND, stage.put("child", hash_key=0))
    stream = await identify_stream(RetryingCaller(stage.port, Random(1)), STREAM)
    table = await stage.store.open(stream)
    await table.create(
        Lease(shard_id=SECOND, checkpoint=start.checkpoint_for(SECOND), parents=frozenset({FIRST}))
    )
    stage.start(start=start)
    await stage.until(2)
    assert stage.data == ["parent", "child"]


def test_more_shards_than_one_page_are_all_read() -> None:
    """ListShards rejects a NextToken together with a stream name, so the token is sent alone."""

    async def scene(stage: Stage) -> int:
        stage.port.page_size = 2
        subscription = stage.start()
        await asyncio.sleep(10)
        return len(subscription.stats().shards)

    assert play(scene, shards=5) == 5


def test_a_listing_whose_token_expires_starts_again() -> None:
    async def scene(stage: Stage) -> int:
        listings = 0

        def expire(operation: str, request: Mapping[str, Any]) -> None:
            nonlocal listings
            listings += operation == "ListShards" and "NextToken" not in request
            if "NextToken" in request and listings == 1:  # An expired token stays expired.
                raise KinesisRefused("ExpiredNextTokenException", "too late", operation)

        stage.port.page_size = 2
        stage.port.meddle = expire
        subscription = stage.start()
        await asyncio.sleep(10)
        return len(subscription.stats().shards)

    assert play(scene, shards=5) == 5


# --- positions ----------------------------------------------------------------------------------


@EACH_SOURCE
async def test_a_restart_before_the_first_record_starts_where_the_first_one_did(
    stage: Stage, source: Source
) -> None:
    """A worker starts at LATEST and stops without any records. Two arrive before it restarts."""
    stage.put("old")
    await asyncio.sleep(2)
    first = stage.start(source=source, start=Position.latest())
    await asyncio.sleep(8)
    await stage.stop(first)
    stage.put("1")
    stage.put("2")
    await asyncio.sleep(2)
    stage.start(source=source, start=Position.latest())
    await stage.until(2)
    await asyncio.sleep(3)
    assert stage.data == ["1", "2"]


@EACH_SOURCE
async def test_a_start_at_a_time_leaves_out_what_came_before(stage: Stage, source: Source) -> None:
    from shardlane_lab.virtual_time import wall_ms

    stage.put("old")
    await asyncio.sleep(2)
    at_ms = int(wall_ms())
    stage.put("1")
    stage.start(source=source, start=Position.timestamp(at_ms))
    await stage.until(1)
    await asyncio.sleep(3)
    assert stage.data == ["1"]


@EACH_SOURCE
async def test_a_start_at_a_record_includes_it(stage: Stage, source: Source) -> None:
    sequence = [stage.put(str(number)) for number in range(4)]
    await asyncio.sleep(1)
    stage.start(source=source, start=Position.sequence(FIRST, sequence[2]))
    await stage.until(2)
    await asyncio.sleep(2)
    assert stage.data == ["2", "3"]


@EACH_SOURCE
async def test_a_restart_goes_on_after_the_last_settled_record(
    stage: Stage, source: Source
) -> None:
    for number in range(5):
        stage.put(str(number))
    first = stage.start(source=source)
    await stage.until(5)
    await stage.stop(first)
    stage.put("5")
    await asyncio.sleep(5)
    stage.start(source=source, start=Position.latest())
    await stage.until(6)
    await asyncio.sleep(2)
    assert stage.data == numbers(0, 6)


@EACH_SOURCE
async def test_a_seek_back_delivers_again_and_old_acknowledgements_do_not_count(
    stage: Stage, source: Source
) -> None:
    hold = asyncio.Event()

    async def held(record: Record) -> None:
        if record.text() == "3":
            await hold.wait()

    sequence = [stage.put(str(number)) for number in range(4)]
    subscription = stage.start(held, source=source)
    await stage.until(4)
    await asyncio.sleep(2)
    assert await subscription.seek(Position.sequence(FIRST, sequence[1])) == (FIRST,)
    hold.set()  # The call for record "3" from before the seek now finishes.
    await asyncio.sleep(0.5)
    checkpoint = stage.rows[FIRST].checkpoint
    assert (checkpoint.value, checkpoint.sub) == (sequence[1], -1)
    await stage.until(7)
    await asyncio.sleep(3)
    data, settled = stage.data, stage.rows[FIRST].checkpoint.value == sequence[3]
    assert data == ["0", "1", "2", "3", "1", "2", "3"]
    assert settled


async def test_a_seek_to_latest_skips_what_waits(stage: Stage) -> None:
    async def slow(record: Record) -> None:
        await asyncio.sleep(5)

    for number in range(10):
        stage.put(str(number))
    subscription = stage.start(slow)
    await stage.until(1)
    await subscription.seek(Position.latest())
    await asyncio.sleep(2)
    stage.put("new")
    await stage.until(2)
    await asyncio.sleep(10)
    assert stage.data == ["0", "new"]


# --- streams ------------------------------------------------------------------------------------


async def test_a_stream_that_was_created_again_is_read_from_its_horizon(stage: Stage) -> None:
    """The new stream reuses the shard IDs, but the old sequence numbers are not valid in it."""
    stage.put("old")
    await asyncio.sleep(1)
    stage.start(start=Position.latest(), source=Source.polling(0.2))
    await asyncio.sleep(5)
    stage.put("1")
    await stage.until(1)
    await asyncio.sleep(3)
    stage.call("DeleteStream", EnforceConsumerDeletion=True)
    stage.call("CreateStream", ShardCount=1)
    await asyncio.sleep(0.5)
    stage.put("2")
    await stage.until(2, within_s=200)
    assert stage.data == ["1", "2"]


async def test_leases_of_an_earlier_stream_are_not_taken_before_they_are_replaced(stage):
    """The old parent's SHARD_END would let the new child overtake the new parent."""
    stage.split()
    first = stage.start()
    await asyncio.sleep(10)
    await stage.stop(first)
    stage.call("DeleteStream")
    stage.call("CreateStream", ShardCount=1)
    await asyncio.sleep(1)
    stage.put("parent")
    stage.split()
    stage.put("child")

    def slow_listing(operation, request):
        if operation == "ListShards":
            raise KinesisRefused("LimitExceededException", "slow down", operation)

    stage.port.meddle = slow_listing
    stage.start()
    await asyncio.sleep(3)
    stage.port.meddle = lambda *_: None
    await stage.until(2)
    assert stage.data == ["parent", "child"]


def test_a_stream_that_is_gone_ends_the_run_with_an_error() -> None:
    async def scene(stage: Stage) -> None:
        subscription = stage.start()
        await asyncio.sleep(5)
        stage.call("DeleteStream")
        async with asyncio.timeout(120):
            await stage.ended(subscription)

    with pytest.raises(StreamNotFound, match=STREAM):
        play(scene)


def test_a_stream_that_is_not_there_is_an_error_that_names_it() -> None:
    async def scene(stage: Stage) -> None:
        stage.call("DeleteStream")
        subscription = stage.start()
        async with asyncio.timeout(60):
            await stage.ended(subscription)

    with pytest.raises(StreamNotFound, match=STREAM):
        play(scene)


async def test_a_seek_that_its_caller_cancels_does_not_end_the_run(stage, monkeypatch):
    stage.put("1")
    subscription = stage.start()
    await asyncio.sleep(5)
    write = stage.table.write

    async def write_slowly(*arguments):
        await asyncio.sleep(1)
        return await write(*arguments)

    monkeypatch.setattr(stage.table, "write", write_slowly)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(subscription.seek(Position.horizon()), 0.5)
    await asyncio.sleep(5)
    assert (await stage.stop(subscription)).is_clean
    assert stage.data == ["1", "1"]


async def test_a_parent_without_a_lease_is_not_read_again_once_its_children_have_ended(stage):
    stage.put("parent")
    stage.split()
    await asyncio.sleep(5)
    stage.merge("shardId-000000000001", "shardId-000000000002")
    first = stage.start()
    await asyncio.sleep(20)
    await stage.stop(first)
    del stage.table.rows["shardId-000000000000"]  # The KCL deletes a finished lease.
    stage.put("grandchild")
    stage.start()
    await asyncio.sleep(20)
    assert stage.data == ["parent", "grandchild"]
