"""The worker's redrives after a fix or a crash, with batches, and beside another stream."""

import asyncio
from dataclasses import replace

import pytest

from shardlane.consumer import by_key, workers
from shardlane.parking.keys import Tries
from shardlane.parking.operations import make_due
from shardlane.parking.redrive.hold import End
from shardlane_lab.virtual_time import wall_ms
from tests.shardlane.consumer.sim.parking_setup import lot_with_keys
from tests.shardlane.consumer.sim.scenario_steps import hang
from tests.shardlane.parking.lots import ALICE, CONSUMER, parked_key


async def test_three_workers_share_the_probes_and_recover_in_the_minute_after_a_fix(stage):
    keys = [parked_key(f"key-{number}", tries=Tries(6)) for number in range(300)]
    store, policy = lot_with_keys(
        stage, [replace(x, tries=x.after_failure(wall_ms())) for x in keys]
    )
    is_fixed = False

    async def handle(record):
        await asyncio.sleep(0.001)
        if not is_fixed:
            raise RuntimeError("boom")

    for _ in range(3):
        stage.start(handle, workers(4, by_key), on_failure=policy)
        await asyncio.sleep(1)
    await asyncio.sleep(130)
    assert len(stage.seen) == 2 * 3
    is_fixed = True
    await asyncio.sleep(60)
    assert (len(stage.seen), store.keys(CONSUMER)) == (306, [])


async def test_a_busy_key_is_redriven_in_full_batches(stage):
    (store, policy), calls = lot_with_keys(stage, [parked_key()], 1_200), []

    async def write(records):
        await asyncio.sleep(1)
        calls.append([int(each.data) for each in records])

    stage.start_batches(write, on_failure=policy, size=500)
    await asyncio.sleep(65)
    assert calls == [[*range(500)], [*range(500, 1_000)], [*range(1_000, 1_200)]]
    assert not store.keys(CONSUMER)


async def test_a_key_that_has_just_crashed_again_recovers_two_minutes_after_a_request(stage):
    store, policy = lot_with_keys(stage, [parked_key()], reason="ProcessCrashed: x", tries=Tries(6))
    crashing = stage.start(hang, on_failure=policy)
    await stage.until(1, 70)
    await stage.kill(crashing)
    stage.start(on_failure=policy)
    await asyncio.sleep(2)
    assert make_due(store, store.key(CONSUMER, ALICE))
    await asyncio.sleep(120)
    assert not store.keys(CONSUMER)


@pytest.mark.parametrize("reason", ["ProcessCrashed: x", "ValueError: x"])
async def test_a_key_stays_held_for_as_long_as_its_call_runs(stage, reason):
    _, policy = lot_with_keys(stage, [parked_key()], reason=reason)
    for _ in range(2):
        stage.start(lambda record: asyncio.sleep(440), on_failure=policy)
    await asyncio.sleep(510)
    assert stage.data == ["0"]


async def test_another_streams_records_are_redriven_only_on_request(stage, caplog):
    caplog.set_level("WARNING", "shardlane.consumer")
    store, policy = lot_with_keys(stage, [parked_key()], 2, stream="clicks")
    subscription, before = stage.start(on_failure=policy), store.keys(CONSUMER)
    await asyncio.sleep(65)
    assert (await subscription.redrive(["alice"]))[ALICE].end is End.OTHER_STREAM
    assert (stage.data, store.keys(CONSUMER)) == ([], before)
    assert "its own consumer name" in caplog.text
    store.reschedule(before[0], before[0].after_failure(wall_ms()))
    assert (await subscription.redrive(stream="clicks"))[ALICE].end is End.LIFTED
    assert stage.data == ["0", "1"]


async def test_a_key_that_a_crashed_redrive_left_without_records_blocks_no_other_key(stage):
    store, policy = lot_with_keys(stage, [parked_key(), parked_key("bob")])
    store.remove(*store.parked(CONSUMER, ALICE))
    stage.start(on_failure=policy)
    await asyncio.sleep(65)
    assert (stage.data, store.keys(CONSUMER)) == (["0"], [])
