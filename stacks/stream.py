"""The new or existing stream of a stage, with its enhanced fan-out consumers."""

from __future__ import annotations

from functools import cached_property
from typing import cast

from aws_cdk import Annotations, CfnOutput, Duration, RemovalPolicy, Stack
from aws_cdk import aws_kinesis as kinesis
from aws_cdk import aws_kms as kms
from constructs import Construct

from stacks.acknowledged import accept
from stacks.errors import OmittedConsumerError
from stacks.settings import REPLACED_STREAM_NOTE, StageSettings


class OrderStream(Construct):
    """A stream and two stream consumers, each of which is billed even while it is idle.

    ``with_lambda_consumer=False`` omits ``for_lambda``, and ``with_spare_consumer=False`` omits
    ``for_boto3``. ``stream_consumer_names`` lists those that exist.
    """

    def __init__(
        self,
        scope: Construct,
        construct_id: str,
        settings: StageSettings,
        *,
        key: kms.IKey | None,
        removal: RemovalPolicy,
        with_lambda_consumer: bool = True,
        with_spare_consumer: bool = True,
    ) -> None:
        super().__init__(scope, construct_id)
        if settings.stream_arn is None:
            self.stream = self._create_stream(settings, key, removal)
        else:
            self.stream = kinesis.Stream.from_stream_attributes(
                self, "Stream", stream_arn=settings.stream_arn, encryption_key=key
            )
            if settings.layout != "latency-only":
                Annotations.of(self).add_info(
                    f"{REPLACED_STREAM_NOTE} To only measure a stream, pass -c stage=measure."
                )
        self.stream_consumer_names: list[str] = []
        if with_lambda_consumer:
            self.for_lambda = self._add_stream_consumer("lambda", settings.lambda_efo_consumer_name)
        if with_spare_consumer:
            self.for_boto3 = self._add_stream_consumer("boto3", settings.boto3_efo_consumer_name)
        CfnOutput(Stack.of(self), "StreamName", value=self.stream.stream_name)
        CfnOutput(Stack.of(self), "StreamArn", value=self.stream.stream_arn)

    # These two getters run only if the constructor has not assigned the attribute.
    @cached_property
    def for_lambda(self) -> kinesis.StreamConsumer:
        """The stream consumer of the fan-out measuring function."""
        raise OmittedConsumerError(
            "the stack uses orders.for_lambda, but OrderStream has with_lambda_consumer=False; "
            "remove that argument, or the code that uses this stream consumer"
        )

    @cached_property
    def for_boto3(self) -> kinesis.StreamConsumer:
        """The spare stream consumer, for experiments and the worker."""
        raise OmittedConsumerError(
            'the stack or a worker with "source": "efo" uses orders.for_boto3, but OrderStream has '
            "with_spare_consumer=False; remove that argument, or the code or setting that uses "
            "this stream consumer"
        )

    def _create_stream(
        self, settings: StageSettings, key: kms.IKey | None, removal: RemovalPolicy
    ) -> kinesis.IStream:
        on_demand = settings.stream_mode == "on-demand"
        stream = kinesis.Stream(
            self,
            "Stream",
            stream_name=settings.stream_name,
            stream_mode=kinesis.StreamMode["ON_DEMAND" if on_demand else "PROVISIONED"],
            shard_count=None if on_demand else settings.shard_count,
            retention_period=Duration.hours(settings.stream_retention_hours),
            # If this is omitted, the CDK makes encryption depend on the Region.
            encryption=kinesis.StreamEncryption.KMS if key else kinesis.StreamEncryption.MANAGED,
            encryption_key=key,
            removal_policy=removal,
        )
        if key is not None:
            accept(stream, "KDS3")
        resource = cast(kinesis.CfnStream, stream.node.default_child)
        resource.max_record_size_in_kib = settings.max_record_kib
        resource.warm_throughput_mi_bps = settings.warm_throughput_mibps
        return stream

    def _add_stream_consumer(self, reader: str, name: str | None) -> kinesis.StreamConsumer:
        stack, prefix = Stack.of(self), f"{reader.capitalize()}Efo"
        name = name or f"{stack.stack_name}-{reader}-efo"
        consumer = kinesis.StreamConsumer(
            self, f"{prefix}Consumer", stream=self.stream, stream_consumer_name=name
        )
        CfnOutput(stack, f"{prefix}ConsumerName", value=name)
        CfnOutput(stack, f"{prefix}ConsumerArn", value=consumer.stream_consumer_arn)
        self.stream_consumer_names.append(consumer.stream_consumer_name)
        return consumer
