"""Publishes the functions' logs and the services' metrics to the local CloudWatch."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import islice
from typing import Any

from shardlane_lab.aws.blocking import finish_in_thread
from shardlane_lab.aws.sandbox import system_wall_ms
from shardlane_lab.metric import Datum, Dimensions, Observer, dimensions, per_minute


def embedded_data(line: str) -> list[Datum]:
    """Returns the values in a log line of the embedded metric format, and none for another line.
    Like CloudWatch, it silently drops malformed parts."""
    if '"_aws"' not in line:
        return []
    try:
        document = json.loads(line)
    except ValueError:
        return []
    head = document.get("_aws") if isinstance(document, dict) else None
    if not isinstance(head, dict) or not isinstance(head.get("Timestamp"), int | float):
        return []
    return [
        Datum(
            directive["Namespace"],
            metric["Name"],
            dimension_set,
            value,
            float(head["Timestamp"]),
            unit,
        )
        for directive in head.get("CloudWatchMetrics", [])
        for dimension_set in _read_dimensions(directive, document)
        for metric in directive.get("Metrics", [])
        for unit in (metric.get("Unit", "None"),)
        for value in _read_values(document.get(metric["Name"]))
    ]


def _read_dimensions(
    directive: Mapping[str, Any], document: Mapping[str, Any]
) -> Iterator[Dimensions]:
    """Yields each dimension set, which defines a separate metric. Incomplete sets are skipped."""
    for names in directive.get("Dimensions", [[]]):
        if all(isinstance(document.get(name), str) for name in names):
            yield dimensions(**{name: document[name] for name in names})


def _read_values(value: Any) -> tuple[float, ...]:
    items = value if isinstance(value, list) else [value]
    if not all(isinstance(item, int | float) and not isinstance(item, bool) for item in items):
        return ()
    return tuple(float(item) for item in items)


KEPT_LINES = 50_000
"""The maximum number of a function's lines that are buffered between publications. Older lines are
dropped, so that a slow service cannot exhaust the memory."""


def metric_data(data: Iterable[Datum]) -> dict[str, list[dict[str, Any]]]:
    """Returns ``PutMetricData`` entries by namespace, one for each metric and minute."""
    entries: dict[str, list[dict[str, Any]]] = defaultdict(list)
    for row in per_minute(data, 0.0):
        entries[row.namespace].append(
            {
                "MetricName": row.name,
                "Dimensions": [{"Name": key, "Value": value} for key, value in row.dimensions],
                "Unit": row.unit,
                "Timestamp": row.minute * 60,
                "StatisticValues": {
                    "SampleCount": row.count,
                    "Sum": row.sum,
                    "Minimum": row.minimum,
                    "Maximum": row.maximum,
                },
            }
        )
    return entries


INTERVAL_S = 1.0
ITEMS_A_REQUEST = 1000
"""The maximum number of metrics in a ``PutMetricData`` request."""

Client = Callable[[str], Any]
"""Returns the client for a service name."""
LogPlace = tuple[str, str]
"""The names of a log group and a log stream."""


class CloudWatchFeed:
    """Buffers logs and metrics, and publishes them. ``places`` has each function's log stream."""

    def __init__(self, client: Client, places: Mapping[str, LogPlace]) -> None:
        self._places = places
        self._client = client
        self._lines: dict[str, deque[dict[str, Any]]] = {}
        self._data: list[Datum] = []
        self._streams: set[str] = set()
        self._publishing = asyncio.Lock()

    @cached_property
    def _logs(self) -> Any:
        return self._client("logs")

    @cached_property
    def _cloudwatch(self) -> Any:
        return self._client("cloudwatch")

    def log(self, function_name: str, line: str) -> None:
        """Buffers a log line. Pass this as the ``on_log`` of a ``LocalFunction``."""
        lines = self._lines.setdefault(function_name, deque(maxlen=KEPT_LINES))
        lines.append({"timestamp": int(system_wall_ms()), "message": line or "\n"})
        self._data += embedded_data(line)

    def observe(self, datum: Datum) -> None:
        """Buffers a metric value. Pass this as an ``Observer``."""
        self._data.append(datum)

    async def run(self) -> None:
        """Publishes metrics every ``INTERVAL_S`` seconds until the task is cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            await self.publish()

    async def publish(self) -> None:
        """Publishes the buffered logs and metrics, and waits for any that another call is
        sending."""
        async with self._publishing:
            lines, self._lines = self._lines, {}
            data, self._data = self._data, []
            await finish_in_thread(self._send, lines, data)

    def _send(self, lines: Mapping[str, Iterable[dict[str, Any]]], data: list[Datum]) -> None:
        for function_name, events in lines.items():
            group, stream = self._places[function_name]
            if function_name not in self._streams:
                self._create(group, stream)
                self._streams.add(function_name)
            for chunk in _iter_chunks(events):
                self._logs.put_log_events(logGroupName=group, logStreamName=stream, logEvents=chunk)
        for namespace, entries in metric_data(data).items():
            for chunk in _iter_chunks(entries):
                self._cloudwatch.put_metric_data(Namespace=namespace, MetricData=chunk)

    def _create(self, group: str, stream: str) -> None:
        """Creates the log stream and, as Lambda does, its group if the template defines none."""
        exists_error = self._logs.exceptions.ResourceAlreadyExistsException
        for create, names in (
            (self._logs.create_log_group, {"logGroupName": group}),
            (self._logs.create_log_stream, {"logGroupName": group, "logStreamName": stream}),
        ):
            try:
                create(**names)
            except exists_error:
                continue


def _iter_chunks(items: Iterable[Any]) -> Iterator[list[Any]]:
    iterator = iter(items)
    while chunk := list(islice(iterator, ITEMS_A_REQUEST)):
        yield chunk


QUEUE_INTERVAL_S = 10.0
DEPTH = "ApproximateNumberOfMessages"


class QueueMetrics:
    """Reports each queue's depth and the age of its oldest message.

    The local SQS reports no ages, so the age is the time since the queue was last empty. That is
    exact as long as no message has been removed.
    """

    def __init__(self, client: Client) -> None:
        self._sqs = client("sqs")
        self._since_ms: dict[str, float] = {}

    async def run(self, queues: Sequence[str], observer: Observer) -> None:
        """Reports to ``observer`` periodically until it is canceled."""
        while True:
            for queue in queues:
                depth = await finish_in_thread(self._read_depth, queue)
                for datum in self.data(queue, depth, system_wall_ms()):
                    observer(datum)
            await asyncio.sleep(QUEUE_INTERVAL_S)

    def data(self, queue: str, depth: int, now_ms: float) -> tuple[Datum, Datum]:
        if depth == 0:
            self._since_ms.pop(queue, None)
        since_ms = self._since_ms.setdefault(queue, now_ms) if depth else now_ms
        metric_key = ("AWS/SQS", "ApproximateNumberOfMessagesVisible", dimensions(QueueName=queue))
        visible = Datum(*metric_key, float(depth), now_ms)
        age_s = (now_ms - since_ms) / 1000
        oldest = replace(visible, name="ApproximateAgeOfOldestMessage", value=age_s, unit="Seconds")
        return visible, oldest

    def _read_depth(self, queue: str) -> int:
        try:
            url = self._sqs.get_queue_url(QueueName=queue)["QueueUrl"]
            response = self._sqs.get_queue_attributes(QueueUrl=url, AttributeNames=[DEPTH])
        except self._sqs.exceptions.QueueDoesNotExist:
            return 0  # The user has deleted the queue.
        return int(response["Attributes"][DEPTH])
