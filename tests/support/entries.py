"""Builds the event and the context with which Lambda invokes a function for a Kinesis batch."""

from __future__ import annotations

import base64
import json
from typing import Any

SHARD = "shardId-000000000000"
STREAM_ARN = "arn:aws:kinesis:eu-west-1:123456789012:stream/order-events"
CONSUMER_ARN = f"{STREAM_ARN}/consumer/efo:1780000000"
FIRST = 49664051873519278542133817302411582104963780128145801218
"""The sequence number of position 0, which has as many digits as a real one."""


def sequence(position: int) -> str:
    return str(FIRST + position * 7)


def entry(
    position: int, key: str = "k", data: bytes = b"{}", *, arn: str = STREAM_ARN, **kinesis: Any
) -> dict[str, Any]:
    """Return one record of an event. ``kinesis`` overrides fields of its ``kinesis`` object."""
    return {
        "kinesis": {
            "kinesisSchemaVersion": "1.0",
            "partitionKey": key,
            "sequenceNumber": sequence(position),
            "data": base64.b64encode(data).decode(),
            "approximateArrivalTimestamp": 1780000000.071 + position / 5,
        }
        | kinesis,
        "eventSource": "aws:kinesis",
        "eventVersion": "1.0",
        "eventID": f"{SHARD}:{sequence(position)}",
        "eventName": "aws:kinesis:record",
        "invokeIdentityArn": "arn:aws:iam::123456789012:role/r",
        "awsRegion": "eu-west-1",
        "eventSourceARN": arn,
    }


def event_of(keys: str) -> dict[str, Any]:
    """Return an event with one record per letter. The letter is its key, and ``n`` its position."""
    return {
        "Records": [
            entry(position, key, json.dumps({"n": position}).encode())
            for position, key in enumerate(keys)
        ]
    }


def reported(response: Any) -> int | None:
    """Return the position of the record that a response reports as failed, or None."""
    failures = response["batchItemFailures"]
    if not failures:
        return None
    assert len(failures) == 1
    return (int(failures[0]["itemIdentifier"]) - FIRST) // 7


class Context:
    """Lambda's context, with a remaining time that the test sets."""

    function_name = "orders"
    memory_limit_in_mb = 128
    invoked_function_arn = "arn:aws:lambda:eu-west-1:123456789012:function:orders"
    aws_request_id = "request-1"

    def __init__(self, left_ms: float = 30_000) -> None:
        self.left_ms = left_ms

    def get_remaining_time_in_millis(self) -> float:
        return self.left_ms


class Countdown(Context):
    """A Lambda context that times out ``timeout_s`` after its creation, on a stepped clock."""

    def __init__(self, clock: Any, timeout_s: float = 30) -> None:
        self._clock, self._end_s = clock, clock.now_s + timeout_s

    def get_remaining_time_in_millis(self) -> float:
        return (self._end_s - self._clock.now_s) * 1000
