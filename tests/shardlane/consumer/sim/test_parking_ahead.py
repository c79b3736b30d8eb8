"""While a lane waits for a parking write, it also parks the queued records of other parked keys."""

import asyncio

import pytest

from shardlane.consumer import Source
from shardlane.errors import StoreUnavailable
from tests.shardlane.consumer.sim.conflicts import lockstep_threads
from tests.shardlane.consumer.sim.parking_setup import lot_of, park

pytestmark = pytest.mark.parametrize(
    "source", [Source.polling(), Source.fan_out("app")], ids=["polling", "fan-out"]
)


@pytest.fixture(autouse=True)
def threads():
    with lockstep_threads():
        yield


class Worker:
    """A worker whose store blocks as DynamoDB does. A record's first letter is its key."""

    def __init__(self, stage, source):
        self.stage, self.bad, self.throttled, self.written = stage, {"a0", "b0"}, set(), {}
        self.store, lot = lot_of(stage)
        self.store.blocking, self._park_behind = True, self.store.park_behind
        self.store.park_behind = self._throttle
        self.subscription = stage.start(self._write, source=source, on_failure=park(lot))

    def _throttle(self, consumer, hash_, records, owner=None):
        if records[0].data.decode() in self.throttled:
            raise StoreUnavailable("throttled")
        return self._park_behind(consumer, hash_, records, owner)

    async def _write(self, record):
        if record.text() in self.bad:
            raise ValueError("bad record")
        self.written.setdefault(record.partition_key, []).append(int(record.text()[1:]))

    async def send(self, records):
        for data in records.split():
            self.stage.put(data, data[0])
        await asyncio.sleep(15)

    async def redrive(self):
        self.bad.clear()
        await self.subscription.redrive(["a", "b"])


async def test_a_record_is_kept_if_its_early_write_is_throttled(stage, source):
    worker = Worker(stage, source)
    await worker.send("a0 b0")
    worker.throttled = {"b1"}
    await worker.send("a1 b1 c0")
    worker.throttled.clear()
    await worker.send("a2 b2")
    await worker.redrive()
    assert worker.written == {"a": [0, 1, 2], "b": [0, 1, 2], "c": [0]}


async def test_a_record_is_not_parked_ahead_of_one_that_waits_for_the_table(stage, source):
    worker = Worker(stage, source)
    await worker.send("a0 b0")
    worker.throttled = {"b1"}
    await worker.send("b1 b2")
    await worker.send("a1 b3")
    await worker.redrive()
    worker.throttled.clear()
    await worker.send("b4")
    assert worker.written == {"a": [0, 1], "b": [0, 1, 2, 3, 4]}


async def test_a_record_is_handled_if_its_key_was_lifted_before_the_early_write(stage, source):
    worker = Worker(stage, source)
    await worker.send("a0 b0")
    worker.bad = {"a0"}
    await worker.subscription.redrive(["b"])
    await worker.send("a1 b1")
    assert worker.written == {"b": [0, 1]}
