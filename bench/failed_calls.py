"""Measures the worker's peak memory when some handler calls fail once and then succeed.

Every call holds a buffer of 1 MiB. Each run is a separate process that also contains the stream.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import logging
import os
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Sequence
from statistics import median

from bench.peers.candidates import ROOT
from bench.peers.usage import resident_mib
from shardlane import Record
from shardlane.consumer import Position, Subscription, by_key, workers
from shardlane_lab.experiment.readers import InProcessPort
from shardlane_lab.kinesis.client import InProcessKinesis
from shardlane_lab.kinesis.limits import Limits
from shardlane_lab.kinesis.model import Kinesis

RECORDS = 20_000
FAILING_EVERY = 50
KINDS = ("synchronous", "async", "batches")


def wall_ms() -> float:
    return time.time() * 1000


def new_subscription() -> Subscription:
    model = Kinesis(limits=Limits(write_bytes_per_s=None, write_records_per_s=None))
    model.call("CreateStream", {"StreamName": "orders", "ShardCount": 1}, wall_ms())
    for number in range(RECORDS):
        record = {"PartitionKey": str(number % 997), "Data": str(number).encode()}
        model.call("PutRecord", {"StreamName": "orders", **record}, wall_ms())
    port = InProcessPort(InProcessKinesis(model, wall_ms), wall_ms)
    return Subscription("orders", kinesis=port, start=Position.horizon())


async def peak_mib(kind: str, *, fails: bool) -> float:
    subscription = new_subscription()
    failing_numbers = set(range(0, RECORDS, FAILING_EVERY) if fails else ())

    def handle_batch(records: Sequence[Record]) -> None:
        buffer = b"x" * 2**20
        time.sleep(0.0001)
        if failed_numbers := failing_numbers.intersection(int(record.data) for record in records):
            failing_numbers.difference_update(failed_numbers)
            raise ValueError(f"cannot write {len(buffer)} bytes")

    async def handle_async(record: Record) -> None:
        handle_batch([record])

    if kind == "batches":
        run = subscription.run_batches(handle_batch, size=10, workers=8)
    else:
        handler = handle_async if kind == "async" else lambda record: handle_batch([record])
        run = subscription.run(handler, workers(8, by_key))
    task, peak = asyncio.create_task(run), 0.0
    while not (await asyncio.wait([task], timeout=0.01))[0]:
        peak = max(peak, resident_mib(os.getpid()))
        if subscription.stats().counters.handled >= RECORDS:
            subscription.stop()
    task.result()
    return peak


def measured(runs: int, *arguments: str, library: str = "") -> str:
    command = [sys.executable, "-m", "bench.failed_calls", *arguments]
    environment = os.environ | ({"PYTHONPATH": library} if library else {})
    peaks = [float(subprocess.check_output(command, env=environment)) for _ in range(runs)]
    return f"{median(peaks):.0f} ({min(peaks):.0f}–{max(peaks):.0f})"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.failed_calls", description=__doc__)
    parser.add_argument("--runs", type=int, default=3, help="Runs for each figure")
    parser.add_argument("--baseline", help="Also measure the library of this commit")
    parser.add_argument("--one", choices=KINDS, help="Print the peak of one run of this handler")
    parser.add_argument("--healthy", action="store_true", help="With --one, let no call fail")
    args = parser.parse_args()
    if args.one:
        logging.disable(logging.CRITICAL)
        print(asyncio.run(peak_mib(args.one, fails=not args.healthy)))
        return
    titles = ["Handler", "No failures, MiB", f"1 record in {FAILING_EVERY} fails, MiB"]
    with tempfile.TemporaryDirectory() as folder:
        if args.baseline:
            titles.append(f"The same at {args.baseline}")
            command = [
                "git",
                "archive",
                "--format=zip",
                f"{args.baseline}:layers/shardlane/python",
            ]
            archive = subprocess.check_output(command, cwd=ROOT)
            zipfile.ZipFile(io.BytesIO(archive)).extractall(folder)
        print("|", " | ".join(titles), "|\n|---|" + "---:|" * (len(titles) - 1))
        for kind in KINDS:
            row = [kind, measured(args.runs, "--one", kind, "--healthy")]
            row.append(measured(args.runs, "--one", kind))
            if args.baseline:
                row.append(measured(args.runs, "--one", kind, library=folder))
            print("|", " | ".join(row), "|", flush=True)


if __name__ == "__main__":
    main()
