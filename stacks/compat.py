"""The ``four-stacks`` layout, which updates a stage of release 1cff22f in place.

Stack names, logical IDs, resource names and exports must stay as that release created them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from aws_cdk import App, CfnResource, Stack

from stacks.constructs import ConsumerAlarms, KeyedConsumer, MappingProps, StreamAlarms
from stacks.constructs.alarms import WorkerAlarms
from stacks.settings import StageSettings, stage_settings
from stacks.stage import MAX_FUNCTION_NAME, StageBuilder
from stacks.stream import OrderStream

AT_STACK_LEVEL = "Default"
"""The CDK leaves this construct ID out of logical IDs."""
LATEST_REASON = "A latency measurement must not include records from before the mapping existed."


class FourStacks(StageBuilder):
    def __init__(self, app: App, stage: str, settings: StageSettings, sources: Path) -> None:
        given = settings.model_dump(exclude_unset=True, exclude_none=True)
        defaults = {stage: _former_defaults(stage, settings)}
        super().__init__(app, stage, stage_settings(stage, defaults, given), sources)

    def build(self) -> Stack:
        settings = self._settings
        stack = self._new_stack("stream", "the stream and its consumers")
        orders = OrderStream(stack, AT_STACK_LEVEL, settings, key=self._key, removal=self._removal)
        consumers = self._consumers(orders, alarms=None)
        for consumer in consumers.values():
            if consumer.props.starting_position == "LATEST":  # read by `shardlane lint`
                mapping = cast(CfnResource, consumer.mapping.node.default_child)
                mapping.add_metadata("shardlane", {"acknowledged": {"latest": LATEST_REASON}})
        if settings.load:
            name = f"{settings.service_name.replace('.', '-')}-load"
            self._load(orders.stream, name=name[-MAX_FUNCTION_NAME:])
        self._observability(consumers)
        if settings.worker.image:
            stack = self._new_stack("worker", "the long-running consumer")
            lot = self._worker_lot(stack, settings.worker.payload_bucket or settings.payload_bucket)
            self._worker(stack, AT_STACK_LEVEL, orders, lot)
        return self._stack

    def _observability(self, consumers: Mapping[str, KeyedConsumer]) -> None:
        """Uses literal names, because an export cannot change while another stack imports it."""
        settings = self._settings
        stack = self._new_stack("observability", "dashboard and alarms")
        props = self._alarm_props(stack, "Alarms")
        stream = settings.stream_name or str(settings.stream_arn).rpartition("/")[2]
        fan_out = [str(settings.lambda_efo_consumer_name), str(settings.boto3_efo_consumer_name)]
        watched = {
            label: replace(
                consumers[label].watched,
                function_name=str(function.function_name),
                stream_name=stream,
                stream_consumer_name=stream_consumer,
            )
            for label, function, stream_consumer in (
                ("lambda-standard", settings.standard, None),
                ("lambda-efo", settings.efo, fan_out[0]),
            )
        }
        for label, each in watched.items():
            ConsumerAlarms(stack, f"{label}-alarms", each, props)
        if settings.worker.image:
            name = self._worker_name
            WorkerAlarms(stack, "worker-alarms", stream_name=stream, application=name, props=props)
        StreamAlarms(stack, "stream-alarms", stream_name=stream, props=props)
        self._dashboard(stack, watched, fan_out)

    def _new_stack(self, suffix: str, contents: str) -> Stack:
        return Stack(self._app, f"{self._name}-{suffix}", description=f"shardlane: {contents}")

    def _function_stack(self) -> Stack:
        return self._new_stack("consumers", "the consumers and their mappings")

    def _position_suffix(self, props: MappingProps) -> str:
        return ""

    def _log_group_name(self, function_name: str | None) -> str:
        return f"/aws/lambda/{function_name}"


def _former_defaults(stage: str, settings: StageSettings) -> dict[str, Any]:
    defaults: dict[str, Any] = {
        "lambda_efo_consumer_name": "order-events-lambda-efo",
        "boto3_efo_consumer_name": "order-events-boto3-efo",
        "worker": {"name": "order-worker"},
        "dashboard_name": f"shardlane-{stage}",
        "alarm_name_prefix": "",
        "parked_keys_threshold": 1,
    }
    if settings.stream_arn is None:
        defaults["stream_name"] = "order-events"
    for kind, function in (("standard", settings.standard), ("efo", settings.efo)):
        name = function.function_name or f"order-latency-{kind}"
        defaults[kind] = {
            "function_name": name,
            "parking_consumer": name,
            "mapping": {"starting_position": "LATEST"},
        }
    return defaults
