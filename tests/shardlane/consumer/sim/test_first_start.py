"""The start position applies to every shard of a stream that was resharded before the start."""

import asyncio
from itertools import count

import pytest

from shardlane.consumer import Position
from shardlane.consumer.leases import Unknown
from shardlane_lab.virtual_time import wall_ms
from tests.shardlane.consumer.sim.stage import SharedTable

LAST_KEY = 2**128 - 1


def put_both(stage, data):
    stage.put(data, hash_key=0)
    stage.put(data, hash_key=LAST_KEY)


@pytest.mark.parametrize("kind", ["latest", "timestamp"])
@pytest.mark.parametrize(
    ("processes", "delays_s", "throttled"),
    [(3, (0.01, 0.03, 0.02, 0.04), None), (1, (0.01,), 1), (1, (0.01, 2, 0.01), None)],
    ids=["concurrent", "throttled", "slow"],
)
async def test_older_records_are_skipped(stage, monkeypatch, kind, processes, delays_s, throttled):
    create, calls = SharedTable.create, count()

    async def create_slowly(table, lease):
        call = next(calls)
        await asyncio.sleep(delays_s[call % len(delays_s)])
        return Unknown("throttled") if call == throttled else await create(table, lease)

    monkeypatch.setattr(SharedTable, "create", create_slowly)
    put_both(stage, "old")
    stage.split()
    await asyncio.sleep(2)
    put_both(stage, "old")
    stage.merge("shardId-000000000001", "shardId-000000000002")
    await asyncio.sleep(2)
    put_both(stage, "old")
    await asyncio.sleep(5)
    start = Position.latest() if kind == "latest" else Position.timestamp(int(wall_ms()))
    for _ in range(processes):
        stage.start(start=start)
    await asyncio.sleep(0.5)
    put_both(stage, "new")
    await asyncio.sleep(40)
    assert stage.data == ["new", "new"]


async def test_a_later_start_position_does_not_skip_a_child_of_an_idle_shard(stage):
    first = stage.start(start=Position.latest())
    await asyncio.sleep(5)
    await stage.stop(first)
    stage.split()
    put_both(stage, "while stopped")
    await asyncio.sleep(5)
    stage.start(start=Position.timestamp(int(wall_ms())))
    await asyncio.sleep(20)
    assert stage.data == ["while stopped"] * 2


async def test_a_later_start_position_does_not_skip_a_grandchild(stage):
    """UpdateShardCount can create two generations of shards while a worker is stopped."""
    stage.put("before")
    first = stage.start()
    await stage.until(1)
    await stage.stop(first)
    stage.split()
    await asyncio.sleep(2)
    stage.merge("shardId-000000000001", "shardId-000000000002")
    stage.put("while stopped")
    await asyncio.sleep(5)
    stage.start(start=Position.timestamp(int(wall_ms())))
    await asyncio.sleep(20)
    assert stage.data == ["before", "while stopped"]
