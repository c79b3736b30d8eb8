"""Random histories that combine ``key=``, aggregates, parking, handovers and resharding.

The parked-key cache is small enough to overflow. ``ORDER_KEY_SEEDS`` sets the number of histories.
"""

import asyncio
import os
from collections import Counter
from random import Random

import pytest

from shardlane import FailurePolicy, ParkingLot
from shardlane.consumer import by_key, workers
from shardlane.consumer.parking import client as lot_client
from shardlane.consumer.parking import parked_keys
from shardlane.parking.stores import MemoryParkingStore
from tests.support.ledger import Ledger
from tests.support.packed import packed

pytestmark = pytest.mark.long("it runs many seeded histories")


def entity_of(record):
    return record.text().partition("/")[0]


class Application:
    def __init__(self, stage, random):
        self.stage, self.random = stage, random
        self.store = MemoryParkingStore(owns=stage.store.owns)
        self.ledger, self.written, self.failures = Ledger(), Counter(), Counter()

    def start(self):
        policy = FailurePolicy.park(ParkingLot(consumer="app", store=self.store), attempts=2)
        settings = {"on_failure": policy, "key": entity_of}
        if size := self.random.choice([0, 3, 100]):
            return self.stage.start_batches(
                self.handle, size=size, workers=self.random.choice([1, 4]), **settings
            )
        return self.stage.start(lambda x: self.handle([x]), workers(4, by_key), **settings)

    async def handle(self, records):
        await asyncio.sleep(self.random.choice([0, 0.01, 0.2]))
        for record in records:
            if self.failures[record.data]:
                self.failures[record.data] -= len(records) == 1
                raise ValueError
            self.ledger.commit(record.data)

    def put_aggregate(self):
        tenant, records = self.random.choice("abcd"), []
        for _ in range(self.random.randint(1, 15)):
            entity = f"{tenant}{int(self.random.expovariate(0.4))}"
            self.written[entity] += 1
            data = f"{entity}/{self.written[entity]}".encode()
            self.ledger.write(data, entity)
            self.failures[data] = self.random.choices([0, 1, 2], [92, 5, 3])[0]
            records.append((tenant, data))
        self.stage.call("PutRecord", PartitionKey=tenant, Data=packed(records))


@pytest.mark.parametrize("seed", range(int(os.environ.get("ORDER_KEY_SEEDS", "4"))))
async def test_every_record_is_handled_in_the_order_of_its_key(stage, monkeypatch, seed):
    random = Random(seed)

    async def call_slowly(client, function, *args, **kwargs):
        await asyncio.sleep(random.expovariate(50))
        result = function(*args, **kwargs)
        await asyncio.sleep(random.expovariate(50))
        return result

    monkeypatch.setattr(lot_client.LotClient, "call", call_slowly)
    monkeypatch.setattr(lot_client, "PAGE_KEYS", 3)
    monkeypatch.setattr(lot_client, "MAX_LISTED_KEYS", 6)
    monkeypatch.setattr(parked_keys, "MAX_CACHED_KEYS", 8)
    app, redrives = Application(stage, random), []
    running = [app.start(), app.start()]
    for step in range(120):
        app.put_aggregate()
        await asyncio.sleep(random.expovariate(2))
        if step == 30:
            stage.split()
        elif step == 90:
            stage.merge("shardId-000000000001", "shardId-000000000002")
        elif random.random() < 0.1:
            redrives.append(asyncio.create_task(random.choice(running).redrive()))
        elif random.random() < 0.05:
            await random.choice([stage.stop, stage.stop, stage.kill])(running.pop(0))
            running.append(app.start())
    await asyncio.gather(*redrives, return_exceptions=True)  # Their process may have ended.
    for _ in range(3_600):
        if not app.ledger.missing() and not app.store.count_keys("app"):
            break
        await asyncio.sleep(1)
    app.ledger.assert_complete_and_ordered()
    assert not app.store.count_keys("app")
