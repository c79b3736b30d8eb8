"""A seek reports whether it happened, whatever occurs while its lease write is pending."""

import asyncio

from shardlane.consumer import Position
from tests.shardlane.consumer.sim.scenario_steps import put
from tests.support.entries import SHARD


async def start_with_slow_writes(stage, write_s):
    """Return a subscription that has checkpointed the stream, and delay its later lease writes."""
    subscription = stage.start()
    await asyncio.sleep(5)
    write = stage.table.write

    async def write_slowly(*arguments):
        await asyncio.sleep(write_s)
        return await write(*arguments)

    stage.table.write = write_slowly
    return subscription


async def test_the_later_of_two_seeks_decides_what_is_delivered(stage):
    numbers = put(stage, 3)
    subscription = await start_with_slow_writes(stage, 1)
    seeks = map(subscription.seek, [Position.horizon(), Position.sequence(SHARD, numbers[2])])
    assert await asyncio.wait_for(asyncio.gather(*seeks), 60) == [(), (SHARD,)]
    await asyncio.sleep(5)
    assert stage.data == ["0", "1", "2", "2"]


async def test_a_stop_during_a_seek_leaves_the_replay_to_the_next_owner(stage):
    put(stage, 2)
    subscription = await start_with_slow_writes(stage, 1)
    asyncio.get_running_loop().call_later(0.5, subscription.stop)
    assert await subscription.seek(Position.horizon()) == (SHARD,)
    await stage.ended(subscription)
    stage.start()
    await asyncio.sleep(5)
    assert stage.data == ["0", "1", "0", "1"]


async def test_reading_continues_at_the_checkpoint_if_the_lease_expires_during_a_seek(stage):
    put(stage, 2)
    subscription = await start_with_slow_writes(stage, 1_000)
    assert await asyncio.wait_for(subscription.seek(Position.horizon()), 60) == ()
    del stage.table.write
    stage.put("new")
    await stage.until(3)
    assert stage.data == ["0", "1", "new"]
