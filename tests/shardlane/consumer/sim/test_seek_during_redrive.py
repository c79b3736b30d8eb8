"""A seek replays records that a redrive has handled but has not deleted yet."""

import asyncio

import pytest

from shardlane import Park
from shardlane.consumer import Position, by_key, workers
from shardlane.handling.redrive import Redrive
from shardlane.parking.redrive.timer import TimeLimits
from shardlane.policy import Policies
from shardlane_lab.virtual_time import wall_ms
from tests.shardlane.consumer.sim.parking_setup import lot_of, park
from tests.support.entries import SHARD

RECORDS = ["a0", "a1", "a2"]


class LoopClock:
    wall_ms = staticmethod(wall_ms)

    def monotonic_s(self):
        return asyncio.get_running_loop().time()


@pytest.mark.parametrize("owner", ["stays", "stops", "crashes"])
async def test_a_seek_during_a_redrive_replays_the_records_on_the_current_owner(stage, owner):
    async def fail_once(record):
        if len(stage.seen) == 1:
            raise Park("not yet")

    store, lot = lot_of(stage)
    for data in RECORDS:
        stage.put(data, "alice")
    first = stage.start(fail_once, workers(2, by_key), on_failure=park(lot))
    await asyncio.sleep(5)
    limits = TimeLimits(hold_ms=30_000)
    elsewhere = Redrive(lot, Policies(park(lot)), limits, clock=LoopClock(), draw=lambda: 0.5)
    assert [each.text() for each in elsewhere.claim()] == RECORDS

    assert await first.seek(Position.horizon()) == (SHARD,)
    if owner != "stays":
        await (stage.stop if owner == "stops" else stage.kill)(first)
        stage.start(on_failure=park(lot))
    await asyncio.sleep(20)
    elsewhere.commit(dict.fromkeys(range(len(RECORDS))))
    elsewhere.close()
    await asyncio.sleep(120)

    assert stage.data[1:] == RECORDS
    assert not store.keys("app")
