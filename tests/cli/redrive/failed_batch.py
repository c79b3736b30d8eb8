"""A batch that Lambda sent to an on-failure destination, and a function to replay it to."""

from __future__ import annotations

from typing import Any

from shardlane.record import RawRecord
from tests.cli.made import STREAM_ARN
from tests.support.entries import entry

MESSAGE: dict[str, Any] = {
    "requestContext": {
        "requestId": "7a3c",
        "functionArn": "arn:aws:lambda:eu-west-1:123456789012:function:billing:live",
        "condition": "RetryAttemptsExhausted",
        "approximateInvokeCount": 4,
    },
    "responseContext": {"statusCode": 200, "executedVersion": "$LATEST"},
    "version": "1.0",
    "timestamp": "2026-11-30T08:00:00.000Z",
    "KinesisBatchInfo": {
        "shardId": "shardId-000000000001",
        "startSequenceNumber": "100",
        "endSequenceNumber": "120",
        "approximateArrivalOfFirstRecord": "2026-11-30T07:59:00.000Z",
        "approximateArrivalOfLastRecord": "2026-11-30T07:59:09.000Z",
        "batchSize": 3,
        "streamArn": STREAM_ARN,
    },
}


class Function:
    """Collects the records that it receives, and fails those with the given sequence numbers."""

    def __init__(self, *failing: str) -> None:
        self.failing = set(failing)
        self.sent: list[RawRecord] = []

    def __call__(self, sent: RawRecord) -> str:
        self.sent.append(sent)
        return "bad" if sent["kinesis"]["sequenceNumber"] in self.failing else ""

    @property
    def numbers(self) -> list[str]:
        return [each["kinesis"]["sequenceNumber"] for each in self.sent]


BATCH = (entry(1, "alice"), entry(2, "bob"), entry(3, "alice"), entry(4, "bob"))


NUMBERS = [each["kinesis"]["sequenceNumber"] for each in BATCH]
