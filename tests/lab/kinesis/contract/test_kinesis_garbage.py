"""Fuzz tests: malformed input must get a service error, and never a 500 status or a hang.

Set ``FUZZ_SECONDS`` to run longer, and ``FUZZ_SEED`` to send other input.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import os
import time

import cbor2
import orjson
import pytest

from shardlane_lab.kinesis.http import HTTP2_PREFACE as PREFACE
from shardlane_lab.kinesis.limits import Limits
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.kinesis.server import KinesisServer
from shardlane_lab.virtual_time import EPOCH_MS
from tests.lab.kinesis.contract.garbage import CBOR, Garbage
from tests.lab.kinesis.contract.through_boto3 import LoopThread

SECONDS = float(os.environ.get("FUZZ_SECONDS", "8"))
ANSWER_S = 60.0


class Connection:
    """One HTTP/1.1 connection that is opened again when the server has closed it."""

    def __init__(self, port: int) -> None:
        self._http = http.client.HTTPConnection("127.0.0.1", port, timeout=ANSWER_S)

    def call(self, operation: str, kind: str, body: bytes) -> tuple[int, str, bytes]:
        """Returns the response's status, content type and body. An event stream is not read."""
        headers = {"x-amz-target": f"Kinesis_20131202.{operation}", "content-type": kind}
        self._http.request("POST", "/", body, headers)
        answer = self._http.getresponse()
        kind = str(answer.getheader("content-type"))
        if answer.getheader("transfer-encoding"):
            self.close()
            return answer.status, kind, b""
        return answer.status, kind, answer.read()

    def close(self) -> None:
        self._http.close()


def prepared(model: Kinesis, garbage: Garbage) -> None:
    """Creates streams and a consumer, and gives the fuzzer valid ARNs and tokens to use."""
    for name in ("orders", "other"):
        model.call("CreateStream", {"StreamName": name, "ShardCount": 2}, EPOCH_MS)
    arn = "arn:aws:kinesis:us-east-1:000000000000:stream/orders"
    made = model.call("RegisterStreamConsumer", {"StreamARN": arn, "ConsumerName": "efo"}, EPOCH_MS)
    put = {"StreamName": "orders", "Data": b"x", "PartitionKey": "k"}
    number = model.call("PutRecord", put, EPOCH_MS)["SequenceNumber"]
    page = model.call("ListShards", {"StreamName": "orders", "MaxResults": 1}, EPOCH_MS)
    request = {
        "StreamName": "orders",
        "ShardId": "shardId-000000000000",
        "ShardIteratorType": "TRIM_HORIZON",
    }
    iterator = model.call("GetShardIterator", request, EPOCH_MS)["ShardIterator"]
    garbage.issued = [arn, made["Consumer"]["ConsumerARN"], number, page["NextToken"], iterator]


def judged(seed: int, operation: str, answer: tuple[int, str, bytes]) -> int:
    """Asserts that Kinesis could return this response, and returns its status."""
    status, kind, body = answer
    assert status in (200, 400), f"seed {seed}: {operation} got {status}: {body[:300]!r}"
    if status == 400:
        error = cbor2.loads(body) if kind == CBOR else orjson.loads(body)
        assert error["__type"], f"seed {seed}: {operation}"
        assert error["message"], f"seed {seed}: {operation}"
    return status


def fuzz_round(threads: LoopThread, garbage: Garbage, seed: int) -> list[int]:
    """Sends 300 random requests to a new service, and returns their statuses."""
    model = Kinesis(limits=Limits.unlimited())
    prepared(model, garbage)
    server = KinesisServer(model, lambda: EPOCH_MS, frame_gap_ms=0)
    connection = Connection(threads.run(server.start()))
    statuses = []
    try:
        for _ in range(300):
            operation, kind, body = garbage.request()
            answer = connection.call(operation or "-", kind, body)
            statuses.append(judged(seed, operation, answer))
    finally:
        connection.close()
        threads.run(server.stop())
    return statuses


@pytest.mark.long("some seconds of fuzzing")
def test_fuzzed_requests_get_service_errors(threads: LoopThread) -> None:
    seed = int(os.environ.get("FUZZ_SEED", "0"))
    garbage, statuses = Garbage(seed), list[int]()
    deadline_s = time.monotonic() + SECONDS * 0.75
    while len(statuses) < 500 or time.monotonic() < deadline_s:
        statuses += fuzz_round(threads, garbage, seed)
    share = statuses.count(200) / len(statuses)
    assert 0.02 < share < 0.9, f"seed {seed}: {share:.0%} got past the checks"


async def ends(port: int, data: bytes) -> None:
    """Sends ``data`` and an EOF, and waits for the server to close the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(data)
        writer.write_eof()
        await asyncio.wait_for(reader.read(), ANSWER_S)
    except ConnectionError:
        pass  # A reset also closes the connection.
    finally:
        writer.close()
        with contextlib.suppress(ConnectionError):
            await writer.wait_closed()


async def fuzz_bytes(seed: int, seconds: float, caplog: pytest.LogCaptureFixture) -> int:
    garbage = Garbage(seed)
    server = KinesisServer(Kinesis(limits=Limits.unlimited()), lambda: EPOCH_MS)
    port = await server.start()
    request = (
        b"POST / HTTP/1.1\r\nhost: x\r\nx-amz-target: Kinesis_20131202.ListStreams\r\n"
        b"content-type: application/x-amz-json-1.1\r\ncontent-length: 2\r\n\r\n{}"
    )
    settings = b"\x00\x00\x00\x04\x00\x00\x00\x00\x00"
    sent = 0
    deadline_s = time.monotonic() + seconds
    try:
        while sent <= 100 or time.monotonic() < deadline_s:
            seeds = [request, PREFACE + settings * 3, garbage.random.randbytes(200)]
            data = garbage.random.choice(seeds)
            keep = len(PREFACE) if data.startswith(PREFACE) else 0
            await ends(port, data[:keep] + garbage.mutated(data[keep:]))
            sent += 1
        connection = Connection(port)
        answer = await asyncio.to_thread(connection.call, "ListStreams", "application/json", b"{}")
        assert answer[0] == 200, f"seed {seed}: the server does not answer any more"
        connection.close()
    finally:
        await server.stop()
    assert not caplog.records, f"seed {seed}: {caplog.records[0].getMessage()}"
    return sent


@pytest.mark.long("a share of the fuzzing")
def test_fuzzed_non_http_bytes_close_the_connection(caplog: pytest.LogCaptureFixture) -> None:
    seed = int(os.environ.get("FUZZ_SEED", "0"))
    assert asyncio.run(fuzz_bytes(seed, SECONDS * 0.25, caplog)) > 100
