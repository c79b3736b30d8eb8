"""The app's stack. It has no exports, so any setting can change in one deployment.

Construct IDs determine logical IDs, so changing one replaces a deployed resource.
"""

from __future__ import annotations

from typing import Any

from aws_cdk import Stack
from constructs import Construct

from stacks.constructs import AlarmProps, StreamAlarms
from stacks.constructs.alarms import WorkerAlarms
from stacks.dashboard import StageDashboard
from stacks.functions import add_latency_consumer, add_load_function
from stacks.shared import SharedResources
from stacks.stage import StageConfig
from stacks.stream import OrderStream
from stacks.worker import Worker


class OrderLatencyStack(Stack):
    """Compares a standard Lambda consumer with an enhanced fan-out consumer of one stream."""

    def __init__(
        self, scope: Construct, construct_id: str, *, stage: StageConfig, **options: Any
    ) -> None:
        super().__init__(scope, construct_id, **stage.stack_arguments(options))
        stage.prepare_cdk_stage(self)
        settings = stage.settings
        shared = SharedResources(self, stage)  # layers, parking table and on-failure destination
        alarms = shared.add_alarm_notifications(self, "AlarmTopic")

        # The stream, with one registered stream consumer for Lambda and one for other readers.
        orders = OrderStream(self, "Orders", settings, key=shared.key, removal=stage.removal)

        # The same handler, deployed twice. Each consumer has a function, a mapping and alarms.
        standard = add_latency_consumer(shared, "standard", source=orders.stream, alarms=alarms)
        efo = add_latency_consumer(shared, "efo", source=orders.for_lambda, alarms=alarms)
        consumers = {"lambda-standard": standard.watched, "lambda-efo": efo.watched}

        # Add your own consumers here: docs/getting-started/own-consumer.md

        StreamAlarms(orders, "Alarms", stream_name=orders.stream.stream_name, props=alarms)

        if settings.load:
            add_load_function(shared, orders.stream)
        if settings.worker.image:
            # To run your own handler, see docs/operations/worker.md#run-your-own-handler
            self._add_worker(shared, orders, alarms)

        StageDashboard(
            self,
            stage,
            stream_name=orders.stream.stream_name,
            consumers=consumers,
            fan_out=orders.stream_consumer_names,
            on_failure=shared.on_failure,
        )

    def _add_worker(
        self, shared: SharedResources, orders: OrderStream, alarms: AlarmProps, **options: Any
    ) -> Worker:
        """Adds the worker and its alarms. ``options``, such as ``vpc``, go to ``Worker``."""
        stage, settings = shared.stage, shared.stage.settings.worker
        lot = shared.lot
        if settings.parking_table:
            lot = shared.add_worker_lot(self, settings.payload_bucket or False)
        worker = Worker(
            self,
            "Worker",
            stage.settings,
            orders=orders,
            part=lot.part(stage.worker_name),
            removal=stage.removal,
            sources=stage.sources,
            **options,
        )
        WorkerAlarms(
            worker,
            "Alarms",
            stream_name=orders.stream.stream_name,
            application=stage.worker_name,
            log_group=worker.log_group.log_group_name,
            props=alarms,
            parking_table=lot.table.table_name,
        )
        return worker
