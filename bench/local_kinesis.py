"""Compares the speed of the local Kinesis with moto and ferrokinesis, a server in Rust.

    python -m bench.local_kinesis        # a minute; needs moto[server] and cargo

Each server runs in its own process. The client is a plain socket that sends the same bytes to each
server and parses nothing, so its own cost is negligible. The servers take turns, so that other load
on the machine affects them equally. The local Kinesis runs without limits, as the others do by
default.
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import orjson
import psutil

from bench.plain_client import Client, framed
from shardlane_lab.kinesis.limits import Limits
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.kinesis.server import serve
from shardlane_lab.metric import percentile

STREAM = "bench"
SHARD = "shardId-000000000000"
RECORDS_PER_PUT = 500
RECORDS_PER_GET = 10_000
RECORD_BYTES = 256
FERROKINESIS = "0.7.0"
ROUNDS = 5
STARTS_WITHIN_S = 60.0


# --- servers ----------------------------------------------------------------------------------


@dataclass(frozen=True)
class Candidate:
    name: str
    command: list[str]
    port: int


def candidates(ours_only: bool) -> Iterator[Candidate]:
    port = free_port()
    yield Candidate(
        "local Kinesis", [sys.executable, "-m", __spec__.name, "--serve", str(port)], port
    )
    if ours_only:
        return
    port = free_port()
    moto = Path(sys.executable).parent / "moto_server"
    yield Candidate("moto_server", [str(moto), "-p", str(port)], port)
    if shutil.which("cargo") is None:
        print("ferrokinesis is left out: cargo is not on the path")
    else:
        yield ferrokinesis()


def ferrokinesis() -> Candidate:
    """Returns the ferrokinesis server. The first call builds it in ``out/``, which takes
    minutes."""
    install_root = Path("out/bench").resolve()
    binary = install_root / "bin" / "ferrokinesis"
    if not binary.exists():
        install = ["cargo", "install", "ferrokinesis", "--version", FERROKINESIS, "--locked"]
        subprocess.run([*install, "--root", str(install_root)], check=True, capture_output=True)
    port = free_port()
    return Candidate("ferrokinesis", [str(binary), "--port", str(port), "--log-level", "off"], port)


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


@dataclass
class Running:
    process: int
    """The process ID."""
    client: Client


@contextmanager
def running(candidate: Candidate) -> Iterator[Running]:
    process = subprocess.Popen(
        candidate.command,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        client = _connect(candidate, process)
        try:
            yield Running(process.pid, client)
        finally:
            client.close()
    finally:
        if process.poll() is None:
            process.terminate()
        process.wait()


def _connect(candidate: Candidate, process: subprocess.Popen[bytes]) -> Client:
    deadline_s = time.monotonic() + STARTS_WITHIN_S
    while time.monotonic() < deadline_s and process.poll() is None:
        try:
            client = Client(candidate.port)
            client.call("ListStreams", {})
            return client
        except (OSError, RuntimeError):
            time.sleep(0.1)
    raise RuntimeError(f"{candidate.name} did not start: {' '.join(candidate.command)}")


# --- what is measured -------------------------------------------------------------------------


@dataclass
class Measured:
    """The duration in seconds of each call to one server."""

    name: str
    client: Client
    requests: dict[str, bytes]
    seconds: dict[str, list[float]]

    def per_s(self, operation: str, records: int) -> float:
        """Returns the records per second, calculated from the median call duration.

        The median is the figure least affected by other load on the machine.
        """
        return records / percentile(sorted(self.seconds[operation]), 50)


def prepared(name: str, client: Client) -> Measured:
    client.call("CreateStream", {"StreamName": STREAM, "ShardCount": 1})
    _wait_until_active(client)
    put = framed("PutRecords", orjson.dumps(_build_batch()))
    for _ in range(RECORDS_PER_GET // RECORDS_PER_PUT):
        client.exchange(put)  # This warms up the server and writes the records that are read below.
    small_record = {"StreamName": STREAM, "Data": "aGk=", "PartitionKey": "k"}
    requests = {
        "GetRecords": _build_get_request(client),
        "PutRecords": put,
        "PutRecord": framed("PutRecord", orjson.dumps(small_record)),
    }
    return Measured(name, client, requests, {operation: [] for operation in requests})


def _wait_until_active(client: Client) -> None:
    for _ in range(100):
        response = client.call("DescribeStreamSummary", {"StreamName": STREAM})
        if response["StreamDescriptionSummary"]["StreamStatus"] == "ACTIVE":
            return
        time.sleep(0.1)
    raise RuntimeError("the stream did not become ACTIVE")


def _build_batch() -> dict[str, Any]:
    data = base64.b64encode(os.urandom(RECORD_BYTES)).decode()
    entries = [{"Data": data, "PartitionKey": f"key-{index}"} for index in range(RECORDS_PER_PUT)]
    return {"StreamName": STREAM, "Records": entries}


def _build_get_request(client: Client) -> bytes:
    request = {"StreamName": STREAM, "ShardId": SHARD, "ShardIteratorType": "TRIM_HORIZON"}
    iterator = client.call("GetShardIterator", request)["ShardIterator"]
    body = {"ShardIterator": iterator, "Limit": RECORDS_PER_GET}
    count = len(client.call("GetRecords", body)["Records"])
    if count != RECORDS_PER_GET:
        raise RuntimeError(f"GetRecords answered {count} records instead of {RECORDS_PER_GET}")
    return framed("GetRecords", orjson.dumps(body))


def timed(client: Client, request: bytes, times: int, at_most_s: float) -> list[float]:
    """Times up to ``times`` sequential requests, and stops after ``at_most_s`` seconds."""
    seconds: list[float] = []
    while len(seconds) < times and sum(seconds) < at_most_s:
        started_s = time.perf_counter()
        client.exchange(request)
        seconds.append(time.perf_counter() - started_s)
    return seconds


# --- push -------------------------------------------------------------------------------------

CONSUMERS = 20
SHARDS = 10


@dataclass
class Pushed:
    ages_ms: list[float]
    """The time of each delivery, from before the put until the subscriber received it."""
    server_share: float
    """The fraction of one core that the server used while records were being put."""


def pushed(server: int, port: int, records_per_s: float, seconds: float) -> Pushed:
    """Measures the push delay. ``server`` is the ID of the process whose CPU time is measured."""
    count = int(records_per_s * seconds)
    command = [sys.executable, "-m", "bench.push_subscriber", str(port), str(count * CONSUMERS)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as subscriber:
        assert subscriber.stdin is not None
        assert subscriber.stdout is not None
        for request in _prepare_subscriptions(port):
            subscriber.stdin.write(json.dumps(["SubscribeToShard", request]) + "\n")
        subscriber.stdin.close()
        if subscriber.stdout.readline() != "ready\n":
            raise RuntimeError("the subscriber did not start")
        started_s, used_s = time.perf_counter(), cpu_s(server)
        produce(port, records_per_s, count)
        share = (cpu_s(server) - used_s) / (time.perf_counter() - started_s)
        return Pushed(sorted(json.loads(subscriber.stdout.readline())), share)


def cpu_s(pid: int) -> float:
    """Return the CPU time that a process has used."""
    times = psutil.Process(pid).cpu_times()
    return times.user + times.system


def _prepare_subscriptions(port: int) -> list[dict[str, Any]]:
    """Creates a stream and its consumers, and returns the requests that subscribe them to every
    shard."""
    client = Client(port)
    client.call("CreateStream", {"StreamName": "push", "ShardCount": SHARDS})
    arn = "arn:aws:kinesis:us-east-1:000000000000:stream/push"
    requests = []
    for number in range(CONSUMERS):
        response = client.call(
            "RegisterStreamConsumer", {"StreamARN": arn, "ConsumerName": f"c{number}"}
        )
        requests += [
            {
                "ConsumerARN": response["Consumer"]["ConsumerARN"],
                "ShardId": f"shardId-{shard:012d}",
                "StartingPosition": {"Type": "LATEST"},
            }
            for shard in range(SHARDS)
        ]
    client.close()
    return requests


def produce(port: int, records_per_s: float, count: int) -> None:
    """Puts one record at a time at a constant rate, rotating through the shards."""
    client = Client(port)
    started_s = time.perf_counter()
    for number in range(count):
        wait_s = started_s + number / records_per_s - time.perf_counter()
        if wait_s > 0:
            time.sleep(wait_s)
        key = (2**128 // SHARDS) * (number % SHARDS) + 1000
        record = {
            "StreamName": "push",
            "Data": base64.b64encode(repr(time.time()).encode()).decode(),
            "PartitionKey": "k",
            "ExplicitHashKey": str(key),
        }
        client.exchange(framed("PutRecord", orjson.dumps(record)))
    client.close()


# --- the report -------------------------------------------------------------------------------


def line(*cells: str) -> None:
    print("| " + " | ".join(cells) + " |", flush=True)


def compare(ours_only: bool, at_most_s: float) -> None:
    with ExitStack() as stack:
        servers = []
        for candidate in candidates(ours_only):
            try:
                client = stack.enter_context(running(candidate)).client
                servers.append(prepared(candidate.name, client))
            except (RuntimeError, OSError) as error:
                print(f"{candidate.name} is left out: {error}")
        for operation in ("GetRecords", "PutRecords", "PutRecord"):
            for _ in range(ROUNDS):
                for server in servers:
                    request = server.requests[operation]
                    server.seconds[operation] += timed(
                        server.client, request, 60, at_most_s / ROUNDS
                    )
    report(servers)


def report(servers: list[Measured]) -> None:
    line("server", "PutRecords rec/s", "GetRecords rec/s", "PutRecord p50 ms", "p99 ms", "ratio")
    line(*["---"] * 6)
    put_rates, get_rates = (
        [server.per_s(operation, records) for server in servers]
        for operation, records in (("PutRecords", RECORDS_PER_PUT), ("GetRecords", RECORDS_PER_GET))
    )
    for number, server in enumerate(servers):
        small_ms = sorted(1000 * seconds for seconds in server.seconds["PutRecord"])
        line(
            server.name,
            f"{put_rates[number]:,.0f}",
            f"{get_rates[number]:,.0f}",
            f"{percentile(small_ms, 50):.2f}",
            f"{percentile(small_ms, 99):.2f}",
            f"{put_rates[0] / put_rates[number]:.1f} × / {get_rates[0] / get_rates[number]:.1f} ×",
        )


def push(records_per_s: float, seconds: float) -> None:
    (candidate,) = candidates(ours_only=True)
    with running(candidate) as server:
        result = pushed(server.process, candidate.port, records_per_s, seconds)
    ages_ms, expected = result.ages_ms, int(records_per_s * seconds) * CONSUMERS
    print(
        f"push, {CONSUMERS * SHARDS} subscriptions, {records_per_s:g} records/s put, "
        f"{records_per_s * CONSUMERS:g} deliveries/s: {len(ages_ms)} of {expected} delivered, "
        f"p50 {percentile(ages_ms, 50):.1f} ms, p90 {percentile(ages_ms, 90):.1f} ms, "
        f"p99 {percentile(ages_ms, 99):.1f} ms, max {max(ages_ms):.1f} ms; server "
        f"{result.server_share:.0%} of a core; load of the machine {os.getloadavg()[0]:.1f}",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--serve", type=int, metavar="PORT", help=argparse.SUPPRESS)
    parser.add_argument("--ours-only", action="store_true", help="do not start the other servers")
    parser.add_argument("--push-only", action="store_true", help="measure only the push delay")
    parser.add_argument("--seconds", type=float, default=10, help="of each measurement, at most")
    args = parser.parse_args()
    if args.serve is not None:
        asyncio.run(serve(Kinesis(limits=Limits.unlimited()), args.serve))
        return
    if not args.push_only:
        compare(args.ours_only, args.seconds)
    push(50, args.seconds)
    push(1000, args.seconds)


if __name__ == "__main__":
    main()
