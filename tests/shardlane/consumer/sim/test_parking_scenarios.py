"""How the worker parks and reports a poison record, and how an outage differs from one."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

import pytest

from shardlane import Backoff, FailurePolicy, Park, ParkingLot, Record
from shardlane.consumer import (
    by_key,
    workers,
)
from shardlane.consumer.channel.plan import WorkerPlan
from shardlane.errors import ParkingError, StoreUnavailable
from shardlane.parking.redrive.hold import End
from shardlane.parking.stores import (
    Behind,
    First,
    MemoryParkingStore,
    OwnerCheck,
    Parked,
    ParkedKey,
    key_hash,
)
from tests.shardlane.consumer.sim.parking_setup import lot_of, park
from tests.shardlane.consumer.sim.scenario_steps import hang
from tests.shardlane.consumer.sim.stage import SharedMemoryStore, SharedTable, Stage

SHARD = "shardId-000000000000"


async def fail_poison(record: Record) -> None:
    if record.text().startswith("poison"):
        raise RuntimeError("boom")


def parked(store: MemoryParkingStore, key: str) -> list[bytes | None]:
    return [each.data for each in store.parked("app", key_hash(key))]


@pytest.mark.parametrize(
    "plan", [WorkerPlan(), workers(3, by_key), workers(3)], ids=["loop", "keyed", "pool"]
)
async def test_a_poison_record_and_the_later_records_of_its_key_are_parked(
    stage: Stage, plan: WorkerPlan
) -> None:
    store, lot = lot_of(stage)
    stage.put("poison", "alice")
    running = stage.start(fail_poison, plan, on_failure=park(lot))
    await stage.until(2)
    await asyncio.sleep(1)
    for number in range(4):
        stage.put(f"a{number}", "alice")
        last = stage.put(f"b{number}", "bob")
    await asyncio.sleep(5)
    assert parked(store, "alice") == [b"poison", b"a0", b"a1", b"a2", b"a3"]
    assert stage.data == ["poison", "poison", "b0", "b1", "b2", "b3"]
    assert stage.rows[SHARD].checkpoint.value == last
    stats = running.stats()
    assert (stats.counters.parked, stats.counters.handled) == (5, 4)
    (key,) = store.keys("app")
    assert key.reason == "RuntimeError: boom"


class Transactions(MemoryParkingStore):
    """Records the number of records in each ``park_behind`` transaction."""

    def __init__(self, owns: Callable[[OwnerCheck], bool]) -> None:
        super().__init__(owns=owns)
        self.sizes: list[int] = []

    def park_behind(
        self, consumer: str, hash_: str, records: Sequence[Parked], owner: OwnerCheck | None = None
    ) -> Behind:
        self.sizes.append(len(records))
        return super().park_behind(consumer, hash_, records, owner)


@pytest.mark.parametrize("plan", [WorkerPlan(), workers(3, by_key)], ids=["loop", "keyed"])
async def test_records_behind_a_poison_record_are_parked_fifty_at_a_time(
    stage: Stage, plan: WorkerPlan
) -> None:
    """Only the poison key's records are parked. The other key's interleaved records are handled."""
    assert isinstance(stage.store, SharedMemoryStore)
    store = Transactions(stage.store.owns)
    lot = ParkingLot(consumer="app", store=store)
    stage.put("poison", "alice")
    for number in range(120):
        stage.put(f"a{number}", "alice")
        last = stage.put(f"b{number}", "bob")
    slow = FailurePolicy.park(lot, 2, Backoff(first_ms=5_000, most_ms=5_000))
    running = stage.start(fail_poison, plan, on_failure=slow)
    await stage.until(122)
    await asyncio.sleep(20)
    expected = [f"a{number}".encode() for number in range(120)]
    assert parked(store, "alice") == [b"poison", *expected]
    handled = [each for each in stage.data if each != "poison"]
    assert handled == [f"b{number}" for number in range(120)]
    assert running.stats().counters.parked == 121
    assert sum(store.sizes) == 120
    assert max(store.sizes) == 50
    assert len(store.sizes) <= 4, store.sizes
    assert stage.rows[SHARD].checkpoint.value == last


async def test_a_batch_of_records_of_a_parked_key_is_parked_together(stage: Stage) -> None:
    seen: list[str] = []

    async def fail_batch(records: Sequence[Record]) -> None:
        if any(each.text() == "poison" for each in records):
            raise RuntimeError("boom")
        seen.extend(each.text() for each in records)

    assert isinstance(stage.store, SharedMemoryStore)
    store = Transactions(stage.store.owns)
    lot = ParkingLot(consumer="app", store=store)
    stage.put("poison", "alice")
    stage.start_batches(fail_batch, on_failure=park(lot, 1), size=30)
    await asyncio.sleep(2)
    for number in range(40):
        stage.put(f"a{number}", "alice")
        stage.put(f"b{number}", "bob")
    await asyncio.sleep(5)
    expected = [f"a{number}".encode() for number in range(40)]
    assert parked(store, "alice") == [b"poison", *expected]
    assert seen == [f"b{number}" for number in range(40)]
    assert sum(store.sizes) == 40
    assert len(store.sizes) <= 3, store.sizes


class Choosy(Transactions):
    """Rejects a transaction that contains the payload ``large``."""

    def park_behind(self, consumer, hash_, records, owner=None):
        if any(each.data == b"large" for each in records):
            raise ParkingError("the parking table refuses it")
        return super().park_behind(consumer, hash_, records, owner)


async def test_a_record_that_the_lot_rejects_blocks_only_later_records_of_its_key(
    stage: Stage,
) -> None:
    assert isinstance(stage.store, SharedMemoryStore)
    store = Choosy(stage.store.owns)
    lot = ParkingLot(consumer="app", store=store)
    for data, key in [
        ("poison", "alice"),
        ("a0", "alice"),
        ("large", "alice"),
        ("a1", "alice"),
    ]:
        stage.put(data, key)
    last = stage.put("b0", "bob")
    running = stage.start(fail_poison, on_failure=park(lot, 1))
    await asyncio.sleep(20)
    assert parked(store, "alice") == [b"poison", b"a0"]
    assert stage.data == ["poison", "b0"]
    assert running.stats().counters.parked == 2
    assert stage.rows[SHARD].checkpoint.value != last


async def test_a_new_owner_parks_new_records_of_an_already_parked_key(stage: Stage) -> None:
    store, lot = lot_of(stage)
    stage.put("poison", "alice")
    first = stage.start(fail_poison, on_failure=park(lot))
    await stage.until(2)
    await asyncio.sleep(2)
    await stage.stop(first)
    stage.put("next", "alice")
    stage.put("other", "bob")
    stage.start(fail_poison, on_failure=park(lot))
    await stage.until(3)
    assert stage.data[2:] == ["other"]
    assert parked(store, "alice") == [b"poison", b"next"]


async def test_a_key_that_was_lifted_is_handled_again(stage: Stage) -> None:
    store, lot = lot_of(stage)
    stage.put("poison", "alice")
    running = stage.start(fail_poison, on_failure=park(lot))
    await stage.until(2)
    await asyncio.sleep(1)
    lift(store, "alice")
    stage.put("next", "alice")
    await stage.until(3)
    assert stage.data[2:] == ["next"]
    assert not store.keys("app")
    assert running.stats().counters.parked == 1


def lift(store: MemoryParkingStore, key: str) -> None:
    """Remove a key's parked records and unpark the key, as a successful redrive does."""
    parked = store.key("app", key_hash(key))
    held = parked and store.acquire(parked, "me", 0, 1)
    for each in store.parked("app", key_hash(key)):
        store.remove(each)
    assert held
    assert store.lift(held)


@pytest.mark.parametrize(
    "plan", [WorkerPlan(), workers(3, by_key), workers(3)], ids=["loop", "keyed", "pool"]
)
async def test_a_parked_key_recovers_automatically_and_in_order(
    stage: Stage, plan: WorkerPlan
) -> None:
    """Redriven records use the same lanes as new records, so they stay in order without an
    operator.
    """
    broken = True

    async def fail_while_broken(record: Record) -> None:
        if broken and record.partition_key == "alice":
            raise ConnectionError("the database is gone")

    store, lot = lot_of(stage)
    running = stage.start(fail_while_broken, plan, on_failure=park(lot))
    for number in range(5):
        stage.put(f"a{number}", "alice")
    await asyncio.sleep(30)
    assert len(parked(store, "alice")) == 5
    broken = False
    stage.seen.clear()
    for number in range(5, 90):
        stage.put(f"a{number}", "alice")
        stage.put(f"b{number}", "bob")
        await asyncio.sleep(1)
    await asyncio.sleep(5)
    alice = [each.data for each in stage.seen if each.key == "alice"]
    assert alice == [f"a{number}" for number in range(90)]
    assert not store.keys("app")
    assert running.stats().counters.redriven >= 5


async def test_a_stop_waits_for_the_running_record_of_a_requested_redrive(stage: Stage) -> None:
    broken = True

    async def slow(record: Record) -> None:
        await asyncio.sleep(3)
        if broken:
            raise RuntimeError("boom")

    store, lot = lot_of(stage)
    for number in range(3):
        stage.put(str(number), "alice")
    running = stage.start(slow, on_failure=park(lot, 1))
    await asyncio.sleep(10)
    broken = False
    stage.seen.clear()
    asked = asyncio.create_task(running.redrive(["alice", "nobody"]))
    await stage.until(2)
    await stage.stop(running)
    found = await asked
    assert found[key_hash("alice")].handled == 2
    assert found[key_hash("nobody")].end is End.NOT_PARKED
    assert parked(store, "alice") == [b"2"]
    (key,) = store.keys("app")
    assert key.holder is None


async def test_an_outage_parks_few_keys_and_the_other_keys_resume_after_it(stage: Stage) -> None:
    """Thirty keys of thirty fail: a few may be poison, the others wait until it is over."""
    broken = True

    async def fail_while_broken(record: Record) -> None:
        if broken:
            raise ConnectionError("the database is gone")

    store, lot = lot_of(stage)
    stage.start(fail_while_broken, workers(8, by_key), on_failure=FailurePolicy.park(lot, 2))
    for number in range(90):
        stage.put(f"{number}", f"key-{number % 30}")
    await asyncio.sleep(90)
    quarantined = {key.key for key in store.keys("app")}
    assert len(quarantined) == 4  # The initial credit, and more after 10, 30 and 70 s.
    broken = False
    stage.seen.clear()
    await asyncio.sleep(20)
    handled = Counter(each.key for each in stage.seen)
    still_parked = {key.key for key in store.keys("app")}
    assert still_parked <= quarantined
    assert handled == {f"key-{key}": 3 for key in range(30) if f"key-{key}" not in still_parked}


async def test_a_full_lot_blocks_the_next_failing_key(stage: Stage) -> None:
    store, lot = lot_of(stage, most=2)
    running = stage.start(fail_poison, workers(4, by_key), on_failure=park(lot, 1))
    for number in range(3):
        stage.put("poison", f"key-{number}")
        await asyncio.sleep(2)
    assert len(store.keys("app")) == 2
    (held,) = running.stats().held
    assert held.reason == "Not parked: max_parked_keys=2 is reached. RuntimeError: boom"


async def test_keys_that_others_have_lifted_do_not_fill_the_lot(stage: Stage) -> None:
    store, lot = lot_of(stage, most=2)
    running = stage.start(fail_poison, workers(4, by_key), on_failure=park(lot, 1))
    for number in range(9):
        stage.put("poison", f"key-{number}")
        await asyncio.sleep(19)
        lift(store, f"key-{number}")
    assert running.stats().counters.parked == 9
    assert not running.stats().held


async def test_a_handler_may_park_its_record_at_once(stage: Stage) -> None:
    async def refuse(record: Record) -> None:
        raise Park("not today")

    store, lot = lot_of(stage)
    stage.put("1", "alice")
    stage.start(refuse, on_failure=park(lot, 9))
    await asyncio.sleep(2)
    assert stage.data == ["1"]
    assert [key.reason for key in store.keys("app")] == ["not today"]


async def test_a_batch_parks_the_record_that_fails_and_its_key(stage: Stage) -> None:
    async def fail_batch(records: Sequence[Record]) -> None:
        seen.append([each.text() for each in records])
        if any(each.text() == "poison" for each in records):
            raise RuntimeError("boom")

    seen: list[list[str]] = []
    store, lot = lot_of(stage)
    for data, key in [("b0", "bob"), ("poison", "alice"), ("a1", "alice"), ("b1", "bob")]:
        stage.put(data, key)
    stage.start_batches(fail_batch, on_failure=park(lot, 1), size=10)
    await asyncio.sleep(3)
    assert parked(store, "alice") == [b"poison", b"a1"]
    assert seen == [["b0", "poison", "a1", "b1"], ["b0", "poison"], ["b0"], ["poison"], ["b1"]]


class Faulty(MemoryParkingStore):
    """Raises ``error`` while ``down`` is true, and records the results of ``park_first``."""

    def __init__(self, owns: Callable[[OwnerCheck], bool]) -> None:
        super().__init__(owns)
        self.down = False
        self.error: ParkingError = StoreUnavailable("throttled")
        self.parkings: list[First] = []

    def keys(self, consumer: str, *page) -> list[ParkedKey]:
        self._check()
        return super().keys(consumer, *page)

    def park_first(self, key: ParkedKey, record: Parked, owner: OwnerCheck | None = None) -> First:
        self._check()
        self.parkings.append(super().park_first(key, record, owner))
        return self.parkings[-1]

    def _check(self) -> None:
        if self.down:
            raise self.error


def faulty(stage: Stage) -> tuple[Faulty, ParkingLot]:
    assert isinstance(stage.store, SharedMemoryStore)
    store = Faulty(stage.store.owns)
    return store, ParkingLot(consumer="app", store=store)


async def test_no_record_starts_before_the_parked_keys_are_read(stage: Stage) -> None:
    store, lot = faulty(stage)
    store.down = True
    stage.put("1", "alice")
    running = stage.start(fail_poison, on_failure=park(lot))
    await asyncio.sleep(30)
    assert stage.data == []
    assert running.stats().counters.leases_lost == 0
    store.down = False
    await stage.until(1, within_s=10)


async def test_an_unavailable_lot_blocks_only_the_poison_key(stage: Stage) -> None:
    store, lot = faulty(stage)
    running = stage.start(fail_poison, workers(2, by_key), on_failure=park(lot, 1))
    await asyncio.sleep(1)
    store.down = True
    for data, key in [("poison", "alice"), ("a1", "alice"), ("b1", "bob")]:
        stage.put(data, key)
    await asyncio.sleep(20)
    assert set(stage.data) == {"poison", "b1"}
    assert running.stats().counters.parked == 0
    store.down = False
    await asyncio.sleep(10)
    assert parked(store, "alice") == [b"poison", b"a1"]
    assert "a1" not in stage.data


async def test_a_permanent_parking_error_blocks_the_key_and_is_reported(stage: Stage) -> None:
    store, lot = faulty(stage)
    running = stage.start(fail_poison, on_failure=park(lot, 1))
    await asyncio.sleep(1)
    store.down, store.error = True, ParkingError("no such bucket")
    stage.put("poison", "alice")
    await asyncio.sleep(2)
    (held,) = running.stats().held
    assert held.reason == "cannot be parked (no such bucket): RuntimeError: boom"
    store.down = False
    await asyncio.sleep(10)
    assert parked(store, "alice") == [b"poison"]


async def test_a_lot_that_cannot_be_used_ends_the_run(stage: Stage) -> None:
    store, lot = faulty(stage)
    store.down, store.error = True, ParkingError("there is no such table")
    running = stage.start(fail_poison, on_failure=park(lot))
    with pytest.raises(ParkingError, match="no such table"):
        await stage.ended(running)
    assert all(row.owner is None for row in stage.rows.values())


async def _zombie(stage: Stage, outlive: Callable[[Record], Awaitable[None]]) -> Faulty:
    """Let a handler fail after another worker has taken its lease, and return the store."""
    store, lot = faulty(stage)
    stage.put("1", "alice")
    first = stage.start(outlive, on_failure=park(lot, 1))
    await stage.until(1)
    row = stage.rows[SHARD]
    # Another worker takes the lease. The first worker does not notice until its next write.
    await stage.table.take(row, "shardlane/other", None)
    await asyncio.sleep(2.5)
    await stage.kill(first)
    return store


async def _outlive(record: Record) -> None:
    await asyncio.sleep(1)
    raise RuntimeError("late")


async def test_a_worker_that_has_lost_its_lease_parks_nothing(stage: Stage) -> None:
    store = await _zombie(stage, _outlive)
    assert store.parkings == [First.NOT_OWNER]
    assert not store.keys("app")


async def test_without_the_owner_check_a_former_owner_parks_a_record(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SharedTable, "owner_check", lambda self, shard_id, me: None)
    store = await _zombie(stage, _outlive)
    assert store.keys("app")


@pytest.mark.parametrize("batches", [False, True])
async def test_a_redrive_with_a_timeout_cancels_a_hanging_handler(stage, batches):
    calls = []

    async def fail_then_hang(argument):
        calls.append(argument)
        if len(calls) == 1:
            raise ValueError
        if len(calls) == 2:
            await asyncio.Future()

    store, lot = lot_of(stage)
    stage.put("1", "alice")
    start = stage.start_batches if batches else stage.start
    running = start(fail_then_hang, on_failure=park(lot, 1))
    await asyncio.sleep(2)
    (result,) = (await asyncio.wait_for(running.redrive(["alice"], timeout_s=5), 6)).values()
    assert result.reason == "HandlerTimeout: the handler took more than 5 s"
    assert parked(store, "alice") == [b"1"]
    await running.redrive(["alice"])
    assert not store.keys("app")


async def test_a_record_that_crashes_the_worker_is_not_parked_if_its_policy_is_stop(stage):
    store, lot = lot_of(stage)
    policy = {ValueError: park(lot), Exception: FailurePolicy.stop()}
    stage.put("crashes")
    for _ in range(5):
        subscription = stage.start(hang, on_failure=policy)
        await asyncio.sleep(15)
        await stage.kill(subscription)
    assert (stage.data, store.keys("app")) == (["crashes"] * 5, [])


async def test_a_new_record_does_not_block_the_redrive_that_it_waits_for(stage):
    async def write(records):
        if errors:
            await asyncio.sleep(0.4)
            raise errors.pop(0)
        written.extend(each.text() for each in records)

    (store, lot), errors, written = lot_of(stage), [Park("unknown"), ConnectionError()], []
    stage.put("parked")
    subscription = stage.start_batches(write, on_failure=FailurePolicy.park(lot))
    await asyncio.sleep(5)
    stage.put("new")  # The worker reads it before the redrive's second attempt.
    await asyncio.wait_for(subscription.redrive(["k"]), 10)
    await asyncio.sleep(5)
    assert (written, store.keys("app")) == (["parked", "new"], [])


async def test_a_record_that_was_parked_and_redriven_while_it_was_queued_is_not_repeated(stage):
    async def handle(record):
        if record.text() == "a0":
            raise ValueError("bad record")
        await asyncio.sleep(100 * (record.text() == "slow"))

    _, lot = lot_of(stage)
    stage.put("a0", "a")
    stage.start(handle, on_failure=park(lot, attempts=1))
    await asyncio.sleep(5)
    other = stage.start(on_failure=park(lot))
    for data in ("a1", "slow", "a2"):
        stage.put(data, data[0])
    await asyncio.sleep(5)
    await other.redrive(["a"])
    await asyncio.sleep(120)
    assert stage.data == ["a0", "slow", "a0", "a1", "a2"]
