"""Subscriptions to two streams start together on one new lease table."""

import asyncio
import time
from collections import defaultdict
from contextlib import AsyncExitStack

import pytest

from shardlane.consumer import DynamoDBLeaseStore, Position
from shardlane.consumer.errors import LeaseTableError
from tests.shardlane.consumer.processes.embedded_worker import HANG_S, running

pytestmark = pytest.mark.long("runs real workers with the default lease timings")

SHARDS, KEYS, ROUNDS = 8, 40, 5


@pytest.fixture
def streams(services, name, monkeypatch):
    for variable, value in services.variables.items():
        monkeypatch.setenv(variable, value)
    names = [f"{name}-orders", f"{name}-refunds"]
    for each in names:
        services.create_stream(each, SHARDS)
    return names


async def first_error(streams, table):
    """Lets both runs find the table empty, and returns the error of the first one that ends."""
    opened = asyncio.Barrier(2)

    class Store(DynamoDBLeaseStore):
        async def open(self, *arguments):
            leases = await super().open(*arguments)
            await opened.wait()
            return leases

    async with (
        running(streams[0], leases=Store(table), start=Position.latest()) as one,
        running(streams[1], leases=Store(table), start=Position.latest()) as other,
    ):
        tasks = [one.task, other.task]
        ended, _ = await asyncio.wait(tasks, timeout=HANG_S, return_when=asyncio.FIRST_COMPLETED)
        assert ended, "both runs keep using the table"
        return ended.pop().exception()


async def read_all(stores, start):
    """Returns the numbers that the handlers received for each stream and key."""
    numbers = defaultdict(list)
    async with AsyncExitStack() as stack:
        workers = {
            stream: await stack.enter_async_context(running(stream, leases=store, start=start))
            for stream, store in stores.items()
        }
        for worker in workers.values():
            await worker.until(lambda worker=worker: len(worker.handled) >= KEYS * ROUNDS)
    for stream, worker in workers.items():
        for key, number in map(str.split, worker.handled):
            numbers[stream, int(key)].append(int(number))
    return numbers


@pytest.mark.parametrize("start", ["horizon", "timestamp"])
@pytest.mark.parametrize("multi_stream", [False, True], ids=["separate tables", "multi-stream"])
def test_run_ends_and_its_advice_reads_both_streams(services, streams, name, multi_stream, start):
    before = Position.timestamp(int(time.time() * 1000) - 1_000)
    error = asyncio.run(first_error(streams, name))
    assert isinstance(error, LeaseTableError)
    for advice in ("neither can keep it", "start=Position.horizon()", "a time before", "repeat"):
        assert advice in str(error)

    stores = {}
    for each in streams:
        services.put(each, *((f"{k} {n}", str(k)) for n in range(ROUNDS) for k in range(KEYS)))
        table = f"{name}-new" if multi_stream else each
        stores[each] = DynamoDBLeaseStore(table, multi_stream=multi_stream)
    numbers = asyncio.run(read_all(stores, Position.horizon() if start == "horizon" else before))
    assert numbers == {(x, key): list(range(ROUNDS)) for x in streams for key in range(KEYS)}


def test_running_worker_leaves_another_streams_lease_unchanged(services, streams, name):
    """Resharded streams can have different shard IDs, so that no create is refused."""
    key = {"leaseKey": {"S": "shardId-000000000099"}}
    item = key | {
        "checkpoint": {"S": "TRIM_HORIZON"},
        "leaseCounter": {"N": "0"},
        "slStreamName": {"S": streams[1]},
        "slStreamCreated": {"N": "1"},
    }

    def stored():
        return services.dynamodb.get_item(TableName=name, Key=key).get("Item")

    async def run():
        async with running(streams[0], leases=DynamoDBLeaseStore(name)) as worker:
            await worker.until(lambda: worker.handled)
            services.dynamodb.put_item(TableName=name, Item=item)
            await worker.until(lambda: stored() != item)

    services.put(streams[0], ("order", "bob"))
    with pytest.raises(LeaseTableError, match=f"the stream {streams[1]}"):
        asyncio.run(run())
    assert stored() == item
