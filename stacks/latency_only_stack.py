"""The ``latency-only`` layout, which measures an existing stream and never writes to it.

Add your own consumers to ``order_latency_stack.py``. Here, they would process every record again.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, cast

from aws_cdk import Annotations, Aws, CfnResource, CfnRule, Fn, Stack
from aws_cdk import aws_kms as kms
from constructs import Construct

from stacks.constructs import StreamAlarms
from stacks.dashboard import StageDashboard
from stacks.functions import add_latency_consumer
from stacks.shared import SharedResources
from stacks.stage import StageConfig
from stacks.stream import OrderStream

_PLACEHOLDER_ACCOUNT = "111122223333"
_PLACEHOLDER_STREAM = f"arn:aws:kinesis:us-east-1:{_PLACEHOLDER_ACCOUNT}:stream/order-events"
_ACCEPTED_FINDINGS = {
    "latest": "The age of a backlog is not latency, and this function processes no record.",
    "batch-over-6mb": "Each invocation takes all waiting records, including parts of aggregates.",
}
"""The reason for accepting each finding of ``shardlane lint``."""


class LatencyOnlyStack(Stack):
    """Compares polling with enhanced fan-out on the records of an existing stream."""

    def __init__(
        self, scope: Construct, construct_id: str, *, stage: StageConfig, **options: Any
    ) -> None:
        super().__init__(scope, construct_id, **stage.stack_arguments(options))
        stage.prepare_cdk_stage(self)
        # Use the key only to read the stream, because its policy may allow no other service.
        key_arn = stage.settings.key_arn
        key = kms.Key.from_key_arn(self, "StreamKey", key_arn) if key_arn else None
        stream_arn = stage.settings.stream_arn or self._use_placeholder_stream()
        settings = stage.settings.model_copy(update={"stream_arn": stream_arn, "key_arn": None})
        shared = SharedResources(self, replace(stage, settings=settings))
        orders = OrderStream(
            self, "Orders", settings, key=key, removal=stage.removal, with_spare_consumer=False
        )

        standard = add_latency_consumer(shared, "standard", source=orders.stream, alarms=None)
        efo = add_latency_consumer(shared, "efo", source=orders.for_lambda, alarms=None)
        for consumer in (standard, efo):
            mapping = cast(CfnResource, consumer.mapping.node.default_child)
            mapping.add_metadata("shardlane", {"acknowledged": _ACCEPTED_FINDINGS})

        alarms = shared.add_alarm_notifications(self, "AlarmTopic")
        StreamAlarms(orders, "Alarms", stream_name=orders.stream.stream_name, props=alarms)
        StageDashboard(
            self,
            stage,
            consumers={"lambda-standard": standard.watched, "lambda-efo": efo.watched},
            fan_out=[orders.for_lambda.stream_consumer_name],
            on_failure=shared.on_failure,
        )

    def _use_placeholder_stream(self) -> str:
        """Returns a placeholder ARN, and adds a rule that makes CloudFormation refuse the stack.

        Synthesis must still succeed, because ``cdk destroy`` and local runs need no stream.
        """
        message = "To deploy this stage, pass the ARN of your stream with -c stream_arn=ARN."
        Annotations.of(self).add_info(message)
        CfnRule(self, "StreamIsGiven").add_assertion(
            Fn.condition_equals(Aws.ACCOUNT_ID, _PLACEHOLDER_ACCOUNT), message
        )
        return _PLACEHOLDER_STREAM
