"""A producer and a worker with a parking lot, for incidents that run in virtual time."""

import asyncio
import os
from collections import defaultdict
from itertools import count

import pytest

from shardlane import FailurePolicy, ParkingLot, Record
from shardlane.consumer import by_key, workers
from shardlane.consumer.parking.client import LotClient
from shardlane.parking.lot import OpenLot
from shardlane.parking.stores import MemoryParkingStore
from shardlane_lab.virtual_time import wall_ms
from tests.support.packed import packed

FULL = os.environ.get("FULL_INCIDENTS") == "1"


class CountingStore:
    """Counts the calls of a parking store that would be DynamoDB requests."""

    blocking = False
    calls = 0

    def __init__(self, store):
        self.store = store

    def __getattr__(self, name):
        def call(*args, **kwargs):
            self.calls += name != "payload"
            return getattr(self.store, name)(*args, **kwargs)

        return call


@pytest.fixture(autouse=True)
def table_latency(monkeypatch):
    """Make each counted request take 5 ms in the tests of a module that imports this fixture."""

    async def call(self, function, *args, **kwargs):
        store = self.lot.open()
        before = store.calls
        result = function(*args, **kwargs)
        await asyncio.sleep(0.005 * (store.calls - before))
        return result

    monkeypatch.setattr(LotClient, "call", call)


class App:
    """Writes numbered records, and tracks the order and delay in which they first succeed.

    While ``broken`` is true, the handler awaits ``fault`` for keys that start with ``bad``.
    """

    wall_ms = staticmethod(wall_ms)

    def __init__(self, stage, fault):
        self.stage, self.fault, self.broken = stage, fault, True
        self.store = MemoryParkingStore(owns=stage.store.owns)
        self.lot = ParkingLot(consumer="app", store=CountingStore(self.store))
        self.numbers, self.written, self.handled = count(), defaultdict(list), defaultdict(dict)
        self.max_healthy_wait_s = 0.0

    def start(self, lanes=1, **settings):
        """Start a record handler with ``lanes`` workers, or a batch handler if ``lanes <= 0``.

        The batch handler has ``-lanes`` workers, and at least one.
        """
        policy = FailurePolicy.park(self.lot)
        if lanes <= 0:
            return self.stage.start_batches(self.handle, on_failure=policy, workers=-lanes or 1)
        plan = workers(lanes, by_key)
        return self.stage.start(lambda x: self.handle([x]), plan, on_failure=policy, **settings)

    async def handle(self, records):
        await asyncio.sleep(0.001)
        if self.broken and any(each.partition_key.startswith("bad") for each in records):
            await self.fault()
        for each in records:
            self.handled[each.partition_key][int(each.data)] = None
            if not each.partition_key.startswith("bad"):
                wait_s = (wall_ms() - each.arrival_ms) / 1000
                self.max_healthy_wait_s = max(self.max_healthy_wait_s, wait_s)

    async def produce(self, seconds, per_s, key_of):
        puts_per_s = min(per_s, 10)
        for _ in range(round(seconds * puts_per_s)):
            numbers = [next(self.numbers) for _ in range(round(per_s / puts_per_s))]
            for number in numbers:
                self.written[key_of(number)].append(number)
            data = packed([(key_of(number), b"%d" % number) for number in numbers])
            self.stage.call("PutRecord", PartitionKey="outer", Data=data)
            await asyncio.sleep(1 / puts_per_s)

    def park(self, keys):
        lot = OpenLot(self.lot, clock=self, until_s=None, draw=lambda: 0.5)
        place = {"stream": "orders", "shard_id": "old", "sequence_number": "1", "arrival_ms": 0}
        for key in keys:
            self.written[key].append(-1)
            lot.park_first(Record(partition_key=key, data=b"-1", **place), "ValueError", 3)

    @property
    def parked(self):
        return self.store.count_keys("app")

    def is_complete(self, prefix=""):
        keys = [key for key in self.written if key.startswith(prefix)]
        return all(list(self.handled[key]) == self.written[key] for key in keys)

    async def recovers(self, within_s):
        self.broken = False
        await until(lambda: not self.parked and self.is_complete(), within_s)


async def until(condition, within_s):
    for _ in range(within_s):
        if condition():
            return
        await asyncio.sleep(1)
    assert condition()


async def bad_data():
    raise ValueError("invalid amount")
