"""A delivery is neither parked nor dropped once its lease has ended or a seek has replaced it."""

import asyncio
import logging
from dataclasses import replace
from unittest.mock import patch

import pytest

from shardlane import FailurePolicy, Park, ParkingLot, PartialFailure
from shardlane.consumer import Position, Source, by_key, workers
from shardlane.consumer.channel.progress import ShardProgress
from shardlane.errors import ParkingError, StoreUnavailable
from tests.shardlane.consumer.sim.conflicts import (
    LeaseItems,
    TransactionalStore,
    lockstep_threads,
    wait_in_thread,
)
from tests.shardlane.consumer.sim.parking_setup import lot_of
from tests.shardlane.consumer.sim.scenario_steps import HIGH, put_all
from tests.shardlane.consumer.sim.stage import play

POLICIES = pytest.mark.parametrize("policy", ["park", "drop", "stop"])
SOURCES = pytest.mark.parametrize(
    "source", [Source.polling(), Source.fan_out("app")], ids=["polling", "fan-out"]
)


@pytest.fixture(autouse=True)
def threads():
    with lockstep_threads():
        yield


class GatedStore:
    """A parking store that can delay one request until ``gate`` is set, and then fail it."""

    blocking = True

    def __init__(self, stage):
        self.store, _ = lot_of(stage)
        self.gate, self.delayed = asyncio.Event(), {}
        self.policy = FailurePolicy.park(ParkingLot(consumer="app", store=self), attempts=1)

    def __getattr__(self, name):
        method = getattr(self.store, name)

        def send(*arguments):
            if name in self.delayed:
                error = self.delayed.pop(name)
                wait_in_thread(self.gate.wait())
                if error:
                    raise error
            return method(*arguments)

        return send


def one_attempt(stage, policy):
    lot = [lot_of(stage)[1]] if policy == "park" else []
    return getattr(FailurePolicy, policy)(*lot, attempts=1)


async def lose_and_regain(stage, subscription, checkpoint=None):
    """Give the lease to an owner that stores ``checkpoint`` and dies, and wait for its return."""
    ((shard_id, lease),) = stage.rows.items()
    stored = replace(lease.checkpoint, value=checkpoint or lease.checkpoint.value)
    stage.table.rows[shard_id] = replace(
        lease, owner="other", counter=lease.counter + 1, checkpoint=stored
    )
    await asyncio.sleep(20)
    assert subscription.stats().counters.leases_lost == 1
    assert stage.rows[shard_id].owner == lease.owner


def assert_none_parked_or_dropped(subscription):
    counters = subscription.stats().counters
    assert (counters.parked, counters.dropped) == (0, 0)


@POLICIES
@SOURCES
def test_a_call_that_fails_after_a_handover_and_a_return_keeps_the_order(policy, source):
    async def scene(stage):
        committed, gate = [], asyncio.Event()

        async def save(record):
            committed.append((record.order_key, record.text()))

        async def save_slowly(record):
            if not gate.is_set():
                await gate.wait()
                if record.order_key == moved:
                    raise ValueError("late")
            await save(record)

        for version in "12":
            stage.put(version, "a", 0)
            stage.put(version, "b", HIGH)
        settings = {"source": source, "on_failure": one_attempt(stage, policy)}
        first = stage.start(save_slowly, workers(8, by_key), **settings)
        await stage.until(2)
        second = stage.start(save, **settings)
        await stage.until(4)
        await stage.stop(second)
        await asyncio.sleep(5)
        assert len(first.stats().shards) == 2
        moved = committed[0][0]
        gate.set()
        await asyncio.sleep(70)
        assert [version for key, version in committed if key == moved] == ["1", "2"]
        assert_none_parked_or_dropped(first)

    play(scene, shards=2)


@POLICIES
@pytest.mark.parametrize("call", ["single", "whole", "partial"])
async def test_a_late_error_is_logged_and_its_records_are_read_again(stage, policy, call, caplog):
    caplog.set_level(logging.WARNING, "shardlane.consumer.failures")
    committed, gate = [], asyncio.Event()

    async def save_orders(records):
        try:
            if not gate.is_set():
                await gate.wait()
                raise ValueError("too late")
        except ValueError as error:
            raise (PartialFailure({0: error}) if call == "partial" else error) from None
        committed.extend(record.text() for record in records)

    stage.put("1")
    stage.put("2")
    worker = stage.start_batches(
        save_orders, size=1 if call == "single" else 2, on_failure=one_attempt(stage, policy)
    )
    await asyncio.sleep(2)
    await lose_and_regain(stage, worker)
    gate.set()
    await asyncio.sleep(2)
    assert committed == ["1", "2"]
    assert_none_parked_or_dropped(worker)
    (message,) = (text for text in caplog.messages if "after its lease ended" in text)
    assert "ValueError: too late" in message
    assert "in save_orders" in message


async def test_a_redriven_batch_that_times_out_is_not_logged_as_a_lost_lease(stage, caplog):
    caplog.set_level(logging.WARNING, "shardlane.consumer.failures")
    redriven = []

    async def save_orders(records):
        if not worker.stats().counters.parked:
            raise Park("not yet")
        redriven.append(len(records))
        try:
            await asyncio.Future()
        except asyncio.CancelledError:
            raise ValueError("interrupted") from None

    stage.put("1")
    stage.put("2")
    worker = stage.start_batches(save_orders, on_failure=one_attempt(stage, "park"))
    await asyncio.sleep(2)
    (result,) = (await worker.redrive(["k"], timeout_s=5)).values()
    assert redriven == [2]
    assert result.reason.endswith("the handler took more than 5 s")
    assert "after its lease ended" not in caplog.text


@POLICIES
@SOURCES
@pytest.mark.parametrize(("position", "expected"), [("horizon", "123"), ("latest", "3")])
async def test_a_failure_after_a_seek_follows_the_seek(stage, policy, source, position, expected):
    committed, gate = [], asyncio.Event()

    async def save(record):
        if not gate.is_set():
            await gate.wait()
            raise ValueError("late")
        committed.append(record.text())

    stage.put("1")
    stage.put("2")
    worker = stage.start(save, source=source, on_failure=one_attempt(stage, policy))
    await stage.until(1)
    await asyncio.sleep(2)
    await worker.seek(Position.parse(position))
    stage.put("3")
    gate.set()
    await asyncio.sleep(10)
    assert committed == list(expected)
    assert_none_parked_or_dropped(worker)


async def test_a_rejected_write_behind_a_key_is_not_repeated_under_a_later_lease(stage):
    lot, committed = GatedStore(stage), []

    async def save(record):
        if not lot.gate.is_set():
            raise Park("bad")
        committed.append(record.text())

    stage.put("1")
    worker = stage.start(save, on_failure=lot.policy)
    await asyncio.sleep(2)
    lot.delayed["park_behind"] = ParkingError("rejected")
    last = stage.put("2")
    await asyncio.sleep(2)
    assert not lot.delayed
    await lose_and_regain(stage, worker, last)
    lot.gate.set()
    await asyncio.sleep(2)
    await worker.redrive(["k"])
    assert committed == ["1"]


@SOURCES
@pytest.mark.parametrize("is_parked", [False, True], ids=["first", "behind"])
async def test_queued_parking_writes_are_not_sent_under_a_later_lease(stage, source, is_parked):
    store, committed, gate = TransactionalStore(lot_of(stage)[0], LeaseItems()), [], asyncio.Event()
    keys = [f"key-{number}" for number in range(12)]

    async def save(record):
        if not gate.is_set():
            raise Park("bad")
        committed.append(record.text())

    async def time_out(*writes):
        del store._apply
        await gate.wait()
        raise StoreUnavailable("timed out")

    policy = FailurePolicy.park(ParkingLot(consumer="app", store=store))
    worker = stage.start(save, workers(4, by_key), source=source, on_failure=policy)
    for key in keys if is_parked else ():
        stage.put("parked", key)
    await asyncio.sleep(10)
    store._apply = time_out
    stage.put("blocks the queue", "other")
    await asyncio.sleep(2)
    *_, last = (stage.put("stale", key) for key in keys)
    await asyncio.sleep(2)
    await lose_and_regain(stage, worker, last)
    gate.set()
    await asyncio.sleep(2)
    await worker.redrive(keys)
    assert committed == (["parked"] * len(keys) if is_parked else [])


def counting_scans():
    """Count the scans of a shard's records. One scan for each record would block the event loop."""
    scan = ShardProgress.forget_abandoned
    return patch.object(ShardProgress, "forget_abandoned", autospec=True, side_effect=scan)


async def test_a_record_is_not_parked_behind_its_key_after_a_slow_lookup(stage):
    lot, committed, bad = GatedStore(stage), [], {"1", "4"}

    async def save(records):
        if bad & {record.text() for record in records}:
            raise Park("bad")
        committed.extend(record.text() for record in records if record.order_key == "k")

    stage.put("1")
    first = stage.start_batches(save, on_failure=lot.policy)
    await asyncio.sleep(2)
    bad.remove("1")
    await first.redrive(["k"])
    stage.put("2")
    await asyncio.sleep(2)
    lot.delayed["find_keys"] = None
    stage.put("3")
    stage.put("4")
    put_all(stage, [(key, b"other") for key in range(50)], 1)
    await asyncio.sleep(2)
    assert not lot.delayed
    ((shard_id, lease),) = stage.rows.items()
    stage.table.rows[shard_id] = replace(lease, owner=None, counter=lease.counter + 1)
    second = stage.start_batches(save, on_failure=lot.policy)
    await asyncio.sleep(10)
    await stage.stop(second)
    await asyncio.sleep(5)
    assert (committed, stage.rows[shard_id].owner) == (["1", "2", "3"], lease.owner)
    with counting_scans() as scans:
        lot.gate.set()
        await asyncio.sleep(2)
    bad.clear()
    await first.redrive(["k"])
    assert committed == ["1", "2", "3", "4"]
    assert scans.call_count < 10


async def test_rejected_records_are_released_together_if_the_lease_ends_during_parking(stage):
    lot, committed = GatedStore(stage), []

    async def save(records):
        if not lot.gate.is_set():
            raise PartialFailure(dict.fromkeys(range(len(records)), ValueError("rejected")))
        committed.extend(int(record.order_key) for record in records)

    lot.delayed["park_first"] = StoreUnavailable("timed out")
    put_all(stage, [(key, b"1") for key in range(100)], 1)
    worker = stage.start_batches(save, on_failure=lot.policy)
    await asyncio.sleep(2)
    assert not lot.delayed
    await lose_and_regain(stage, worker)
    with counting_scans() as scans:
        lot.gate.set()
        await asyncio.sleep(5)
    assert sorted(committed) == list(range(100))
    assert_none_parked_or_dropped(worker)
    assert scans.call_count < 10
