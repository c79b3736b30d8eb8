"""Reads the settings and the CloudWatch metrics of event source mappings.

``stuck`` reads the settings from an account. ``lint`` reads them from an account or a template.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from collections.abc import Mapping as Fields
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any, NamedTuple

from botocore.exceptions import ClientError

from shardlane.errors import ShardlaneError
from shardlane_cli.common.aws import Clients, describe_aws_error

INFINITE = -1
"""The value that means "no limit" for a mapping's retries or maximum record age. The stream's
retention period still applies."""
UNKNOWN: Any = object()
"""The placeholder for a setting whose value is unknown until the template is deployed."""
UNREAD_CONSUMERS = "stream consumers (needed only to detect a deregistered one)"
"""How a report names the data that is missing if ListStreamConsumers fails."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Mapping:
    """The settings of an event source mapping, with Lambda's defaults.

    Lambda's API and CloudFormation use the same setting names, so either can be the source.
    """

    uuid: str = ""
    function: str = ""
    """The function's name, with its alias or version if there is one."""
    source_arn: str = ""
    """The ARN of the stream or of the stream consumer."""
    cross_account: bool = False
    """Whether the stream and its metrics are in a different AWS account from the function."""
    is_consumer_deregistered: bool = False
    """Whether the stream consumer is known to be deregistered. Registering its name again does not
    repair the mapping, because the new consumer has another ARN."""
    state: str = "Enabled"
    modified_ms: float | None = None
    """The mapping's ``LastModified`` in epoch milliseconds. A template has none."""
    last_result: str = ""
    """The mapping's ``LastProcessingResult``, exactly as Lambda reports it."""
    batch_size: int = 100
    retries: int = INFINITE
    age_s: int = INFINITE
    bisect: bool = False
    partial: bool = False
    """Whether ``ReportBatchItemFailures`` is on."""
    parallelization: int = 1
    on_failure: str | None = None
    """The ARN of the mapping's on-failure destination."""
    event_counts: bool = False
    """Whether EventCount metrics are on."""
    tumbling_window_s: int = 0
    starting_position: str = ""
    filters: tuple[Any, ...] = ()
    """The ``Pattern`` of each filter."""

    @property
    def stream(self) -> str:
        return parse_stream_name(self.source_arn)

    @property
    def stream_arn(self) -> str:
        return parse_stream_arn(self.source_arn)

    @property
    def consumer(self) -> str | None:
        """The name of the registered stream consumer, or None without enhanced fan-out."""
        _, slash, rest = self.source_arn.removeprefix(self.stream_arn).partition("/consumer/")
        return rest.rpartition(":")[0] if slash else None

    @property
    def has_problem(self) -> bool:
        """Whether ``LastProcessingResult`` reports a problem."""
        return self.last_result.startswith("PROBLEM")

    @property
    def is_endless(self) -> bool:
        return self.retries == INFINITE and self.age_s == INFINITE


def parse_mapping(fields: Fields[str, Any]) -> Mapping:
    """Builds a ``Mapping`` from a ListEventSourceMappings entry or a resource's properties."""
    filters = _get_nested(fields, "FilterCriteria", "Filters")
    filters = filters if isinstance(filters, list) else ()
    arns = f"{fields.get('FunctionArn')} {fields.get('EventSourceArn')}"
    modified = fields.get("LastModified")
    return Mapping(
        uuid=fields.get("UUID", ""),
        function=parse_function_name(str(fields.get("FunctionArn", ""))),
        source_arn=fields.get("EventSourceArn") or "",  # A self-managed Kafka source has no ARN.
        cross_account=len(set(re.findall(r":(\d{12}):", arns))) > 1,
        state=fields.get("State", "Enabled"),
        modified_ms=modified.timestamp() * 1000 if isinstance(modified, datetime) else None,
        last_result=fields.get("LastProcessingResult") or "",
        batch_size=_get_integer(fields, "BatchSize", 100),
        retries=_get_integer(fields, "MaximumRetryAttempts", INFINITE),
        age_s=_get_integer(fields, "MaximumRecordAgeInSeconds", INFINITE),
        bisect=bool(fields.get("BisectBatchOnFunctionError")),
        partial=_contains(_get_nested(fields, "FunctionResponseTypes"), "ReportBatchItemFailures"),
        parallelization=_get_integer(fields, "ParallelizationFactor", 1),
        on_failure=_get_nested(fields, "DestinationConfig", "OnFailure", "Destination"),
        event_counts=_contains(_get_nested(fields, "MetricsConfig", "Metrics"), "EventCount"),
        tumbling_window_s=_get_integer(fields, "TumblingWindowInSeconds", 0),
        starting_position=fields.get("StartingPosition") or "",
        filters=tuple(_get_nested(criterion, "Pattern") for criterion in filters),
    )


def _get_nested(container: Any, *path: str) -> Any:
    """Returns the nested value at ``path``, or None if it is missing.

    The result is ``UNKNOWN`` if the path leads through an ``UNKNOWN`` value.
    """
    for name in path:
        if not isinstance(container, Fields):
            return UNKNOWN if container is UNKNOWN else None
        container = container.get(name)
    return container


def _get_integer(fields: Fields[str, Any], name: str, default: int) -> Any:
    value = fields.get(name)
    try:
        return default if value is None else int(value)
    except (TypeError, ValueError):
        return UNKNOWN


def _contains(container: Any, value: str) -> Any:
    if container is UNKNOWN or (
        isinstance(container, list) and UNKNOWN in container and value not in container
    ):
        return UNKNOWN
    return isinstance(container, list | str) and value in container


def parse_stream_name(arn: str) -> str:
    """Returns the stream's name, given its ARN or the ARN of one of its consumers."""
    return arn.partition(":stream/")[2].partition("/")[0]


def parse_stream_arn(arn: str) -> str:
    """Returns the stream's ARN, given that ARN or the ARN of one of the stream's consumers."""
    account, separator, _ = arn.partition(":stream/")
    return account + separator + parse_stream_name(arn)


def parse_function_name(arn: str) -> str:
    return arn.partition(":function:")[2] or arn


def strip_qualifier(function: str) -> str:
    """Returns the function's name without its alias or version, which can differ between
    ``--function`` and the mapping."""
    return parse_function_name(function).partition(":")[0]


def stream_arn(clients: Clients, stream: str) -> str:
    """Returns the ARN of a stream, given its name, its ARN or a stream consumer's ARN."""
    if stream.startswith("arn:"):
        return parse_stream_arn(stream)
    kinesis = clients("kinesis")
    try:
        summary = kinesis.describe_stream_summary(StreamName=stream)
    except kinesis.exceptions.ResourceNotFoundException as error:
        region = kinesis.meta.region_name
        raise ShardlaneError(f"stream {stream!r} was not found in {region}") from error
    return str(summary["StreamDescriptionSummary"]["StreamARN"])


def read_function_variables(clients: Clients, function: str) -> dict[str, str]:
    """Returns the function's environment variables.

    If the function does not exist, the error lists the functions that have a Kinesis mapping.
    """
    client = clients("lambda")
    try:
        found = client.get_function_configuration(FunctionName=function)
    except client.exceptions.ResourceNotFoundException as error:
        message = f"function {function!r} was not found in {client.meta.region_name}"
        with suppress(ClientError):  # The caller may lack permission to list mappings.
            known = sorted({mapping.function for mapping in find_mappings(clients, None)})
            message += f"; functions with a Kinesis mapping: {', '.join(known) or 'none'}"
        raise ShardlaneError(message) from error
    if problem := describe_environment_error(found):
        raise ShardlaneError(
            f"{function}: {problem}. You can also specify --table and --consumer, which do not "
            "need the variables"
        )
    return (found.get("Environment") or {}).get("Variables") or {}


def describe_environment_error(configuration: Fields[str, Any]) -> str | None:
    """Returns a message that explains why Lambda could not read a function's environment variables,
    or None if it could.

    ``configuration`` is a ``GetFunctionConfiguration`` response, which can report this error
    although the call succeeded.
    """
    if not (error := _get_nested(configuration, "Environment", "Error")):
        return None
    cause = ": ".join(filter(None, (error.get("ErrorCode"), error.get("Message"))))
    key = configuration.get("KMSKeyArn")
    advice = f". Check that you have kms:Decrypt on {key}" if key else ""
    return f"Lambda could not read the function's environment variables ({cause}){advice}"


def find_mappings(
    clients: Clients, stream: str | None, problems: list[str] | None = None
) -> list[Mapping]:
    """Returns the mappings that read the stream, directly or through a stream consumer.

    If ``stream`` is None, returns all the Region's Kinesis mappings, and does not check whether
    their stream consumers are registered.

    If ListStreamConsumers fails and the stream has a mapping, the error is added to ``problems``.
    Without a mapping, the error is raised, because the stream may not exist.
    """
    if stream is None:
        return _list_kinesis_mappings(clients)
    arn = stream_arn(clients, stream)
    # Lambda's own filter needs the exact source ARN, which is unknown for a deregistered consumer.
    found = [mapping for mapping in _list_kinesis_mappings(clients) if mapping.stream_arn == arn]
    try:
        return mark_deregistered_consumers(clients, arn, found)
    except ClientError as error:
        # The call always fails for another account's stream, because a resource policy cannot grant
        # that action.
        if not found:
            raise
        if problems is not None:
            problems.append(f"{UNREAD_CONSUMERS}: {describe_aws_error(error)}")
        return found


def mark_deregistered_consumers(
    clients: Clients, arn: str, mappings: Sequence[Mapping]
) -> list[Mapping]:
    """Returns the mappings of the stream ``arn``, with ``is_consumer_deregistered`` set."""
    pages = clients("kinesis").get_paginator("list_stream_consumers").paginate(StreamARN=arn)
    sources = {arn, *pages.search("Consumers[?ConsumerStatus != 'DELETING'].ConsumerARN")}
    return [
        replace(mapping, is_consumer_deregistered=mapping.source_arn not in sources)
        for mapping in mappings
    ]


def _list_kinesis_mappings(clients: Clients) -> list[Mapping]:
    pages = clients("lambda").get_paginator("list_event_source_mappings").paginate()
    found = (parse_mapping(fields) for page in pages for fields in page["EventSourceMappings"])
    return [mapping for mapping in found if ":kinesis:" in mapping.source_arn and mapping.stream]


# --- CloudWatch metrics -------------------------------------------------------------------------

PERIOD_S = 60
"""The shortest period of the metrics that Lambda and Kinesis publish."""


class Point(NamedTuple):
    """One data point of a metric. ``at_ms`` is the start of its period in epoch milliseconds."""

    at_ms: int
    value: float


Series = tuple[Point, ...]
"""A metric's data points in time order. Periods without data are omitted."""
MetricSeries = dict[str, Series]
"""The data points of each metric, by metric name."""

_METRICS = {
    "FunctionName": "IteratorAge Invocations Errors Throttles DestinationDeliveryFailures",
    "EventSourceMappingUUID": "PolledEventCount InvokedEventCount FailedInvokeEventCount "
    "DroppedEventCount OnFailureDestinationDeliveredEventCount",
    "StreamName": "IncomingRecords ReadProvisionedThroughputExceeded",
    "StreamName ConsumerName": "SubscribeToShard.Success",
}
"""The names of the metrics to read, grouped by their dimensions.

Sources: "Types of metrics for Lambda functions" in the Lambda Developer Guide, and "Monitoring …
with Amazon CloudWatch" in the Kinesis Developer Guide.
"""
_STATISTICS = {
    "IteratorAge": "Maximum",
    # Samples are counted rather than summed, because a poll without records publishes 0.
    "PolledEventCount": "SampleCount",
}
"""The statistic to request for each metric. Metrics that are not listed use ``Sum``."""


def build_metric_queries(mapping: Mapping) -> Iterator[dict[str, Any]]:
    """Yields the ``GetMetricData`` queries for a mapping.

    Each query's ID is the metric name, changed to meet CloudWatch's rules: an ID must start with a
    lowercase letter and contain no dot.
    """
    values = {
        "FunctionName": mapping.function.partition(":")[0],
        "EventSourceMappingUUID": mapping.uuid if mapping.event_counts else None,
        "StreamName": None if mapping.cross_account else mapping.stream,
        "ConsumerName": mapping.consumer,
    }
    for names, metrics in _METRICS.items():
        dimensions = [
            {"Name": dimension_name, "Value": values[dimension_name]}
            for dimension_name in names.split()
        ]
        for name in metrics.split() if all(dimension["Value"] for dimension in dimensions) else ():
            metric = {
                "Namespace": "AWS/Kinesis" if "StreamName" in names else "AWS/Lambda",
                "MetricName": name,
                "Dimensions": dimensions,
            }
            stat = {"Metric": metric, "Period": PERIOD_S, "Stat": _STATISTICS.get(name, "Sum")}
            yield {"Id": f"m{name.replace('.', '_')}", "MetricStat": stat}


def read_metrics(clients: Clients, mapping: Mapping, now_s: float, window_s: int) -> MetricSeries:
    found: dict[str, list[Point]] = defaultdict(list)
    pages = (
        clients("cloudwatch")
        .get_paginator("get_metric_data")
        .paginate(
            MetricDataQueries=list(build_metric_queries(mapping)),
            StartTime=datetime.fromtimestamp((now_s - window_s) // 60 * 60, UTC),
            EndTime=datetime.fromtimestamp(now_s + 60, UTC),
        )
    )
    for page in pages:
        for result in page["MetricDataResults"]:
            name = result["Id"][1:].replace("_", ".")
            for at, value in zip(result["Timestamps"], result["Values"], strict=True):
                found[name].append(Point(round(at.timestamp() * 1000), float(value)))
    return {name: tuple(sorted(points)) for name, points in found.items()}
