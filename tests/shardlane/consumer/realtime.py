"""A stream without quotas, in this process and in real time, for tests with real threads."""

import asyncio
import time
from contextlib import asynccontextmanager

from shardlane.consumer import Position, Subscription
from shardlane_lab.experiment.readers import InProcessPort
from shardlane_lab.kinesis.client import InProcessKinesis
from shardlane_lab.kinesis.limits import Limits
from shardlane_lab.kinesis.model import Kinesis

TIMEOUT_S = 120


def wall_ms():
    return time.time() * 1000


class Stream:
    def __init__(self, shards=1):
        self.shards = shards
        self.model = Kinesis(limits=Limits(write_bytes_per_s=None, write_records_per_s=None))
        self.call("CreateStream", ShardCount=shards)

    def call(self, operation, **request):
        return self.model.call(operation, {"StreamName": "orders", **request}, wall_ms())

    def put(self, data, key="k", shard=0):
        hash_key = 2**128 * (2 * shard + 1) // (2 * self.shards)
        return self.call("PutRecord", Data=data, PartitionKey=key, ExplicitHashKey=str(hash_key))

    def subscription(self, **settings):
        port = InProcessPort(InProcessKinesis(self.model, wall_ms), wall_ms)
        return Subscription("orders", kinesis=port, start=Position.horizon(), **settings)


@asynccontextmanager
async def running(subscription, run):
    """Yield a function that waits for a condition, and fails if the run ends first."""
    task = asyncio.create_task(run)

    async def until(condition):
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                await asyncio.sleep(0.005)
                assert not task.done(), task.result()
                if condition():
                    return

    try:
        yield until
    finally:
        subscription.stop()
        result = await task
    assert result.is_clean
