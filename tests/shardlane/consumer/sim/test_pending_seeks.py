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


async def test_a_seek_during_a_renewal_gets_a_write_of_its_own(stage):
    put(stage, 2)
    subscription = await start_with_slow_writes(stage, 1)
    write, is_renewing = stage.table.write, asyncio.Event()
    stage.table.write = lambda *arguments: is_renewing.set() or write(*arguments)
    await is_renewing.wait()
    assert await subscription.seek(Position.horizon()) == (SHARD,)
    await asyncio.sleep(5)
    assert stage.data == ["0", "1", "0", "1"]


async def test_a_call_that_fails_after_a_seek_is_not_retried_before_the_replay(stage):
    async def write(record):
        if len(stage.seen) == 2:
            await asyncio.sleep(2)
            raise ConnectionError
        written.append(record.text())

    written = []
    stage.put("0")
    stage.put("1")
    subscription = stage.start(write)
    await stage.until(2)
    await subscription.seek(Position.horizon())
    await asyncio.sleep(30)
    assert written == ["0", "0", "1"]
