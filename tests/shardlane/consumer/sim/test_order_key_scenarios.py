"""``Subscription(key=...)`` schedules and parks by a key from the payload."""

import asyncio
import json

import pytest

from shardlane import FailurePolicy, ParkingLot
from shardlane.consumer import Source, by_key, workers
from shardlane.parking.stores import MemoryParkingStore


def row_id(record):
    return record.json()["id"]


class Table:
    """Receives the changes of one table, which all have its name as their partition key."""

    def __init__(self, stage):
        self.stage, self.broken, self.rows = stage, {1}, []
        self.store = MemoryParkingStore(owns=stage.store.owns)
        self.policy = FailurePolicy.park(ParkingLot(consumer="app", store=self.store))

    def put(self, *rows):
        for id_, version in rows:
            self.stage.put(json.dumps({"id": id_, "version": version}), "orders")

    async def handle(self, records):
        rows = [tuple(each.json().values()) for each in records]
        if any(id_ in self.broken for id_, _ in rows):
            raise ValueError("invalid row")
        assert {each.partition_key for each in records} == {"orders"}
        self.rows += rows

    def start(self, batches=False, lanes_by=by_key, **settings):
        settings["on_failure"] = self.policy
        if batches:
            return self.stage.start_batches(self.handle, **settings)
        return self.stage.start(lambda x: self.handle([x]), workers(4, lanes_by), **settings)

    @property
    def parked(self):
        return {x.key: len(self.store.parked("app", x.key_hash)) for x in self.store.keys("app")}


@pytest.mark.parametrize("batches", [False, True])
async def test_a_bad_row_parks_only_its_own_key(stage, batches):
    table = Table(stage)
    table.put(*((id_, version) for version in range(3) for id_ in range(20)))
    subscription = table.start(batches, key=row_id)
    await asyncio.sleep(5)
    assert (table.parked, len(table.rows)) == ({"orders#1": 3}, 57)
    table.broken.clear()
    await subscription.redrive(["orders#1"])
    assert table.rows[57:] == [(1, 0), (1, 1), (1, 2)]


@pytest.mark.parametrize("plan", [workers(8), workers(8, by_key)])
async def test_rows_run_concurrently_but_each_row_in_order(stage, plan):
    Table(stage).put((1, 0), (1, 1), (2, 0))
    stage.start(lambda record: asyncio.sleep(10), plan, key=row_id)
    await asyncio.sleep(5)
    assert [each.key for each in stage.seen] == ["orders#1", "orders#2"]


@pytest.mark.parametrize("batches", [False, True])
async def test_a_record_without_a_key_is_parked_without_a_handler_call(stage, batches):
    table = Table(stage)
    table.put((None, 0), (2, 0))
    subscription = table.start(batches, key=row_id)
    await asyncio.sleep(5)
    await subscription.redrive(["orders#?"])
    assert (table.parked, table.rows) == ({"orders#?": 1}, [(2, 0)])


async def test_an_outage_in_the_key_function_pauses_the_shard(stage):
    table, down = Table(stage), True

    def look_up(record):
        if down and record.json()["version"] == 1:
            raise ConnectionRefusedError
        return row_id(record)

    table.put((2, 0), (2, 1), (2, 2))
    table.start(key=look_up)
    await asyncio.sleep(30)
    assert (table.parked, table.rows) == ({}, [(2, 0)])
    down = False
    await asyncio.sleep(2)
    assert table.rows == [(2, 0), (2, 1), (2, 2)]


@pytest.mark.parametrize("batches", [False, True])
async def test_a_partition_key_that_was_parked_earlier_drains_first(stage, batches):
    table = Table(stage)
    table.put((1, 0), (2, 0))
    before = table.start()
    await asyncio.sleep(5)
    await stage.stop(before)
    table.put((2, 1), (1, 1))
    after = table.start(batches, key=row_id)
    await asyncio.sleep(5)
    assert (table.parked, table.rows) == ({"orders": 4}, [])
    table.broken = {3}
    await after.redrive(["orders"])
    table.put((3, 0), (2, 2))
    await asyncio.sleep(5)
    assert table.rows == [(1, 0), (2, 0), (2, 1), (1, 1), (2, 2)]
    assert table.parked == {"orders#3": 1}


async def test_a_key_function_of_workers_still_parks_the_partition_key(stage):
    table = Table(stage)
    table.put((1, 0))
    table.start(lanes_by=lambda record: str(row_id(record)))
    await asyncio.sleep(5)
    assert table.parked == {"orders": 1}


async def test_a_key_that_shares_a_lane_with_a_parked_key_is_not_parked_behind_it(stage):
    table = Table(stage)
    for key, id_, version in [("a", 1, 0), ("a", 1, 1), ("orders", 2, 0)]:
        stage.put(json.dumps({"id": id_, "version": version}), key)
    table.start(lanes_by=lambda record: "one lane")
    await asyncio.sleep(5)
    assert (table.parked, table.rows) == ({"a": 2}, [(2, 0)])


@pytest.mark.parametrize(
    "source", [Source.polling(), Source.fan_out("app")], ids=["polling", "fan-out"]
)
async def test_a_record_is_not_parked_ahead_of_a_running_record_of_its_lane(stage, source):
    table, may_finish = Table(stage), asyncio.Event()

    async def handle(record):
        if record.json() == {"id": 2, "version": 0}:
            await may_finish.wait()
        await table.handle([record])

    table.put((2, 0), (1, 0), (1, 1), (2, 1))
    plan = workers(4, lambda record: str(row_id(record)))
    stage.start(handle, plan, source=source, on_failure=table.policy)
    await stage.until(2)
    other = table.start(source=source)
    await asyncio.sleep(5)
    table.broken.clear()
    await other.redrive(["orders"])
    may_finish.set()
    await asyncio.sleep(5)
    assert (table.rows, table.parked) == ([(1, 0), (1, 1), (2, 0), (2, 1)], {})
