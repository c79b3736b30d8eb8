"""Connects a Lambda function to a Kinesis data stream."""

from __future__ import annotations

import re
from typing import Any, cast

from aws_cdk import Annotations, Stack
from aws_cdk import aws_kinesis as kinesis
from aws_cdk import aws_lambda as lambda_
from aws_cdk import aws_s3 as s3
from aws_cdk import aws_sqs as sqs
from constructs import Construct

from .alarms import AlarmProps, ConsumerAlarms
from .function_checks import check_target, timeout_s_of, warnings_about
from .mapping_props import MappingProps
from .metrics import Watched
from .on_failure import OnFailureQueue, arn_of, grant_delivery
from .parking_lot import LotPart, ParkingLot
from .redrive_schedule import MAX_INTERVAL_MIN, RedriveSchedule
from .shared_function import Member, SharedFunction
from .stream_source import StreamSource
from .validation import require_integer


class KeyedConsumer(Construct):
    """An event source mapping for a function that uses `KeyedBatchProcessor`.

    The construct also creates the parking lot, the redrive schedule, the on-failure queue, the
    permissions and the alarms. They exist under every policy, so changing the policy deletes
    nothing. It does not add shardlane to the function: use `ShardlaneLayer` for that.

    A function has one policy and one lot. To connect a second stream to it, pass the first
    construct's `part` as `consumer`.

    Args:
        scope: The parent construct.
        construct_id: The ID of the construct.
        function: The function to invoke. A `Function` receives the variables in `environment`.
            For an alias, a version or an imported function, set them yourself.
        source: The stream for shared throughput, or a stream consumer for enhanced fan-out.
        consumer: The consumer's name, or `lot.part(name)` to use a shared lot. Records are parked
            under this name, so redrive them before you change it.
        mapping: The failure policy and the mapping's settings.
        adopts: The event source that you previously passed to `add_event_source`. Its mapping is
            updated in place and keeps its position in the stream.
        on_failure: The destination for batches that Lambda discards. Default: a new queue.
        alarms: The alarm settings, or `None` to create no alarms.
        latency_metric: Whether the function publishes `ArrivalToHandlerLatency`.
        redrive_every_min: The minutes between scheduled redrives, from 1 to 1,440.

    Attributes:
        mapping (lambda_.EventSourceMapping): The event source mapping.
        props (MappingProps): The mapping's settings.
        source (StreamSource): The `stream`, its fan-out `consumer` if any, and the source `arn`.
        part (LotPart): The consumer's part of the parking lot.
        name (str): The name in the alarms and the dashboard. It is the consumer's name, followed
            by the construct's ID for a further stream whose alarms would have the same names.
        on_failure (sqs.IQueue | s3.IBucket): The on-failure destination.
        alarms (ConsumerAlarms | None): The alarms.
        watched (Watched): The metrics, for your own alarms and dashboards.

    Raises:
        ValueError: An argument is invalid, `adopts` would replace the existing mapping, or another
            consumer in the stack has the same alarm names.
        TypeError: `source` is not a stream or a stream consumer.

    Example:
        ```python
        KeyedConsumer(stack, "Billing", function=function, source=stream, consumer="billing")
        ```
    """

    def __init__(
        self,
        scope: Construct,
        construct_id: str,
        *,
        function: lambda_.IFunction,
        source: kinesis.IStream | kinesis.IStreamConsumer,
        consumer: str | LotPart,
        mapping: MappingProps | None = None,
        adopts: lambda_.IEventSource | None = None,
        on_failure: sqs.IQueue | s3.IBucket | None = None,
        alarms: AlarmProps | None = AlarmProps(),  # noqa: B008
        latency_metric: bool = False,
        redrive_every_min: int = 1,
    ) -> None:
        require_integer("redrive_every_min", redrive_every_min, 1, MAX_INTERVAL_MIN)
        super().__init__(scope, construct_id)
        self.props = mapping or MappingProps()
        self.source = StreamSource.of(source)
        check_target(Stack.of(self), function)
        self.latency_metric = latency_metric
        self.part = consumer if isinstance(consumer, LotPart) else _own_lot(self, consumer)
        self.on_failure = on_failure or OnFailureQueue(self, "OnFailure")
        self.mapping = self._adopted(function, adopts) if adopts else self._created(function)
        self._configure(cast(lambda_.CfnEventSourceMapping, self.mapping.node.default_child))
        self._grant(function)
        self.watched = self._metrics(function)
        self._shared = SharedFunction.of(function)
        self.name = self.part.consumer
        self.alarms = self._create_alarms(alarms) if alarms else None
        is_own = isinstance(function, lambda_.Function)
        self._shared.members.append(Member(self, self.part, self.props, alarms, is_own))
        if isinstance(function, lambda_.Function):
            for name, value in self.environment.items():
                function.add_environment(name, value)
        RedriveSchedule(
            self,
            "Redrive",
            function=function,
            consumer=self.part.consumer,
            source_arn=self.source.arn,
            every_min=redrive_every_min,
        )
        for warning_id, text in warnings_about(function, self.props):
            Annotations.of(self).add_warning_v2(warning_id, text)

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that the function needs."""
        variables = {
            "FAILURE_POLICY": self.props.policy.value,
            **self.part.environment,
            "REDRIVE_BATCH_SIZE": str(self._shared.redrive_batch_size),
        }
        return variables | ({"LATENCY_METRIC": "true"} if self.latency_metric else {})

    @property
    def mapping_id(self) -> str:
        """The UUID of the event source mapping."""
        return self.mapping.event_source_mapping_id

    def _created(self, function: lambda_.IFunction) -> lambda_.EventSourceMapping:
        return lambda_.EventSourceMapping(
            self,
            "Mapping",
            target=function,
            event_source_arn=self.source.arn,
            starting_position=lambda_.StartingPosition[self.props.starting_position],
            starting_position_timestamp=self.props.starting_timestamp_s,
        )

    def _adopted(
        self, function: lambda_.IFunction, adopts: lambda_.IEventSource
    ) -> lambda_.EventSourceMapping:
        """The mapping under its old logical id. Raises ``ValueError`` for what would replace it."""
        before = {child.node.id for child in function.node.children}
        function.add_event_source(adopts)
        (found,) = (each for each in function.node.children if each.node.id not in before)
        old = cast(lambda_.CfnEventSourceMapping, cast(Any, found).node.default_child)
        resolve = Stack.of(self).resolve
        if resolve(old.event_source_arn) != resolve(self.source.arn):
            raise ValueError(
                "adopts and source must refer to the same stream or stream consumer. "
                "A different source would replace the mapping."
            )
        wanted = self.props.starting_position
        if "starting_position" in self.props.model_fields_set and wanted != old.starting_position:
            raise ValueError(
                f"starting_position must be omitted or match the adopted mapping's "
                f"{old.starting_position!r}, got {wanted!r}. Changing it would replace the mapping."
            )
        if old.tumbling_window_in_seconds:
            raise ValueError(
                "adopts must not have a tumbling_window, because KeyedBatchProcessor does not "
                "return window state"
            )
        return cast(lambda_.EventSourceMapping, found)

    def _configure(self, resource: lambda_.CfnEventSourceMapping) -> None:
        props, kind = self.props, lambda_.CfnEventSourceMapping
        resource.batch_size = props.batch_size
        resource.maximum_batching_window_in_seconds = props.batching_window_s
        resource.parallelization_factor = props.parallelization_factor
        resource.maximum_retry_attempts = props.retries
        # Leaving the age out would not do: an update without it keeps the age that there is.
        resource.maximum_record_age_in_seconds = props.age_s
        resource.bisect_batch_on_function_error = props.bisect_on_error
        # Without it the function's answer is not read: a partial failure would count as success.
        resource.function_response_types = ["ReportBatchItemFailures"]
        resource.metrics_config = kind.MetricsConfigProperty(metrics=["EventCount"])
        resource.destination_config = kind.DestinationConfigProperty(
            on_failure=kind.OnFailureProperty(destination=arn_of(self.on_failure))
        )

    def _grant(self, function: lambda_.IFunction) -> None:
        # Lambda validates the role when it creates the mapping, so the grants must come first.
        for grant in (
            *grant_delivery(self.on_failure, function),
            *self.source.grant_read(function),
            *self.part.lot.grant(function),
        ):
            grant.apply_before(self.mapping)

    def _metrics(self, function: lambda_.IFunction) -> Watched:
        stream, fan_out = self.source.stream, self.source.consumer
        return Watched(
            function_name=function.function_name,
            mapping_id=self.mapping_id,
            consumer=self.part.consumer,
            stream_name=stream.stream_name,
            stream_consumer_name=fan_out.stream_consumer_name if fan_out else None,
            stream_account=stream.env.account,
            timeout_s=timeout_s_of(function),
        )

    def _create_alarms(self, props: AlarmProps) -> ConsumerAlarms:
        """A further stream gets its own alarm names, and does not repeat identical alarms."""
        earlier = self._shared.alarms_named_like(Stack.of(self), self.part, props)
        if earlier:
            self.name += "-" + re.sub(r"[^A-Za-z0-9_-]", "_", self.node.id)
        return ConsumerAlarms(
            self, "Alarms", self.watched, props, name=self.name, mapping_only=props in earlier
        )


def _own_lot(scope: Construct, consumer: str) -> LotPart:
    return ParkingLot(scope, "Lot").part(consumer)
