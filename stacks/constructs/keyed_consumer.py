"""Connects a function to a stream: it gets batches, may fail in part, is never held up for ever,
tries parked keys again, and what goes wrong is told."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Any, Literal, Self, cast

from aws_cdk import Aws, Duration, Stack
from aws_cdk import aws_events as events
from aws_cdk import aws_events_targets as targets
from aws_cdk import aws_iam as iam
from aws_cdk import aws_kinesis as kinesis
from aws_cdk import aws_lambda as lambda_
from aws_cdk import aws_s3 as s3
from aws_cdk import aws_sqs as sqs
from constructs import Construct
from pydantic import BaseModel, ConfigDict, Field, model_validator

from .alarms import AlarmProps, ConsumerAlarms
from .metrics import Watched
from .on_failure import OnFailureQueue, arn_of, grant_telling
from .parking_lot import LotPart, ParkingLot

# Lambda Developer Guide, "Process Amazon Kinesis Data Streams records with Lambda". ListStreams is
# in it because Lambda's check of the role, when a mapping is created, names it for the stream.
READ_STREAM = [
    "kinesis:DescribeStream",
    "kinesis:DescribeStreamSummary",
    "kinesis:GetRecords",
    "kinesis:GetShardIterator",
    "kinesis:ListShards",
    "kinesis:ListStreams",
]
# On the consumer's ARN; on the stream's, as Stream.grant_read puts them, they grant nothing here.
READ_CONSUMER = ["kinesis:DescribeStreamConsumer", "kinesis:SubscribeToShard"]
ENDLESS_AGE_S = -1
PARK_RETRIES = 2_000
"""In a row without progress: an outage of six hours takes 1,354 (docs/concepts/parking.md)."""
LEAST_PARK_RETRIES = 250
"""An outage of an hour."""
BOUNDED_RETRIES = 10
BOUNDED_AGE_S = 3_600


class Policy(StrEnum):
    """What becomes of a record that keeps failing: the values of ``FAILURE_POLICY``."""

    PARK = "park"
    """Store the record and its key's later ones aside; the shard goes on."""
    STOP = "stop"
    """Leave the record unfinished: the shard waits while Lambda delivers it again."""
    DROP = "drop"
    """Count it, log it, go on."""


class MappingSettings(BaseModel):
    """An event source mapping on Kinesis. Ranges: Lambda API, CreateEventSourceMapping."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)

    batch_size: Annotated[int, Field(ge=1, le=10_000)] = 100
    """Records in a batch, at most."""
    batching_window_s: Annotated[int, Field(ge=0, le=300)] = 0
    """How long a batch may wait to fill; every record may be late by as much."""
    parallelization_factor: Annotated[int, Field(ge=1, le=10)] = 1
    """Concurrent batches of one shard; a partition key is in one of them at a time."""
    starting_position: Literal["LATEST", "TRIM_HORIZON", "AT_TIMESTAMP"] = "TRIM_HORIZON"
    """Of a new mapping: CloudFormation cannot change it on one that is there."""
    starting_timestamp_s: int | None = None
    """Epoch seconds, with ``AT_TIMESTAMP``."""
    retry_attempts: Annotated[int | None, Field(ge=0, le=10_000)] = None
    """``None``: what goes with the policy."""
    max_record_age_s: Annotated[int | None, Field(ge=-1, le=604_800)] = None
    """A failing batch is given up when its records are older. ``None``: what goes with the
    policy; -1 is endless."""
    bisect_on_error: bool = True
    """Isolates a record that kills the process, which no policy can set aside."""

    @model_validator(mode="after")
    def _starts_somewhere(self) -> Self:
        if (self.starting_position == "AT_TIMESTAMP") != (self.starting_timestamp_s is not None):
            raise ValueError(
                f"starting_timestamp_s is {self.starting_timestamp_s!r} with starting_position "
                f"{self.starting_position!r}; allowed: a time with AT_TIMESTAMP, and only there"
            )
        return self


class MappingProps(MappingSettings):
    """The parameters of a mapping that keep the promises of its policy.

    Under ``PARK`` only an outage uses up retries, for progress restarts their count, and an age
    would throw away a backlog that nobody has tried yet. Under the others both are finite: one
    record that always fails would hold up its shard until retention deletes what is behind it.
    """

    policy: Policy = Policy.PARK

    @model_validator(mode="after")
    def _endures(self) -> Self:
        parks = self.policy is Policy.PARK
        if parks and self.age_s != ENDLESS_AGE_S:
            raise ValueError(
                f"max_record_age_s is {self.age_s} with policy park; allowed: -1 (endless), "
                "because an age throws away a backlog that nobody has tried"
            )
        if parks and self.retries < LEAST_PARK_RETRIES:
            raise ValueError(
                f"retry_attempts is {self.retries} with policy park; allowed: from "
                f"{LEAST_PARK_RETRIES} to 10000"
            )
        if not parks and self.age_s < 60:
            raise ValueError(
                f"max_record_age_s is {self.age_s} with policy {self.policy}; allowed: from 60 to "
                "604800"
            )
        return self

    @property
    def retries(self) -> int:
        if self.retry_attempts is not None:
            return self.retry_attempts
        return PARK_RETRIES if self.policy is Policy.PARK else BOUNDED_RETRIES

    @property
    def age_s(self) -> int:
        if self.max_record_age_s is not None:
            return self.max_record_age_s
        return ENDLESS_AGE_S if self.policy is Policy.PARK else BOUNDED_AGE_S


class KeyedConsumer(Construct):
    """An event source mapping for a function that uses ``KeyedBatchProcessor``.

    It brings the parking lot, the schedule on which parked keys are tried again, the on-failure
    queue, the grants and the alarms that go with the mapping. All of it is there under every
    policy: swapping policies replaces and deletes nothing, and what is parked is handled first.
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
    ) -> None:
        """``source``: the stream (shared throughput) or a registered consumer of it (enhanced
        fan-out). ``consumer``: the mapping's own name in a lot of its own, or ``lot.part(name)``;
        another name forgets what is parked under the old one. ``adopts``: what the function was
        connected with until now, as it stood in ``add_event_source``: its mapping is changed in
        place and keeps its place in the stream. ``on_failure``: where a batch goes that was given
        up; default: a queue of its own. ``alarms=None`` leaves the alarms out.

        A ``Function`` gets the variables of ``environment``; any other ``IFunction`` has to be
        given them where it is made.
        """
        super().__init__(scope, construct_id)
        self.props = mapping or MappingProps()
        # A registered consumer knows its stream: one value says which kind it is.
        self._fan_out = (
            cast(kinesis.IStreamConsumer, source)
            if hasattr(source, "stream_consumer_arn")
            else None
        )
        self._stream = self._fan_out.stream if self._fan_out else cast(kinesis.IStream, source)
        self.part = consumer if isinstance(consumer, LotPart) else _own_lot(self, consumer)
        self.on_failure = on_failure or OnFailureQueue(self, "OnFailure")
        self.mapping = self._adopted(function, adopts) if adopts else self._created(function)
        self._configure(cast(lambda_.CfnEventSourceMapping, self.mapping.node.default_child))
        # Lambda checks the role when the mapping is created: the grants have to be there first.
        for grant in self._grants(function):
            grant.apply_before(self.mapping)
        if isinstance(function, lambda_.Function):
            for name, value in self.environment.items():
                function.add_environment(name, value)
        self._redrive(function)
        self.watched = Watched(
            function_name=function.function_name,
            mapping_id=self.mapping.event_source_mapping_id,
            consumer=self.part.consumer,
            stream_name=self._stream.stream_name,
            stream_consumer_name=self._fan_out.stream_consumer_name if self._fan_out else None,
        )
        if alarms is not None:
            ConsumerAlarms(self, "Alarms", self.watched, alarms)

    @property
    def environment(self) -> dict[str, str]:
        """What ``shardlane.failure_policy`` reads: the policy and the lot."""
        return {"FAILURE_POLICY": self.props.policy.value, **self.part.environment}

    @property
    def _source_arn(self) -> str:
        return self._fan_out.stream_consumer_arn if self._fan_out else self._stream.stream_arn

    def _created(self, function: lambda_.IFunction) -> lambda_.EventSourceMapping:
        return lambda_.EventSourceMapping(
            self,
            "Mapping",
            target=function,
            event_source_arn=self._source_arn,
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
        if resolve(old.event_source_arn) != resolve(self._source_arn):
            raise ValueError(
                "adopts reads from another source than source, and another source replaces the "
                "mapping; allowed: the stream or stream consumer that it reads now"
            )
        wanted = self.props.starting_position
        if "starting_position" in self.props.model_fields_set and wanted != old.starting_position:
            raise ValueError(
                f"starting_position is {wanted!r}, and the adopted mapping has "
                f"{old.starting_position!r}: another one replaces it; allowed: leave it out"
            )
        if old.tumbling_window_in_seconds:
            raise ValueError(
                "adopts has a tumbling window, whose state a processor by key does not return; "
                "allowed: an event source without tumbling_window"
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

    def _grants(self, function: lambda_.IFunction) -> list[iam.Grant]:
        reads = [(READ_STREAM, self._stream.stream_arn)]
        if self._fan_out is not None:
            reads.append((READ_CONSUMER, self._fan_out.stream_consumer_arn))
        grants = grant_telling(self.on_failure, function)
        grants += [
            iam.Grant.add_to_principal(grantee=function, actions=actions, resource_arns=[arn])
            for actions, arn in reads
        ]
        if self._stream.encryption_key is not None:  # a customer's own; AWS's needs no grant
            grants.append(self._stream.encryption_key.grant_decrypt(function))
        return grants + self.part.lot.grant(function)

    def _redrive(self, function: lambda_.IFunction) -> None:
        """Every minute the function is asked to try the parked keys that are due."""
        resource = function.node.default_child
        if getattr(resource, "reserved_concurrent_executions", None) == 1:
            raise ValueError(
                "reserved_concurrent_executions is 1; allowed: 2 or more, because parked keys are "
                "tried again beside the mapping's batches"
            )
        # A run that failed is not repeated: the next one comes by itself.
        if function.node.try_find_child("EventInvokeConfig") is None:
            function.configure_async_invoke(retry_attempts=0, max_event_age=Duration.seconds(60))
        events.Rule(
            self,
            "Redrive",
            description=f"Tries the parked keys of {self.part.consumer} again",
            schedule=events.Schedule.rate(Duration.minutes(1)),
            targets=[
                targets.LambdaFunction(
                    function,
                    event=events.RuleTargetInput.from_object(self._asking(function)),
                    retry_attempts=0,
                    max_event_age=Duration.seconds(60),
                )
            ],
        )

    def _asking(self, function: lambda_.IFunction) -> dict[str, Any]:
        """The event that asks for the keys that are due (``shardlane.parking.redrive``). It is a
        whole Kinesis record: a handler's own code may read the records first."""
        record = {
            "kinesisSchemaVersion": "1.0",
            "partitionKey": "shardlane-redrive",
            "sequenceNumber": "0",
            "data": "e30=",
            "approximateArrivalTimestamp": 0,
        }
        entry = {
            "eventSource": "aws:kinesis",
            "eventVersion": "1.0",
            "eventName": "aws:kinesis:record",
            "eventID": "shardId-000000000000:0",
            "awsRegion": Aws.REGION,
            "invokeIdentityArn": function.role.role_arn if function.role else "",
            "eventSourceARN": self._source_arn,
            "kinesis": record,
            "shardlane": {"redrive": {"keys": "due"}},
        }
        return {"Records": [entry]}


def _own_lot(scope: Construct, consumer: str) -> LotPart:
    return ParkingLot(scope, "Lot").part(consumer)
