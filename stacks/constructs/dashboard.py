"""CloudWatch dashboards for Lambda consumers."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import cast

from aws_cdk import Stack
from aws_cdk import aws_cloudwatch as cloudwatch
from aws_cdk import aws_s3 as s3
from aws_cdk import aws_sqs as sqs
from constructs import Construct

from .alarms import AlarmGroup
from .keyed_consumer import KeyedConsumer
from .metrics import Watched, behind_latest, metric, stream_metric
from .pause_checks import top_level_stack

WIDTH = 24
GRAPH_WIDTH = WIDTH // 3
ALARMS_PER_LINE = 4
MAX_PANEL_ALARMS = 100
"""CloudWatch's limit for one alarm status widget."""
MAPPING_COUNTS = {
    "FailedInvokeEventCount": "in failed invocations",
    "OnFailureDestinationDeliveredEventCount": "sent to the on-failure destination",
    "DroppedEventCount": "dropped",
}
PROCESSOR_COUNTS = {
    "FailedRecords": "failed",
    "RetriedRecords": "retried",
    "ParkedRecords": "parked",
    "DroppedRecords": "dropped",
}


class SectionedDashboard(Construct):
    """A dashboard that consists of titled sections of graphs and a panel of alarm states."""

    def __init__(self, scope: Construct, construct_id: str, *, name: str) -> None:
        super().__init__(scope, construct_id)
        # Keep each graph's own period. By default, a wide time range lengthens the period, which
        # inflates the sums that are labeled as per minute.
        self.dashboard = cloudwatch.Dashboard(
            self,
            "Dashboard",
            dashboard_name=name,
            period_override=cloudwatch.PeriodOverride.INHERIT,
        )

    def _add_alarm_panel(self, alarms: Iterable[AlarmGroup]) -> None:
        # Omit conditional alarms, because a reference to one fails the deployment when its
        # condition is false.
        panel_alarms = [
            self._import_by_name_if_exported(alarm) if name == "dead" else alarm
            for group in alarms
            for name, alarm in group.by_name.items()
            if cast(cloudwatch.CfnAlarm, alarm.node.default_child).cfn_options.condition is None
        ]
        for start in range(0, len(panel_alarms), MAX_PANEL_ALARMS):
            shown = panel_alarms[start : start + MAX_PANEL_ALARMS]
            height = 2 + len(shown) // ALARMS_PER_LINE
            self.dashboard.add_widgets(
                cloudwatch.AlarmStatusWidget(
                    title="Alarms", alarms=shown, width=WIDTH, height=height
                )
            )

    def _import_by_name_if_exported(self, alarm: cloudwatch.Alarm) -> cloudwatch.IAlarm:
        """Returns the alarm, or a reference by name if using it would require a stack export.

        A pause renames the alarm, which fails while another stack imports its ARN.
        """
        owner = top_level_stack(alarm)
        if owner is top_level_stack(self) or owner.environment != Stack.of(self).environment:
            return alarm
        # Keep the export, because a dashboard that an earlier release deployed imports it.
        owner.export_value(alarm.alarm_arn)
        name = cast(cloudwatch.CfnAlarm, alarm.node.default_child).alarm_name
        return cloudwatch.Alarm.from_alarm_name(self, alarm.node.addr, str(name))

    def _add_section(self, title: str, *graphs: cloudwatch.GraphWidget) -> None:
        """Adds the graphs that have a metric, and a heading if there are any.

        CloudWatch rejects a dashboard that has an empty graph.
        """
        if shown := [widget for widget in graphs if not _is_empty(widget)]:
            heading = cloudwatch.TextWidget(markdown=f"## {title}", width=WIDTH, height=1)
            self.dashboard.add_widgets(heading)
            self.dashboard.add_widgets(*shown)


class ConsumerDashboard(SectionedDashboard):
    """A CloudWatch dashboard for one `KeyedConsumer`.

    It starts with arrival-to-handler latency, iterator age and parked keys. Alarms, failures,
    throughput and throttles follow. The latency graph requires
    `KeyedConsumer(latency_metric=True)`.

    Args:
        scope: The parent construct.
        construct_id: The ID of the construct.
        consumer: The consumer to show.
        dashboard_name: Default: `<stack>-<consumer>-<region>`. A dashboard name must be unique
            across all Regions of an account.

    Attributes:
        dashboard (cloudwatch.Dashboard): The dashboard, to which you can add widgets.

    Raises:
        TypeError: `consumer` is not a `KeyedConsumer`.

    Example:
        ```python
        ConsumerDashboard(stack, "Dashboard", consumer=consumer)
        ```
    """

    def __init__(
        self,
        scope: Construct,
        construct_id: str,
        *,
        consumer: KeyedConsumer,
        dashboard_name: str | None = None,
    ) -> None:
        if not isinstance(consumer, KeyedConsumer):
            raise TypeError(f"consumer must be a KeyedConsumer, got {consumer!r}")
        stack, watched = Stack.of(scope), consumer.watched
        label = consumer.name.replace(".", "_")  # A dashboard name cannot contain periods.
        super().__init__(
            scope, construct_id, name=dashboard_name or f"{stack.stack_name}-{label}-{stack.region}"
        )
        stream = watched.stream_name
        hint = "" if consumer.latency_metric else ", requires latency_metric=True"
        self._add_section(
            "Latency",
            percentile_graph(
                f"Arrival to handler (ms){hint}", watched.of_processor("ArrivalToHandlerLatency")
            ),
            iterator_age_graph([watched]),
            percentile_graph("Invocation duration (ms)", watched.of_function("Duration")),
        )
        self._add_section("Parking lot", *parking_graphs([watched]))
        self._add_alarm_panel([consumer.alarms] if consumer.alarms else [])
        self._add_section("Failures", *failure_graphs(watched), *queue_graphs(consumer.on_failure))
        self._add_section("Throughput", *throughput_graphs(stream, [watched], ()))
        self._add_section("Throttles", *throttle_graphs(stream, [watched], ()))


def iterator_age_graph(
    consumers: Sequence[Watched], width: int = GRAPH_WIDTH
) -> cloudwatch.GraphWidget:
    """Returns a graph of the maximum and average iterator age. The alarms use the maximum."""
    lines = [
        watched.iterator_age().with_(label=f"{watched.consumer} {name.lower()}", statistic=name)
        for name in ("Maximum", "Average")
        for watched in consumers
    ]
    return graph("Iterator age (ms)", lines, width=width)


def throughput_graphs(
    stream: str, consumers: Sequence[Watched], fan_out: Sequence[str]
) -> list[cloudwatch.GraphWidget]:
    graphs = [
        graph(
            "Incoming data per minute",
            [stream_metric("IncomingRecords", stream, label="records")],
            right=[stream_metric("IncomingBytes", stream, label="bytes (right axis)")],
        ),
        _graph_by_consumer(
            "Records read per minute",
            consumers,
            lambda watched: watched.of_mapping("PolledEventCount"),
        ),
        _graph_by_consumer(
            "Invocations per minute", consumers, lambda watched: watched.of_function("Invocations")
        ),
    ]
    if registered := _stream_consumers(stream, consumers, fan_out):
        lines = [behind_latest(source, name, label=name) for source, name in registered]
        graphs.append(graph("Fan-out consumer lag (ms)", lines))
    return graphs


def throttle_graphs(
    stream: str, consumers: Sequence[Watched], fan_out: Sequence[str]
) -> list[cloudwatch.GraphWidget]:
    graphs = [
        graph(
            "Stream throttles per minute",
            [
                stream_metric(f"{operation}ProvisionedThroughputExceeded", stream, label=label)
                for operation, label in (("Read", "throttled reads"), ("Write", "throttled writes"))
            ],
            right=[
                stream_metric("GetRecords.Success", stream, label="successful reads (right axis)")
            ],
        ),
        _graph_by_consumer(
            "Lambda throttles per minute",
            consumers,
            lambda watched: watched.of_function("Throttles"),
        ),
    ]
    if registered := _stream_consumers(stream, consumers, fan_out):
        lines = [
            stream_metric(f"SubscribeToShard.{outcome}", source, name, label=f"{name} {label}")
            for source, name in registered
            for outcome, label in (("Success", "successful"), ("RateExceeded", "rejected"))
        ]
        graphs.append(graph("SubscribeToShard calls per minute", lines))
    return graphs


def _stream_consumers(
    stream: str, consumers: Sequence[Watched], fan_out: Sequence[str]
) -> list[tuple[str, str]]:
    """Returns the stream and the name of each stream consumer in ``fan_out`` or ``consumers``."""
    pairs = [(stream, name) for name in fan_out] + [
        (watched.stream_name, watched.stream_consumer_name)
        for watched in consumers
        if watched.stream_consumer_name
    ]
    return list(dict.fromkeys(pairs))


def failure_graphs(watched: Watched) -> list[cloudwatch.GraphWidget]:
    return [
        graph(
            f"Handler failures (records per minute): {watched.consumer}",
            [watched.of_processor(name, label=label) for name, label in PROCESSOR_COUNTS.items()],
        ),
        graph(
            f"Mapping failures (records per minute): {watched.consumer}",
            [
                *(watched.of_mapping(name, label=label) for name, label in MAPPING_COUNTS.items()),
                watched.of_function("DestinationDeliveryFailures", label="destination errors"),
            ],
        ),
    ]


def queue_graphs(destination: sqs.IQueue | s3.IBucket) -> list[cloudwatch.GraphWidget]:
    """Returns a graph of the on-failure queue's size and the age of its oldest message.

    A bucket gets no graph, because S3 counts objects only once a day.
    """
    if not hasattr(destination, "queue_name"):
        return []
    dimensions = {"QueueName": destination.queue_name}
    depth, age = (
        metric("AWS/SQS", name, dimensions, label=label, statistic="Maximum")
        for name, label in (
            ("ApproximateNumberOfMessagesVisible", "messages"),
            ("ApproximateAgeOfOldestMessage", "oldest message (s, right axis)"),
        )
    )
    return [graph("On-failure queue", [depth], right=[age])]


def parking_graphs(consumers: Sequence[Watched]) -> list[cloudwatch.GraphWidget]:
    return [
        graph(
            title,
            [
                watched.of_processor(name, label=watched.consumer, statistic="Maximum")
                for watched in consumers
            ],
        )
        for title, name in (
            ("Parked keys", "ParkedKeys"),
            ("Age of the oldest parked key (s)", "OldestParkedKeyAge"),
            ("Keys failing for over 24 hours", "RestingKeys"),
        )
    ]


def percentile_graph(title: str, values: cloudwatch.Metric) -> cloudwatch.GraphWidget:
    return graph(
        title,
        [
            values.with_(label=percentile, statistic=percentile)
            for percentile in ("p50", "p90", "p99")
        ],
    )


def _is_empty(widget: cloudwatch.IWidget) -> bool:
    return any(
        part["type"] == "metric" and not part["properties"].keys() & {"metrics", "annotations"}
        for part in widget.to_json()
    )


def _graph_by_consumer(
    title: str, consumers: Sequence[Watched], metric_of: Callable[[Watched], cloudwatch.Metric]
) -> cloudwatch.GraphWidget:
    lines = [metric_of(watched).with_(label=watched.consumer) for watched in consumers]
    return graph(title, lines)


def graph(
    title: str,
    left: Sequence[cloudwatch.IMetric],
    *,
    right: Sequence[cloudwatch.IMetric] = (),
    width: int = GRAPH_WIDTH,
    minimum: float | None = 0,
) -> cloudwatch.GraphWidget:
    """Returns a graph of the metrics on a left axis and an optional right axis.

    By default, three graphs fit side by side, and further graphs wrap. A ``minimum`` of None fits
    the axis to the values, which can then be negative.
    """
    axis = cloudwatch.YAxisProps(min=minimum, show_units=False)
    return cloudwatch.GraphWidget(
        title=title,
        left=list(left),
        right=list(right),
        width=width,
        left_y_axis=axis,
        right_y_axis=axis if right else None,
    )
