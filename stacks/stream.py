"""The new or existing stream of a stage, with its enhanced fan-out consumers."""

from __future__ import annotations

from typing import cast

from aws_cdk import Annotations, CfnOutput, Duration, RemovalPolicy, Stack
from aws_cdk import aws_kinesis as kinesis
from aws_cdk import aws_kms as kms
from constructs import Construct

from stacks.settings import REPLACED_STREAM_NOTE, StageSettings


class OrderStream(Construct):
    def __init__(
        self,
        scope: Construct,
        construct_id: str,
        settings: StageSettings,
        *,
        key: kms.IKey | None,
        removal: RemovalPolicy,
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
        self.for_lambda = self._add_stream_consumer("lambda", settings.lambda_efo_consumer_name)
        if with_spare_consumer:
            self.for_boto3 = self._add_stream_consumer("boto3", settings.boto3_efo_consumer_name)
        CfnOutput(Stack.of(self), "StreamName", value=self.stream.stream_name)
        CfnOutput(Stack.of(self), "StreamArn", value=self.stream.stream_arn)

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
        return consumer
