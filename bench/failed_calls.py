"""Measures the worker's peak memory when handler calls fail.

By default, every call holds a buffer of 1 MiB, and some fail once. With --outage, 1 KiB records
with unique keys keep arriving while an HTTP sink refuses connections. Each run is a separate
process that also contains the stream.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import logging
import os
import socket
import subprocess
import sys
import tempfile
import time
import zipfile
from collections.abc import Sequence
from statistics import median

import httpx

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
CLIENTS = ("httpx.Client", "httpx.post")
OUTAGE_RECORDS_PER_S = 20
TASK_MIB = 1024
"""The memory of the default Fargate task. An outage run ends when it exceeds this value."""


def wall_ms() -> float:
    return time.time() * 1000


def new_subscription() -> tuple[Subscription, Kinesis]:
    model = Kinesis(limits=Limits(write_bytes_per_s=None, write_records_per_s=None))
    model.call("CreateStream", {"StreamName": "orders", "ShardCount": 1}, wall_ms())
    port = InProcessPort(InProcessKinesis(model, wall_ms), wall_ms)
    return Subscription("orders", kinesis=port, start=Position.horizon()), model


def put(model: Kinesis, key: int, data: bytes) -> None:
    record = {"PartitionKey": str(key), "Data": data}
    model.call("PutRecord", {"StreamName": "orders", **record}, wall_ms())


async def peak_mib(kind: str, *, fails: bool) -> float:
    subscription, model = new_subscription()
    for number in range(RECORDS):
        put(model, number % 997, str(number).encode())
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


async def outage_peak_mib(kind: str, seconds: int, *, fails: bool) -> float:
    subscription, model = new_subscription()
    with socket.socket() as sink, httpx.Client(trust_env=False) as client:
        sink.bind(("127.0.0.1", 0))  # The socket does not listen, so it refuses connections.
        url = f"http://127.0.0.1:{sink.getsockname()[1]}"

        def handle(record: Record) -> None:
            try:
                if kind == "httpx.post":
                    httpx.post(url, content=record.data, trust_env=False)
                else:
                    client.post(url, content=record.data)
            except httpx.ConnectError:
                if fails:
                    raise

        task, peak = asyncio.create_task(subscription.run(handle, workers(8, by_key))), 0.0
        start_s = time.monotonic()
        for number in range(seconds * OUTAGE_RECORDS_PER_S):
            await asyncio.sleep(start_s + number / OUTAGE_RECORDS_PER_S - time.monotonic())
            put(model, number, os.urandom(1024))
            if (peak := max(peak, resident_mib(os.getpid()))) > TASK_MIB:
                break
        subscription.stop()
        await task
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
    parser.add_argument(
        "--one", choices=KINDS + CLIENTS, help="Print the peak of one run of this handler"
    )
    parser.add_argument("--healthy", action="store_true", help="With --one, let no call fail")
    parser.add_argument("--outage", action="store_true", help="Let every call fail")
    parser.add_argument("--seconds", type=int, default=300, help="The duration of the outage")
    args = parser.parse_args()
    if args.one:
        logging.disable(logging.CRITICAL)
        if args.one in CLIENTS:
            print(asyncio.run(outage_peak_mib(args.one, args.seconds, fails=not args.healthy)))
        else:
            print(asyncio.run(peak_mib(args.one, fails=not args.healthy)))
        return
    titles = ["Handler", "No failures, MiB", f"1 record in {FAILING_EVERY} fails, MiB"]
    if args.outage:
        titles = ["Client", "Errors ignored, MiB", "Records retried, MiB"]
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
        for kind in CLIENTS if args.outage else KINDS:
            one = "--one", kind, "--seconds", str(args.seconds)
            row = [kind, measured(args.runs, *one, "--healthy")]
            row.append(measured(args.runs, *one))
            if args.baseline:
                row.append(measured(args.runs, *one, library=folder))
            print("|", " | ".join(row), "|", flush=True)


if __name__ == "__main__":
    main()
