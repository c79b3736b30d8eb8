"""The resources that the consumers of a stage share."""

from __future__ import annotations

from functools import cached_property

from aws_cdk import Annotations, CfnOutput, RemovalPolicy, Stack
from aws_cdk import aws_kms as kms
from aws_cdk import aws_lambda as lambda_
from aws_cdk import aws_s3 as s3
from aws_cdk import aws_sqs as sqs

from stacks.acknowledged import accept
from stacks.constructs import (
    AlarmProps,
    AlarmTopic,
    OnFailureBucket,
    OnFailureQueue,
    ParkingLot,
    ShardlaneLayer,
)
from stacks.constructs.errors import BundleError
from stacks.constructs.function import RUNTIME, DependenciesLayer
from stacks.errors import SynthesisError
from stacks.stage import StageConfig

BUNDLING_FAILED = "Failed to bundle asset"
"""The start of the CDK's message for a ``BundleError`` that passed through Node.js."""


class SharedResources:
    """The layers, parking lot and on-failure destination that a stage's consumers share.

    Creates each resource on first use, so an invalid mapping is reported before pip runs.

    This class is not a construct, because another parent would change the logical IDs.
    """

    def __init__(self, stack: Stack, stage: StageConfig) -> None:
        self.stack = stack
        self.stage = stage
        arn = stage.settings.key_arn
        self.key = kms.Key.from_key_arn(stack, "Key", arn) if arn else None

    @cached_property
    def layers(self) -> list[lambda_.ILayerVersion]:
        """The dependencies layer and the shardlane layer, which every function uses.

        Powertools is pinned by hash so that measurements from different machines are comparable.
        """
        pins = self.stage.sources / "layers" / "dependencies"
        stack, bytecode = self.stack, self.stage.settings.bytecode
        runtime = RUNTIME if bytecode else None
        try:
            return [
                DependenciesLayer(stack, "DependenciesLayer", folder=pins, bytecode=bytecode),
                ShardlaneLayer(stack, "RuntimeLayer", with_powertools=False, bytecode_for=runtime),
            ]
        except RuntimeError as error:
            if not isinstance(error, BundleError) and BUNDLING_FAILED not in str(error):
                raise
            raise SynthesisError(str(error)) from error

    @cached_property
    def on_failure(self) -> sqs.IQueue | s3.IBucket:
        stack, settings = self.stack, self.stage.settings
        if settings.on_failure == "bucket":
            days = settings.on_failure_bucket_days
            bucket = OnFailureBucket(stack, "OnFailureBatches", retention_days=days, key=self.key)
            accept(bucket, "S1")
            CfnOutput(stack, "OnFailureBucketName", value=bucket.bucket_name)
            return bucket
        queue = OnFailureQueue(
            stack,
            "OnFailure",
            retention_days=settings.on_failure_retention_days,
            key=self.key,
            removal_policy=self.stage.removal,
        )
        CfnOutput(stack, "OnFailureQueueUrl", value=queue.queue_url)
        return queue

    @cached_property
    def lot(self) -> ParkingLot:
        settings = self.stage.settings
        return self._add_lot(self.stack, "", settings.parking_table, settings.payload_bucket)

    def add_worker_lot(self, stack: Stack, bucket: bool | str) -> ParkingLot:
        """Adds a parking lot that only the worker uses."""
        return self._add_lot(stack, "Worker", self.stage.settings.worker.parking_table, bucket)

    def add_alarm_notifications(self, stack: Stack, topic_id: str) -> AlarmProps:
        """Adds a topic if the stage has an ``alarm_email``, and returns the alarms' settings."""
        settings, topic = self.stage.settings, None
        if settings.alarm_email is not None:
            topic = AlarmTopic(stack, topic_id, email=settings.alarm_email, key=self.key)
            accept(topic.node.find_child(settings.alarm_email), "SNSRedrivePolicy")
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

    def _add_lot(
        self, stack: Stack, prefix: str, table: str | None, bucket: bool | str
    ) -> ParkingLot:
        retain = self.stage.retains_data
        lot = ParkingLot(
            stack,
            f"{prefix}Lot",
            key=self.key,
            removal_policy=RemovalPolicy.RETAIN if retain else RemovalPolicy.DESTROY,
            point_in_time_recovery=retain,
            existing_table=table,
            with_bucket=bucket,
        )
        if not retain:
            accept(lot.table, "DDB3")
        CfnOutput(stack, f"{prefix}ParkingTableName", value=lot.table.table_name)
        if lot.bucket is not None:
            accept(lot.bucket, "S1")
            CfnOutput(stack, f"{prefix}ParkingBucketName", value=lot.bucket.bucket_name)
        return lot
