"""Reads a stream with ``shardlane.consumer``. Run it as ``python -m bench.peers.ours``.

It exits after ``count`` distinct records, or when its standard input closes.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import threading
import time
from collections.abc import Coroutine, Sequence
from dataclasses import replace
from typing import Any

from bench.peers.asked import ENOUGH_BYTES_PER_S, REGION, parser
from bench.peers.printed import Printed
from shardlane import Record
from shardlane.consumer import (
    Boto3Kinesis,
    DynamoDBLeaseStore,
    LeaseTimings,
    MemoryLeaseStore,
    Position,
    RunResult,
    Source,
    Subscription,
    Tuning,
    by_key,
    workers,
)


def subscription(given: argparse.Namespace) -> Subscription:
    # Copy the pacing from a Source instead of importing its class. This script also runs against
    # older commits (--baseline), which define the class in another module.
    pacing = Source.polling(given.interval).pacing
    polling = Source(pacing=replace(pacing, bytes_per_s=ENOUGH_BYTES_PER_S))
    lease_store = DynamoDBLeaseStore(
        given.application, endpoint_url=given.dynamodb, region_name=REGION
    )
    return Subscription(
        given.stream,
        source=polling if given.mode == "polling" else Source.fan_out(given.application),
        leases=lease_store if given.leases == "dynamodb" else MemoryLeaseStore(),
        start=Position.horizon(),
        kinesis=Boto3Kinesis(endpoint_url=given.kinesis, region_name=REGION),
        tuning=Tuning(timings=LeaseTimings(listing_s=5.0)),
    )


class Handlers:
    """An async, a threaded and a batch handler, which all print their records."""

    def __init__(self, given: argparse.Namespace, subscription: Subscription) -> None:
        self._printed = Printed(given.count, timed=given.timed)
        self._subscription = subscription
        self._work_s = given.work_ms / 1000
        self._batch_size = given.batch_size

    def _print(self, record: Record) -> None:
        if self._printed.record(record.sequence_number, record.partition_key):
            self._subscription.stop()

    async def on_loop(self, record: Record) -> None:
        if self._work_s:
            await asyncio.sleep(self._work_s)
        self._print(record)

    def in_thread(self, record: Record) -> None:
        if self._work_s:
            time.sleep(self._work_s)
        self._print(record)

    def of_batch(self, records: Sequence[Record]) -> None:
        if self._work_s:
            time.sleep(self._work_s)
        for record in records:
            self._print(record)

    def run(self, kind: str, lanes: int) -> Coroutine[Any, Any, RunResult]:
        if kind == "batch":
            # Pass `workers` only when needed, because a baseline commit may not accept it.
            options: dict[str, Any] = {"workers": lanes} if lanes > 1 else {}
            return self._subscription.run_batches(self.of_batch, size=self._batch_size, **options)
        handler = self.on_loop if kind == "async" else self.in_thread
        if lanes == 1:
            return self._subscription.run(handler)
        return self._subscription.run(handler, workers(lanes, by_key))

    def flush(self) -> None:
        self._printed.flush()


def stop_with_input(subscription: Subscription) -> None:
    # Read the file descriptor directly, because a read of sys.stdin would hold that object's lock
    # while the interpreter shuts down.
    while os.read(0, 1 << 16):
        pass
    subscription.stop()


async def main() -> int:
    reader_parser = parser(__doc__)
    reader_parser.add_argument("--leases", choices=("memory", "dynamodb"), default="memory")
    reader_parser.add_argument("--handler", choices=("async", "thread", "batch"), default="async")
    reader_parser.add_argument("--lanes", type=int, default=1)
    reader_parser.add_argument("--batch-size", type=int, default=1_000)
    reader_parser.add_argument("--work-ms", type=float, default=0.0)
    args = reader_parser.parse_args()
    worker = subscription(args)
    handlers = Handlers(args, worker)
    threading.Thread(target=stop_with_input, args=(worker,), daemon=True).start()
    result = await handlers.run(args.handler, args.lanes)
    handlers.flush()
    return 0 if result.is_clean else 1


if __name__ == "__main__":
    # Like the kcl-rs reader, skip the interpreter's shutdown, which is not part of the measurement.
    os._exit(asyncio.run(main()))
