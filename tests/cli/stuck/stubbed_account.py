"""An AWS account with scripted responses, from which ``shardlane stuck`` reads its facts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import cache
from typing import Any

import boto3
from botocore.stub import ANY, Stubber

from shardlane_cli.common.aws import translate_aws_errors
from shardlane_cli.stuck.command import FactReader
from shardlane_cli.stuck.diagnosis import Facts
from tests.cli.made import NOW_MS, QUEUE_ARN, STREAM_ARN
from tests.support.stepped_clock import SteppedClock

UUID = "6abd3cbd-9777-5f2a-8061-896de3fe936f"
MAPPING = {
    "UUID": UUID,
    "FunctionArn": "arn:aws:lambda:eu-west-1:123456789012:function:billing",
    "EventSourceArn": STREAM_ARN,
    "State": "Enabled",
    "LastProcessingResult": "PROBLEM: Function call failed",
    "MaximumRetryAttempts": -1,
    "MaximumRecordAgeInSeconds": -1,
    "DestinationConfig": {"OnFailure": {"Destination": QUEUE_ARN}},
}


@cache
def session() -> Any:
    """Return one session for all tests, because loading the service models is slow."""
    return boto3.Session("testing", "testing", region_name="eu-west-1")


class Account:
    """Provides a stubbed client for each service. ``add`` queues a service's next response."""

    def __init__(self) -> None:
        names = ("lambda", "kinesis", "cloudwatch", "logs", "sqs")
        self._clients = {name: session().client(name) for name in names}
        self._stubs = {name: Stubber(client) for name, client in self._clients.items()}

    def __call__(self, service: str) -> Any:
        return self._clients[service]

    def add(self, service: str, operation: str, answer: dict[str, Any], **request: Any) -> None:
        self._stubs[service].add_response(operation, answer, request or None)

    def deny(self, service: str, operation: str) -> None:
        self._stubs[service].add_client_error(operation, "AccessDeniedException", "not you")

    @contextmanager
    def active(self) -> Iterator[None]:
        for stub in self._stubs.values():
            stub.activate()
        yield
        for stub in self._stubs.values():
            stub.assert_no_pending_responses()
        for client in self._clients.values():
            client.close()


def facts(account: Account, stream: str | None = STREAM_ARN) -> list[Facts]:
    """Read the account's facts, and assert that every queued response was used."""
    clients: Any = account
    with account.active(), translate_aws_errors():
        return FactReader(clients, 3_600, SteppedClock(NOW_MS / 1000)).read_facts(stream)


def mapped(account: Account, *mappings: dict[str, Any]) -> None:
    """Queue the responses for a stream with these mappings and no stream consumers."""
    account.add("kinesis", "list_stream_consumers", {"Consumers": []}, StreamARN=STREAM_ARN)
    answer = {"EventSourceMappings": list(mappings)}
    account.add("lambda", "list_event_source_mappings", answer)


def measured(account: Account, **series: list[tuple[int, float]]) -> None:
    """Queue a GetMetricData response. Each keyword is the name of a metric."""
    results = [
        {
            "Id": f"m{name}",
            "Timestamps": [datetime.fromtimestamp(at_ms / 1000, UTC) for at_ms, _ in points],
            "Values": [value for _, value in points],
        }
        for name, points in series.items()
    ]
    request = {"MetricDataQueries": ANY, "StartTime": ANY, "EndTime": ANY}
    account.add("cloudwatch", "get_metric_data", {"MetricDataResults": results}, **request)


def shaped(account: Account) -> None:
    """Queue the summary of an active stream with one shard."""
    summary = {
        "StreamName": "order-events",
        "StreamARN": STREAM_ARN,
        "StreamStatus": "ACTIVE",
        "RetentionPeriodHours": 24,
        "StreamCreationTimestamp": datetime.fromtimestamp(0, UTC),
        "EnhancedMonitoring": [],
        "OpenShardCount": 1,
    }
    account.add(
        "kinesis",
        "describe_stream_summary",
        {"StreamDescriptionSummary": summary},
        StreamARN=STREAM_ARN,
    )
