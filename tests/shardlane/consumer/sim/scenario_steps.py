"""Steps that several worker scenarios share: writing records, hanging and stopping."""

from __future__ import annotations

import asyncio
from typing import Any

from shardlane.consumer.stats import RunResult
from tests.shardlane.consumer.sim.stage import Stage
from tests.support.packed import packed

HIGH = 2**128 - 1


def put(stage, count, hash_key=None):
    """Write ``count`` records with distinct keys, and return their sequence numbers."""
    return [stage.put(str(number), f"key-{number}", hash_key) for number in range(count)]


def put_all(stage, pairs, shards):
    """Write (key, data) pairs in aggregates, with each key in one shard."""
    of_shard, shard_of = [[] for _ in range(shards)], {}
    for key, data in pairs:
        of_shard[shard_of.setdefault(key, len(shard_of) % shards)].append((str(key), data))
    for shard, records in enumerate(of_shard):
        hash_key = str(2**128 * shard // shards + 1)
        for at in range(0, len(records), 500):
            data = packed(records[at : at + 500])
            stage.call("PutRecord", PartitionKey="all", ExplicitHashKey=hash_key, Data=data)


async def hang(record):
    await asyncio.Event().wait()


async def timed_stop(stage: Stage, subscription: Any) -> tuple[float, RunResult]:
    """Stop a subscription. Return how many virtual seconds that took, and the run's result."""
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    ending = await stage.stop(subscription)
    return loop.time() - began_s, ending
