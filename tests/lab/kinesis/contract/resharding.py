"""Splits a shard of the stream that the contract tests use."""

from __future__ import annotations

from tests.lab.kinesis.contract.service import SHARD_0, STREAM, Service

MIDDLE = str(2**127)
SHARD_2, SHARD_3 = "shardId-000000000002", "shardId-000000000003"


def split(service: Service, shard: str = SHARD_0, at: str = MIDDLE) -> None:
    service.call("SplitShard", StreamName=STREAM, ShardToSplit=shard, NewStartingHashKey=at)
