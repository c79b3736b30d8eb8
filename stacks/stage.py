"""Builds a stage as one stack. It has no exports, so any setting can change in one deployment."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path

from aws_cdk import Annotations, App, CfnOutput, RemovalPolicy, Stack
from aws_cdk import aws_kinesis as kinesis
from aws_cdk import aws_kms as kms
from aws_cdk import aws_lambda as lambda_
from aws_cdk import aws_s3 as s3
from aws_cdk import aws_sqs as sqs
from pydantic import ValidationError

from stacks.constructs import (
    AlarmProps,
    AlarmTopic,
    KeyedConsumer,
    MappingProps,
    OnFailureBucket,
    OnFailureQueue,
    ParkingLot,
    Policy,
    ShardlaneLayer,
    StreamAlarms,
    Watched,
)
from stacks.constructs.alarms import WorkerAlarms
from stacks.constructs.function import RUNTIME, ConsumerFunction, DependenciesLayer
from stacks.dashboard import StageDashboard
from stacks.settings import ConsumerSettings, StageSettings, settings_error
from stacks.stream import OrderStream
from stacks.worker import Worker

LOAD_TIMEOUT_S = 900
MAX_FUNCTION_NAME = 64


class StageBuilder:
    """Construct IDs determine logical IDs, so changing one replaces a deployed resource."""

    def __init__(self, app: App, stage: str, settings: StageSettings, sources: Path) -> None:
        self._app = app
        self._stage = stage
        self._name = f"shardlane-{stage}"
        self._settings = settings
        self._sources = sources
        self._retain = settings.removal == "retain"
        # Resources retained from a failed first deployment would block the next one.
        self._removal = (
            RemovalPolicy.RETAIN_ON_UPDATE_OR_DELETE if self._retain else RemovalPolicy.DESTROY
        )
        self._worker_name = settings.worker.name or f"{self._name}-worker"
        self._stack = self._function_stack()
        arn = settings.key_arn
        self._key = kms.Key.from_key_arn(self._stack, "Key", arn) if arn else None

    def build(self) -> Stack:
        """Creates all resources and returns the stack that contains the functions."""
        stack, settings = self._stack, self._settings
        alarms = self._alarm_props(stack, "AlarmTopic")
        orders = OrderStream(stack, "Orders", settings, key=self._key, removal=self._removal)
        stream_name = orders.stream.stream_name
        consumers = self._consumers(orders, alarms)
        StreamAlarms(orders, "Alarms", stream_name=stream_name, props=alarms)
        if settings.load:
            self._load(orders.stream, name=None)
        if settings.worker.image:
            lot = self._lot
            if settings.worker.parking_table:
                lot = self._worker_lot(stack, settings.worker.payload_bucket or False)
            WorkerAlarms(
                self._worker(stack, "Worker", orders, lot),
                "Alarms",
                stream_name=stream_name,
                application=self._worker_name,
                props=alarms,
                parking_table=lot.table.table_name,
            )
        self._dashboard(
            stack,
            {label: each.watched for label, each in consumers.items()},
            [each.stream_consumer_name for each in (orders.for_lambda, orders.for_boto3)],
        )
        return stack

    def _function_stack(self) -> Stack:
        return Stack(self._app, self._name, description=f"shardlane: the {self._stage} stage")

    def _alarm_props(self, stack: Stack, topic_id: str) -> AlarmProps:
        settings, topic = self._settings, None
        if settings.alarm_email is not None:
            topic = AlarmTopic(stack, topic_id, email=settings.alarm_email, key=self._key)
            CfnOutput(stack, "AlarmTopicArn", value=topic.topic_arn)
        else:
            notes = Annotations.of(stack)
            notes.acknowledge_warning("shardlane:no-alarm-actions", "alarm_email is optional.")
            notes.add_info("The alarms notify nobody until you set alarm_email.")
        return AlarmProps(
            late_after_s=settings.late_after_s,
            retention_hours=settings.stream_retention_hours,
            parked_after_s=settings.parked_after_s,
            parked_keys_threshold=settings.parked_keys_threshold,
            name_prefix=settings.alarm_name_prefix,
            topic=topic,
        )

    @cached_property
    def _layers(self) -> list[lambda_.ILayerVersion]:
        """Powertools is pinned by hash so that measurements from different machines compare."""
        pins = self._sources / "layers" / "dependencies"
        stack, bytecode = self._stack, self._settings.bytecode
        runtime = RUNTIME if bytecode else None
        return [
            DependenciesLayer(stack, "DependenciesLayer", folder=pins, bytecode=bytecode),
            ShardlaneLayer(stack, "RuntimeLayer", with_powertools=False, bytecode_for=runtime),
        ]

    @cached_property
    def _on_failure(self) -> sqs.IQueue | s3.IBucket:
        stack, settings = self._stack, self._settings
        if settings.on_failure == "bucket":
            days = settings.on_failure_bucket_days
            bucket = OnFailureBucket(stack, "OnFailureBatches", retention_days=days, key=self._key)
            CfnOutput(stack, "OnFailureBucketName", value=bucket.bucket_name)
            return bucket
        queue = OnFailureQueue(
            stack,
            "OnFailure",
            retention_days=settings.on_failure_retention_days,
            key=self._key,
            removal_policy=self._removal,
        )
        CfnOutput(stack, "OnFailureQueueUrl", value=queue.queue_url)
        return queue

    @cached_property
    def _lot(self) -> ParkingLot:
        settings = self._settings
        return self._parking_lot(self._stack, "", settings.parking_table, settings.payload_bucket)

    def _worker_lot(self, stack: Stack, bucket: bool | str) -> ParkingLot:
        return self._parking_lot(stack, "Worker", self._settings.worker.parking_table, bucket)

    def _parking_lot(
        self, stack: Stack, prefix: str, table: str | None, bucket: bool | str
    ) -> ParkingLot:
        lot = ParkingLot(
            stack,
            f"{prefix}Lot",
            key=self._key,
            removal_policy=RemovalPolicy.RETAIN if self._retain else RemovalPolicy.DESTROY,
            point_in_time_recovery=self._retain,
            existing_table=table,
            with_bucket=bucket,
        )
        CfnOutput(stack, f"{prefix}ParkingTableName", value=lot.table.table_name)
        if lot.bucket is not None:
            CfnOutput(stack, f"{prefix}ParkingBucketName", value=lot.bucket.bucket_name)
        return lot

    def _consumers(
        self, orders: OrderStream, alarms: AlarmProps | None
    ) -> dict[str, KeyedConsumer]:
        """Returns both Lambda consumers by their labels."""
        settings = self._settings
        return {
            "lambda-standard": self._consumer("standard", orders.stream, settings.standard, alarms),
            "lambda-efo": self._consumer("efo", orders.for_lambda, settings.efo, alarms),
        }

    def _consumer(
        self,
        kind: str,
        source: kinesis.IStream | kinesis.IStreamConsumer,
        settings: ConsumerSettings,
        alarms: AlarmProps | None,
    ) -> KeyedConsumer:
        stack, name, label = self._stack, kind.capitalize(), f"lambda-{kind}"
        props = self._mapping(kind, settings)
        suffix = self._position_suffix(props)
        function = self._function(
            name + suffix,
            "order_latency",
            name=settings.function_name and self._function_name(settings.function_name + suffix),
            memory_mb=settings.memory_mb,
            timeout_s=settings.timeout_s,
            reserved_concurrency=settings.reserved_concurrency,
            environment={
                "LABEL": label,
                "WORKERS": str(settings.workers),
                "LOG_KEYS": str(settings.log_keys).lower(),
                "POWERTOOLS_METRICS_NAMESPACE": self._settings.metrics_namespace,
                "POWERTOOLS_LOG_LEVEL": settings.log_level,
            },
        )
        consumer = KeyedConsumer(
            stack,
            f"{name}Consumer",
            function=function.function,
            source=source,
            consumer=self._lot.part(settings.parking_consumer or label),
            mapping=props,
            on_failure=self._on_failure,
            alarms=alarms,
            redrive_every_min=self._settings.redrive_every_min,
            paused=settings.paused,
        )
        CfnOutput(stack, f"{name}FunctionName", value=function.function.function_name)
        CfnOutput(stack, f"{name}LogGroupName", value=function.log_group.log_group_name)
        CfnOutput(stack, f"{name}MappingId", value=consumer.mapping_id)
        CfnOutput(stack, f"{name}ParkingConsumer", value=consumer.part.consumer)
        return consumer

    def _position_suffix(self, props: MappingProps) -> str:
        """Gives each starting position its own function.

        A new position replaces the mapping. CloudFormation creates the new one first, and Lambda
        allows only one mapping between a function and a source.
        """
        suffixes = {"TRIM_HORIZON": "", "LATEST": "-latest"}
        return suffixes.get(props.starting_position, f"-at-{props.starting_timestamp_s}")

    def _function_name(self, wanted: str) -> str:
        if len(wanted) <= MAX_FUNCTION_NAME:
            return wanted
        ending = f"-{hashlib.sha256(wanted.encode()).hexdigest()[:8]}"
        name = wanted[: MAX_FUNCTION_NAME - len(ending)] + ending
        Annotations.of(self._stack).add_warning_v2(
            "shardlane:long-function-name",
            f"The name {wanted} exceeds {MAX_FUNCTION_NAME} characters and is shortened to {name}.",
        )
        return name

    def _mapping(self, kind: str, settings: ConsumerSettings) -> MappingProps:
        given = settings.mapping.model_dump(exclude_unset=True)
        try:
            return MappingProps(policy=Policy(self._settings.policy), **given)
        except ValidationError as error:
            raise settings_error(error, f"stages.{self._stage}.{kind}.mapping") from error

    def _load(self, stream: kinesis.IStream, *, name: str | None) -> None:
        load = self._function(
            "Load",
            "load",
            name=name,
            memory_mb=1_024,
            timeout_s=LOAD_TIMEOUT_S,
            environment={"STREAM_NAME": stream.stream_name},
        )
        stream.grant(load.function, "kinesis:PutRecord")
        if self._key is not None:
            self._key.grant(load.function, "kms:GenerateDataKey")
        CfnOutput(self._stack, "LoadFunctionName", value=load.function.function_name)

    def _function(
        self,
        construct_id: str,
        folder: str,
        *,
        name: str | None,
        memory_mb: int,
        timeout_s: int,
        environment: dict[str, str],
        reserved_concurrency: int | None = None,
    ) -> ConsumerFunction:
        return ConsumerFunction(
            self._stack,
            construct_id,
            code=self._sources / "functions" / folder,
            handler="handler.lambda_handler",
            memory_mb=memory_mb,
            timeout_s=timeout_s,
            layers=self._layers,
            environment=environment | {"POWERTOOLS_SERVICE_NAME": self._settings.service_name},
            architecture=self._settings.architecture,
            log_retention_days=self._settings.log_retention_days,
            log_group_name=self._log_group_name(name),
            removal_policy=self._removal,
            name=name,
            reserved_concurrency=reserved_concurrency,
        )

    def _log_group_name(self, function_name: str | None) -> str | None:
        """``None`` lets CloudFormation generate the name."""
        return None

    def _worker(
        self, stack: Stack, construct_id: str, orders: OrderStream, lot: ParkingLot
    ) -> Worker:
        return Worker(
            stack,
            construct_id,
            self._settings,
            orders=orders,
            part=lot.part(self._worker_name),
            removal=self._removal,
            sources=self._sources,
        )

    def _dashboard(
        self, stack: Stack, consumers: Mapping[str, Watched], fan_out: list[str]
    ) -> None:
        StageDashboard(
            stack,
            self._settings,
            # Dashboards are global, so the same stage in two Regions needs two names.
            name=self._settings.dashboard_name or f"{self._name}-{stack.region}",
            consumers=consumers,
            fan_out=fan_out,
            on_failure=self._on_failure,
            worker=self._worker_name if self._settings.worker.image else None,
        )
