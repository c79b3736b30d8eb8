"""A record that ends every process that handles it does not block its shard."""

import asyncio

from tests.shardlane.consumer.sim.parking_setup import lot_of, park
from tests.shardlane.consumer.sim.scenario_steps import hang, put
from tests.support.entries import SHARD


async def test_a_record_is_parked_after_four_crashes_and_the_other_keys_continue(stage):
    async def handle(record):
        if record.text() == "1":
            await hang(record)
        written.append(record.text())

    (store, lot), numbers, written = lot_of(stage), put(stage, 3), []
    for _ in range(4):
        subscription = stage.start(handle, on_failure=park(lot))
        await asyncio.sleep(15)
        await stage.kill(subscription)
    stage.start(handle, on_failure=park(lot))
    await asyncio.sleep(15)
    assert (written, [key.key for key in store.keys("app")]) == (["0", "2"], ["key-1"])
    assert stage.rows[SHARD].checkpoint.value == numbers[-1]
