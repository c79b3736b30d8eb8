"""The CloudWatch metrics of a consumer, with their dimensions.

Sources: Lambda Developer Guide, "Types of metrics for Lambda functions"; Kinesis Developer Guide,
"Monitoring the Amazon Kinesis Data Streams service with Amazon CloudWatch".
"""

from __future__ import annotations

from dataclasses import dataclass

from aws_cdk import Duration
from aws_cdk import aws_cloudwatch as cloudwatch

from .on_failure import OnFailureQueue
from .pause import Pause

PERIOD = Duration.minutes(1)
"""The period of every metric. Lambda and Kinesis publish one value per minute, and a longer period
would hide peaks."""
OWN_NAMESPACE = "Shardlane"
"""The namespace of the metrics that ``KeyedBatchProcessor`` and the worker publish."""


def metric(
    namespace: str,
    name: str,
    dimensions: dict[str, str],
    *,
    label: str | None = None,
    statistic: str = "Sum",
) -> cloudwatch.Metric:
    """Returns a CloudWatch metric with a period of one minute.

    ``label`` names the line in a graph. Omit it for an alarm, because the CDK would then synthesize
    a metric query instead of a metric name with dimensions.
    """
    return cloudwatch.Metric(
        namespace=namespace,
        metric_name=name,
        dimensions_map=dimensions,
        statistic=statistic,
        period=PERIOD,
        label=label,
    )


def stream_metric(
    name: str,
    stream_name: str,
    consumer_name: str | None = None,
    *,
    label: str | None = None,
    statistic: str = "Sum",
) -> cloudwatch.Metric:
    """Returns a metric of a stream or, with ``consumer_name``, of an enhanced fan-out consumer."""
    dimensions = {"StreamName": stream_name}
    if consumer_name is not None:
        dimensions["ConsumerName"] = consumer_name
    return metric("AWS/Kinesis", name, dimensions, label=label, statistic=statistic)


def behind_latest(
    stream_name: str, consumer_name: str, *, label: str | None = None
) -> cloudwatch.Metric:
    """Returns a fan-out consumer's lag in milliseconds. No other metric shows the lag while the
    function is not invoked."""
    name = "SubscribeToShardEvent.MillisBehindLatest"
    return stream_metric(name, stream_name, consumer_name, label=label, statistic="Maximum")


def schedule_metric(name: str, rule_name: str) -> cloudwatch.Metric:
    """Returns a metric of an EventBridge rule on the default event bus."""
    return metric("AWS/Events", name, {"RuleName": rule_name})


def table_throttles(table_name: str) -> cloudwatch.MathExpression:
    """Returns the number of throttled reads and writes of a DynamoDB table.

    ``ThrottledRequests`` is not used, because it has a value for each operation and omits a
    ``BatchGetItem`` call that is only partly throttled. The event metrics have no value in a minute
    without throttling. An alarm on a DynamoDB metric can keep its state while data is missing,
    whatever its own setting (CloudWatch API Reference, "PutMetricAlarm"), so the gaps are filled.
    """
    dimensions = {"TableName": table_name}
    return cloudwatch.MathExpression(
        expression="FILL(reads, 0) + FILL(writes, 0)",
        using_metrics={
            "reads": metric("AWS/DynamoDB", "ReadThrottleEvents", dimensions),
            "writes": metric("AWS/DynamoDB", "WriteThrottleEvents", dimensions),
        },
        period=PERIOD,
    )


def queued_messages(queue_name: str) -> cloudwatch.MathExpression:
    """Returns the number of messages in an SQS queue, including those that a reader has received.

    The sum counts one missing operand as zero (CloudWatch User Guide, "Using math expressions").
    ``FILL`` is not used, because it would report an empty queue whenever the metrics are late.
    """

    def count(state: str) -> cloudwatch.Metric:
        name = f"ApproximateNumberOfMessages{state}"
        return metric("AWS/SQS", name, {"QueueName": queue_name}, statistic="Maximum")

    return cloudwatch.MathExpression(
        expression="visible + in_flight",
        using_metrics={"visible": count("Visible"), "in_flight": count("NotVisible")},
        period=PERIOD,
    )


def worker_metric(
    name: str, stream_name: str, application: str, *, label: str | None = None, statistic: str
) -> cloudwatch.Metric:
    """Returns a metric that the worker publishes (``shardlane.consumer.EmbeddedMetricStats``)."""
    dimensions = {"StreamName": stream_name, "Application": application}
    return metric(OWN_NAMESPACE, name, dimensions, label=label, statistic=statistic)


@dataclass(frozen=True, slots=True, kw_only=True)
class Watched:
    """The CloudWatch metrics of one Lambda consumer, available as `KeyedConsumer.watched`.

    Attributes:
        function_name: The name of the function. An alias or version suffix is ignored.
        mapping_id: The UUID of the event source mapping.
        consumer: The consumer's name in the parking lot.
        stream_name: The name of the stream.
        stream_consumer_name: The name of the enhanced fan-out consumer, if there is one.
        stream_account: The account that owns the stream. Default: the stack's account.
        parks: Whether `ConsumerAlarms` includes the alarms on parked keys.
        timeout_s: The function's timeout, if it is known.
        schedule_name: The name of the EventBridge rule that starts redrives.
        redrive_every_min: The minutes between that rule's runs.
        pause: The limits of the pause, while the consumer is paused.
        parking_table: The name of the parking table, for the alarm on its throttled requests.
        max_parked_keys: The limit on parked keys, at which the `parked` alarm fires at the latest.
        on_failure_queue_arn: The ARN of the on-failure destination, if that is a queue.
        on_failure_bucket: The name of the on-failure destination, if that is a bucket.
        on_failure_queue: The destination, if that is an `OnFailureQueue`, for the alarm on its
            messages.
        max_record_age_s: The age at which the mapping discards records, if it has such a limit.
        batching_window_s: The mapping's batching window.
        latency_metric: Whether the function publishes `ArrivalToHandlerLatency`.

    Example:
        ```python
        dropped = consumer.watched.of_processor("DroppedRecords")
        dropped.create_alarm(stack, "Dropped", threshold=1, evaluation_periods=1)
        ```
    """

    function_name: str
    mapping_id: str
    consumer: str
    stream_name: str
    stream_consumer_name: str | None = None
    stream_account: str | None = None
    parks: bool = True
    timeout_s: int | None = None
    schedule_name: str | None = None
    redrive_every_min: int = 1
    pause: Pause | None = None
    parking_table: str | None = None
    max_parked_keys: int | None = None
    on_failure_queue_arn: str | None = None
    on_failure_bucket: str | None = None
    on_failure_queue: OnFailureQueue | None = None
    max_record_age_s: int | None = None
    batching_window_s: int = 0
    latency_metric: bool = False

    @property
    def _unqualified_name(self) -> str:
        """The function's name without an alias or version.

        The CDK names an alias ``function:live``, but metrics use the function's name alone.
        """
        return self.function_name.partition(":")[0]

    def of_mapping(
        self, name: str, *, label: str | None = None, statistic: str = "Sum"
    ) -> cloudwatch.Metric:
        """Returns an event source mapping metric, such as `FailedInvokeEventCount`."""
        dimensions = {"EventSourceMappingUUID": self.mapping_id}
        return metric("AWS/Lambda", name, dimensions, label=label, statistic=statistic)

    def of_function(
        self, name: str, *, label: str | None = None, statistic: str = "Sum"
    ) -> cloudwatch.Metric:
        """Returns a Lambda function metric, such as `Throttles`."""
        dimensions = {"FunctionName": self._unqualified_name}
        return metric("AWS/Lambda", name, dimensions, label=label, statistic=statistic)

    def iterator_age(self, *, label: str | None = None) -> cloudwatch.Metric:
        """Returns the maximum `IteratorAge`. It has data only while the function is invoked."""
        return self.of_function("IteratorAge", label=label, statistic="Maximum")

    def of_processor(
        self, name: str, *, label: str | None = None, statistic: str = "Sum"
    ) -> cloudwatch.Metric:
        """Returns a metric that shardlane publishes, such as `ParkedKeys`."""
        dimensions = {"consumer": self.consumer, "function": self._unqualified_name}
        return metric(OWN_NAMESPACE, name, dimensions, label=label, statistic=statistic)
