"""Redrives that hang end few processes, and interrupted redrives delay few keys."""

import asyncio

import pytest

from shardlane import FailurePolicy, ParkingLot
from shardlane.consumer import LeaseTimings, Source, by_key, workers
from shardlane.consumer.parking.client import LotClient
from shardlane.errors import HandlerTimeout, StoreUnavailable
from shardlane.parking.keys import UNTRIED
from shardlane_lab.virtual_time import wall_ms
from tests.shardlane.consumer.sim.parking_setup import lot_with_keys
from tests.shardlane.consumer.sim.scenario_steps import hang
from tests.shardlane.consumer.sim.stage import play
from tests.shardlane.parking.lots import ALICE, CONSUMER, parked, parked_key
from tests.support.faulty_store import hooked

HUNG = "HandlerTimeout: hung"
SLOW = {"source": Source.polling(10), "timings": LeaseTimings(ttl_s=60, scan_s=10)}


def start(stage, policy, handler=hang, timeout_s=10, **settings):
    return stage.start(handler, on_failure=policy, handler_timeout_s=timeout_s, **SLOW, **settings)


def park(store, name):
    store.park_first(parked_key(name), parked(0, name, stream="orders", data=b"0"))


def remaining(store):
    """Return each parked key's number of records, and whether it is held."""
    return {
        x.key: (len(store.parked(CONSUMER, x.key_hash, 100)), x.is_held(wall_ms()))
        for x in store.keys(CONSUMER)
    }


def unavailable(*_):
    raise StoreUnavailable("unavailable")


async def slow_call(self, function, *args, **kwargs):
    """Replace ``LotClient.call``, so that other tasks and processes run during a request."""
    await asyncio.sleep(0.01)
    return function(*args, **kwargs)


async def test_a_pause_covers_every_key_and_then_only_those_that_hung(stage, caplog):
    async def handle(record):
        if record.order_key != "new":
            await hang(record)

    caplog.set_level("WARNING", "shardlane.consumer")
    store, policy = lot_with_keys(stage, [parked_key("a"), parked_key("b")], reason=HUNG)
    with pytest.raises(HandlerTimeout):
        await stage.ended(start(stage, policy))
    start(stage, policy, handle)
    park(store, "new")
    await asyncio.sleep(900)
    assert (len(stage.seen), caplog.text.count("redrives are paused")) == (1, 1)
    await asyncio.sleep(130)
    park(store, "new")
    await asyncio.sleep(2_500)
    assert [each.key for each in stage.seen[1:]] == ["new", "new"]
    await asyncio.sleep(200)
    assert len(stage.seen) == 4


@pytest.mark.parametrize("flowing", [False, True])
def test_no_second_redrive_starts_while_shards_move_during_a_hung_one(flowing, monkeypatch):
    async def scene(stage):
        _, policy = lot_with_keys(stage, map(parked_key, "abcdef"), flowing=flowing)
        for _ in range(2):
            start(stage, policy, timeout_s=1_100)
        await asyncio.sleep(80)
        start(stage, policy, timeout_s=1_100)
        for row in stage.rows.values():
            await stage.table.hand_off(row.shard_id, row.owner, "shardlane/i3")
        await asyncio.sleep(1_200)
        assert len(stage.seen) == 1

    monkeypatch.setattr(LotClient, "call", slow_call)
    play(scene)


async def test_the_pause_needs_no_write_after_the_timeout(stage):
    store, policy = lot_with_keys(stage, map(parked_key, "ab"))
    first = start(stage, policy)
    await stage.until(1, 70)
    store.write_note = unavailable
    with pytest.raises(HandlerTimeout):
        await stage.ended(first)
    del store.write_note
    start(stage, policy)
    await asyncio.sleep(900)
    assert len(stage.seen) == 1


async def test_a_note_that_could_not_be_deleted_is_deleted_later(stage):
    store, policy = lot_with_keys(stage, [parked_key()])
    store.delete_note = unavailable
    start(stage, policy, None)
    await asyncio.sleep(65)
    del store.delete_note
    assert store.keys(CONSUMER, None, "#")
    await asyncio.sleep(25)
    assert not store.keys(CONSUMER, None, "#")


async def test_a_backlog_drains_before_a_hung_key_is_tried(stage):
    _, policy = lot_with_keys(
        stage, [parked_key("hung", reason=HUNG, since_ms=0), parked_key()], 1_200
    )
    start(stage, policy, lambda record: asyncio.sleep(999 if record.order_key == "hung" else 0.1))
    await asyncio.sleep(200)
    assert [each.key for each in stage.seen] == ["alice"] * 1_200 + ["hung"]


async def test_a_hung_key_stays_held_if_it_was_parked_without_the_key_function(stage):
    store, policy = lot_with_keys(stage, [parked_key()])
    start(stage, policy, key=lambda record: "order-1")
    await asyncio.sleep(600)
    assert remaining(store) == {"alice": (1, True)}
    assert store.parked(CONSUMER, ALICE, 1)[0].reason.startswith("HandlerTimeout")


@pytest.mark.parametrize("end", ["cancel", "stop"])
@pytest.mark.parametrize("timeout_s", [None, 600])
async def test_an_ending_run_keeps_only_the_key_whose_call_still_runs(stage, end, timeout_s):
    async def handle(record):
        if record.text() == "2":
            try:
                await hang(record)
            finally:
                await asyncio.sleep(8 * (record.order_key == "bob"))

    store, policy = lot_with_keys(stage, [parked_key(), parked_key("bob")], 5)
    subscription = start(stage, policy, handle, timeout_s, plan=workers(8, by_key))
    await stage.until(6, 70)
    async with asyncio.timeout(2 if end == "cancel" else 32):
        await getattr(stage, end)(subscription)
    assert remaining(store) == {"alice": (3, False), "bob": (3, True)}
    stage.seen.clear()
    start(stage, policy, None)
    await asyncio.sleep(65)
    assert stage.data == ["2", "3", "4"]


@pytest.mark.parametrize("end", ["cancel", "stop"])
@pytest.mark.parametrize(
    "source", [Source.polling(10), Source.fan_out("app")], ids=["polling", "fan-out"]
)
async def test_a_run_deletes_its_redriven_records_before_it_ends(stage, source, end, monkeypatch):
    written, has_exited = [], False

    async def write(record):
        if record.text() == "2" and not has_exited:
            await hang(record)
        written.append(record.text())

    monkeypatch.setattr(LotClient, "call", slow_call)
    store, policy = lot_with_keys(stage, [parked_key()], 4)
    subscription = stage.start(write, source=source, on_failure=policy)
    await asyncio.sleep(65)
    await getattr(stage, end)(subscription)
    has_exited = True
    assert (written, remaining(store)) == (["0", "1"], {"alice": (2, False)})
    start(stage, policy, write)
    await asyncio.sleep(65)
    assert (written, remaining(store)) == (["0", "1", "2", "3"], {})


async def test_a_cancelled_batch_call_does_not_count_as_an_attempt(stage):
    store, policy = lot_with_keys(stage, map(parked_key, "ab"), 2)
    subscription = stage.start_batches(hang, on_failure=policy)
    await asyncio.sleep(65)
    await stage.cancel(subscription)
    assert remaining(store) == {"a": (2, False), "b": (2, False)}
    assert {each.tries for each in store.keys(CONSUMER)} == {UNTRIED}


async def test_a_cancelled_request_releases_its_key_after_the_running_call(stage):
    store, policy = lot_with_keys(stage, [parked_key()], 5)
    subscription = stage.start(lambda record: asyncio.sleep(2), on_failure=policy)
    await asyncio.sleep(3)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(subscription.redrive(["alice"]), 3)
    assert remaining(store) == {"alice": (5, True)}
    await asyncio.sleep(10)
    assert (stage.data, remaining(store)) == (["0", "1"], {"alice": (3, False)})


async def test_a_key_that_hangs_for_the_first_time_is_free_soon_after_its_call_ends(stage):
    store, policy = lot_with_keys(stage, [parked_key()])
    start(stage, policy, lambda record: asyncio.sleep(140))
    for _ in range(3):
        await asyncio.sleep(66)
        assert remaining(store) == {"alice": (1, True)}
    await asyncio.sleep(95)
    assert remaining(store) == {"alice": (1, False)}


async def test_a_retry_that_waited_for_a_lane_does_not_start_after_its_hold_expired(stage):
    async def handle(record):
        if (call := len(stage.seen)) == 3:  # The second claim is the first with two keys.
            raise ConnectionError
        if call == 4:
            await asyncio.sleep(900)

    store, policy = lot_with_keys(stage, map(parked_key, "abc"), 2)
    cut_off = hooked(store, lambda _: len(stage.seen) >= 4 and unavailable())
    lot = ParkingLot(consumer=CONSUMER, store=cut_off)
    start(stage, FailurePolicy.park(lot), handle, None, plan=workers(1, by_key))
    await stage.until(4, 70)
    retried = stage.seen[2].key
    start(stage, policy, None, None)
    await asyncio.sleep(1_000)
    calls = [data for each, data in zip(stage.seen, stage.data, strict=True) if each.key == retried]
    assert calls == ["0", "0", "1"]


async def queue_redrive_behind_a_call(stage, policy, call_s):
    """Return a worker whose redrive waits for its only lane, which is busy for ``call_s``."""
    subscription = start(stage, policy, lambda record: asyncio.sleep(call_s), None)
    await asyncio.sleep(45)
    stage.put("slow", "bob")
    await asyncio.sleep(16)
    return subscription


async def test_a_redriven_record_that_waits_for_a_lane_does_not_start_late_in_a_drain(stage):
    store, policy = lot_with_keys(stage, [parked_key()])
    await stage.stop(await queue_redrive_behind_a_call(stage, policy, 35))
    assert (stage.data, remaining(store)) == (["slow"], {"alice": (1, False)})


async def test_a_redriven_record_that_waits_for_a_lane_does_not_start_after_a_takeover(stage):
    store, policy = lot_with_keys(stage, [parked_key(reason=HUNG)], 2)
    await queue_redrive_behind_a_call(stage, policy, 100)
    assert store.release(store.key(CONSUMER, ALICE))
    other = start(stage, policy, None, None)
    await asyncio.sleep(1)
    await other.redrive(["alice"])
    await asyncio.sleep(120)
    assert (stage.data, remaining(store)) == (["slow", "0", "1"], {})
