"""Kinesis rejects a start position that is not a sequence number."""

import asyncio

import pytest

from shardlane.consumer import Position
from shardlane.consumer.errors import KinesisRefused


def reject_iterators(stage, times):
    def meddle(operation, request):
        if operation == "GetShardIterator" and stage.port.calls[operation] <= times:
            raise KinesisRefused("InvalidArgumentException", "invalid position", operation)

    stage.port.meddle = meddle


async def test_a_rejected_start_time_is_retried_without_replaying_earlier_records(stage):
    stage.put("old")
    await asyncio.sleep(60)
    reject_iterators(stage, 2)
    stage.start(start=Position.latest())
    await asyncio.sleep(1)
    stage.put("new")
    await stage.until(1)
    assert stage.data == ["new"]


async def test_a_worker_whose_horizon_is_rejected_leaves_the_shard_to_another(stage):
    stage.put("1")
    reject_iterators(stage, 1_000)
    with pytest.raises(KinesisRefused):
        await asyncio.wait_for(stage.ended(stage.start()), 60)
    reject_iterators(stage, 0)
    stage.start()
    await stage.until(1)
    assert stage.data == ["1"]
