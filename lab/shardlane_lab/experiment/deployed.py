"""The calls with which the lab drives and observes a deployed stack."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

from botocore.exceptions import ClientError, HTTPClientError
from botocore.exceptions import ConnectionError as ConnectionFailed

from shardlane_cli.common.aws import Clients, get_error_code
from shardlane_lab.errors import LabError

PART_MS = 20_000
"""The duration of the part of the load that one invocation of the load function sends."""
AHEAD_MS = 2_000
"""The delay from reading the load function's clock to sending the first record. It leaves time for
a cold start, which would otherwise make the first records late."""
OVERLAP_MS = 120_000
"""A log query starts this long before the newest event seen so far, because events appear late and
out of order."""
MAX_CLOCK_SKEW_MS = 300_000
"""Queries allow for this difference between the clocks of this machine and AWS."""


def is_transient(error: BaseException | None) -> bool:
    """Returns whether a retry may fix the error. A retry cannot fix missing permissions or expired
    credentials."""
    if isinstance(error, ClientError):
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        return status >= 500 or status == 429 or "Throttl" in get_error_code(error)
    return isinstance(error, ConnectionFailed | HTTPClientError)


def existing_stacks(clients: Clients, *names: str) -> dict[str, Any]:
    """Returns the descriptions of the named stacks that exist."""
    stacks: dict[str, Any] = {}
    for name in names:
        try:
            (stacks[name],) = clients("cloudformation").describe_stacks(StackName=name)["Stacks"]
        except ClientError as error:
            if "does not exist" not in str(error):
                raise
    return stacks


def outputs_of(stacks: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    outputs = (output for stack in stacks for output in stack.get("Outputs", ()))
    return {output["OutputKey"]: output["OutputValue"] for output in outputs}


def invoke_load(clients: Clients, function: str, event: Mapping[str, Any]) -> Any:
    """Invokes the load function exactly once. Raises ``LabError`` if it fails."""
    invoke = clients("lambda", response_timeout_s=60.0).invoke
    response = invoke(FunctionName=function, Payload=json.dumps(event))
    payload = json.loads(response["Payload"].read())
    if "FunctionError" in response:
        raise LabError(f"the load function {function} failed: {payload.get('errorMessage')}")
    return payload


class LogTail:
    """Reads the events of a log group that match ``pattern``, and returns each event only once."""

    def __init__(self, clients: Clients, group: str, start_ms: float, pattern: str) -> None:
        self._clients = clients
        self._query = {"logGroupName": group, "filterPattern": pattern}
        self._start_ms = int(start_ms)
        self._newest_ms = 0
        self._seen: set[str] = set()

    def new_events(self, *, from_start: bool = False) -> list[dict[str, Any]]:
        """Returns the events that no earlier call has returned.

        ``from_start`` also finds an event that appeared more than ``OVERLAP_MS`` late.
        """
        start_ms = max(self._start_ms, 0 if from_start else self._newest_ms - OVERLAP_MS)
        paginator = self._clients("logs").get_paginator("filter_log_events")
        pages = paginator.paginate(startTime=start_ms, **self._query)
        events = [
            event
            for page in pages
            for event in page["events"]
            if event["eventId"] not in self._seen
        ]
        self._seen |= {event["eventId"] for event in events}
        self._newest_ms = max([self._newest_ms, *(event["timestamp"] for event in events)])
        return events


def datapoints(
    clients: Clients, namespace: str, name: str, dimensions: Mapping[str, str], start_s: float
) -> list[dict[str, Any]]:
    """Returns a metric's statistics for each minute up to and including the current one."""
    response = clients("cloudwatch").get_metric_statistics(
        Namespace=namespace,
        MetricName=name,
        Dimensions=[{"Name": key, "Value": value} for key, value in dimensions.items()],
        StartTime=datetime.fromtimestamp(start_s, UTC),
        EndTime=datetime.now(UTC) + timedelta(seconds=60, milliseconds=MAX_CLOCK_SKEW_MS),
        Period=60,
        Statistics=["Sum", "SampleCount", "Minimum", "Maximum"],
    )
    return sorted(response["Datapoints"], key=lambda point: point["Timestamp"])
