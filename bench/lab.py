"""Compares two parts of the lab that must stay fast with a peer in the same run.

    python -m bench.lab

The planner's model simulates ten minutes of a shard with three pollers, and its peer is the local
Kinesis, which answers the same requests without HTTP. A warm invocation of a local function is
compared with a bare round trip over a loopback socket. The exit status is 1 if a median ratio
exceeds its limit.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median

from bench.ratios import HEADER, Result
from shardlane_lab.aws.functions import LocalFunction
from shardlane_lab.aws.sandbox import FunctionConfig
from shardlane_lab.kinesis.errors import ServiceError
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.predict.model import H1, Reader, ShardLoad, simulate_shard

LOAD = ShardLoad(rate_per_s=5, seconds=600)
INTERVAL_MS = 200
POLLERS = [
    Reader(label=f"poller-{number}", kind="boto3-get-records", interval_ms=INTERVAL_MS)
    for number in range(3)
]
MAX_MODEL_RATIO = 0.1
MAX_INVOCATION_RATIO = 100
"""The limit for a warm invocation's duration, as a multiple of a loopback round trip.

An invocation exceeds this limit if its response is sent in two writes, because the second write
waits 40 ms for a delayed TCP acknowledgment.
"""


def poll_local_kinesis() -> None:
    kinesis, stream, now_ms = Kinesis(), {"StreamName": "orders"}, 1_780_000_000_000
    kinesis.call("CreateStream", stream | {"ShardCount": 1}, now_ms - 60_000)
    start = stream | {"ShardId": "shardId-000000000000", "ShardIteratorType": "TRIM_HORIZON"}
    requests = [kinesis.call("GetShardIterator", start, now_ms) for _ in POLLERS]
    for step in range(int(LOAD.seconds * 1000 / INTERVAL_MS)):
        now_ms += INTERVAL_MS
        kinesis.call("PutRecord", stream | {"Data": b"{}", "PartitionKey": "k"}, now_ms)
        for number in range(len(POLLERS)):
            # Rotate the order at each step, so that the same poller does not always read first.
            request = requests[(step + number) % len(POLLERS)]
            # Ignore throttling, which occurs because three pollers exceed the shard's read limit.
            with suppress(ServiceError):
                response = kinesis.call("GetRecords", request, now_ms)
                request["ShardIterator"] = response["NextShardIterator"]


def cpu_s(work: Callable[[], object]) -> float:
    began_s = time.process_time()
    work()
    return time.process_time() - began_s


def planner(rounds: int) -> Result:
    pairs = [
        (cpu_s(partial(simulate_shard, LOAD, POLLERS, H1, seed)), cpu_s(poll_local_kinesis))
        for seed in range(rounds)
    ]
    ours_s, peer_s = zip(*pairs, strict=True)
    return Result("planner's model / local Kinesis", ours_s, peer_s, MAX_MODEL_RATIO)


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while line := await reader.readline():
        writer.write(line)
    writer.close()


async def warm_invocation(rounds: int, folder: Path) -> Result:
    (folder / "app.py").write_text("def handler(event, context):\n    pass\n", encoding="utf-8")
    function = LocalFunction(FunctionConfig(name="f", handler="app.handler", code_folder=folder))
    server = await asyncio.start_server(echo, "127.0.0.1", 0)
    reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())

    async def round_trip_s() -> float:
        began_s = time.perf_counter()
        writer.write(b"{}\n")
        await reader.readline()
        return time.perf_counter() - began_s

    ours_s, peer_s = [], []
    try:
        for _ in range(rounds):
            ours_s.append(
                median([(await function.invoke({})).duration_ms for _ in range(31)]) / 1e3
            )
            peer_s.append(median([await round_trip_s() for _ in range(31)]))
    finally:
        writer.close()
        server.close()
        await function.stop()
    return Result("warm invocation / loopback round trip", ours_s, peer_s, MAX_INVOCATION_RATIO)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.lab", description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    rounds = parser.parse_args().rounds
    if rounds < 2:
        parser.error(f"--rounds must be at least 2, got {rounds}")
    with tempfile.TemporaryDirectory() as folder:
        results = [planner(rounds), asyncio.run(warm_invocation(rounds, Path(folder)))]
    print(HEADER, *results, sep="\n")
    return 0 if all(result.met for result in results) else 1


if __name__ == "__main__":
    sys.exit(main())
