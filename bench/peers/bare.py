"""Reads a stream with only boto3. Run it as ``python -m bench.peers.bare``.

It is the baseline for a consumer's cost: it has no leases, checkpoints or resharding, and only
boto3's retries. Polling reads the shards in turn, and fan-out uses one thread per shard.
"""

from __future__ import annotations

import argparse
import os
import sys
import threading
import time
from collections.abc import Iterable
from typing import Any

import boto3

from bench.peers.asked import REGION, parser
from bench.peers.printed import Printed


class Bare:
    def __init__(self, given: argparse.Namespace) -> None:
        self._client: Any = boto3.client("kinesis", endpoint_url=given.kinesis, region_name=REGION)
        self._stream = given.stream
        self._name = given.application
        self._printed = Printed(given.count, timed=given.timed)
        self._interval_s = given.interval
        self._lock = threading.Lock()

    def poll(self) -> None:
        iterators = {shard: self._get_iterator(shard) for shard in self._list_shards()}
        due_s = dict.fromkeys(iterators, 0.0)
        while True:
            for shard, iterator in iterators.items():
                time.sleep(max(0.0, due_s[shard] - time.monotonic()))
                due_s[shard] = time.monotonic() + self._interval_s
                response = self._client.get_records(ShardIterator=iterator, Limit=10_000)
                iterators[shard] = response["NextShardIterator"]
                self._print(response["Records"])
                if response["MillisBehindLatest"]:
                    due_s[shard] = 0.0

    def subscribe(self) -> None:
        arn = self._register_consumer()
        threads = [
            threading.Thread(target=self._read, args=(arn, shard), daemon=True)
            for shard in self._list_shards()
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def _read(self, arn: str, shard: str) -> None:
        response = self._client.subscribe_to_shard(
            ConsumerARN=arn, ShardId=shard, StartingPosition={"Type": "TRIM_HORIZON"}
        )
        for event in response["EventStream"]:
            self._print(event["SubscribeToShardEvent"]["Records"])

    def _print(self, records: Iterable[dict[str, Any]]) -> None:
        with self._lock:
            for record in records:
                if self._printed.record(record["SequenceNumber"], record["PartitionKey"]):
                    self._printed.flush()
                    # Exit without waiting for the other threads, which are blocked on the network.
                    os._exit(0)

    def _list_shards(self) -> list[str]:
        return [
            shard["ShardId"]
            for shard in self._client.list_shards(StreamName=self._stream)["Shards"]
        ]

    def _get_iterator(self, shard: str) -> str:
        response = self._client.get_shard_iterator(
            StreamName=self._stream, ShardId=shard, ShardIteratorType="TRIM_HORIZON"
        )
        return str(response["ShardIterator"])

    def _register_consumer(self) -> str:
        """Registers a stream consumer, and returns its ARN once it is ACTIVE."""
        summary = self._client.describe_stream_summary(StreamName=self._stream)
        stream_arn = summary["StreamDescriptionSummary"]["StreamARN"]
        registration = self._client.register_stream_consumer(
            StreamARN=stream_arn, ConsumerName=self._name
        )
        arn = str(registration["Consumer"]["ConsumerARN"])
        while True:
            description = self._client.describe_stream_consumer(ConsumerARN=arn)
            if description["ConsumerDescription"]["ConsumerStatus"] == "ACTIVE":
                return arn
            time.sleep(0.1)


def main() -> int:
    args = parser(__doc__).parse_args()
    reader = Bare(args)
    if args.mode == "polling":
        reader.poll()
    else:
        reader.subscribe()
    return 0


if __name__ == "__main__":
    sys.exit(main())
