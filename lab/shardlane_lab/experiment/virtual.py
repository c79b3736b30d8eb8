"""A run in virtual time, with the model of the service and the library's real code.

The same experiment always produces identical files. ``shardlane_lab.predict`` has a faster model of
the same behavior, and a test checks that the two agree.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from contextlib import AsyncExitStack
from dataclasses import asdict
from functools import partial
from random import Random
from typing import Any

from shardlane.consumer import Source, Tuning
from shardlane.consumer.config import Environment
from shardlane_lab.aws.functions import InProcessFunction
from shardlane_lab.aws.mapping import (
    EventSourceMapping,
    PollTiming,
    create_stream,
    register_consumer,
)
from shardlane_lab.aws.mapping_config import RECOMMENDED, MappingIdentity
from shardlane_lab.errors import ExperimentError
from shardlane_lab.experiment.file import (
    FAN_OUT_KINDS,
    MAPPING_KINDS,
    Consumer,
    Experiment,
)
from shardlane_lab.experiment.progress import Progress
from shardlane_lab.experiment.readers import (
    GetRecordsLoop,
    InProcessPort,
    LibraryConsumer,
    Receiver,
    SubscribeLoop,
    produce,
)
from shardlane_lab.experiment.record import ConsumerRecord, Sample
from shardlane_lab.experiment.retries import RETRY_CALIBRATIONS, SdkClient
from shardlane_lab.experiment.run import Course, play_events, shipped_consumer
from shardlane_lab.experiment.simulated_functions import (
    TIMEOUT_S,
    WORKERS,
    OrderLatency,
    ParkingOrderLatency,
    function_metrics,
)
from shardlane_lab.experiment.volume import ROUND_TRIP_MS
from shardlane_lab.kinesis.client import InProcessKinesis
from shardlane_lab.kinesis.limits import Caller, Delays
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.virtual_time import EPOCH_MS, wall_ms

READING_BEFORE_S = 3.0
"""How long the consumers run before the first record is sent."""
SHOW_EVERY_S = 5.0
OVERHEAD_S = 0.005
"""The duration of an invocation, excluding the time in the handler."""


class SimulatedRun(Course):
    target = "simulated"
    packages = ("shardlane", "shardlane-lab")
    quiet_s = 120.0

    def __init__(
        self,
        experiment: Experiment,
        progress: Progress,
        journal: Callable[[Sample], object] | None = None,
        *,
        calibration: str = "H0",
    ) -> None:
        seed = experiment.service.seed
        super().__init__(experiment, progress, journal, f"{experiment.name}-{seed}")
        self.stream = "order-events"
        self._calibration = calibration
        self.named = [
            shipped_consumer(label, consumer.kind) for label, consumer in experiment.labels()
        ]
        self._measured = experiment.service.delays == "measured"
        self._model = Kinesis(
            delays=Delays.measured() if self._measured else Delays.none(),
            seed=seed,
            observer=self.data.append,
        )
        self._client = InProcessKinesis(self._model, wall_ms)
        self._library: list[LibraryConsumer] = []
        self._incidents: list[Callable[[], Coroutine[Any, Any, None]]] = []

    async def prepare(self, stack: AsyncExitStack) -> None:
        count = sum(consumer.kind in FAN_OUT_KINDS for consumer in self.named)
        max_count = self._model.account.limits.consumers_per_stream
        if max_count is not None and count > max_count:
            raise ExperimentError(
                f"consumers: a stream can have at most {max_count} enhanced fan-out consumers, "
                f"got {count}"
            )
        self._stream_arn = await create_stream(
            self._client, self.stream, shards=self.experiment.shards
        )
        self._group = await stack.enter_async_context(asyncio.TaskGroup())

    async def read(self, stack: AsyncExitStack) -> None:
        consumers = [consumer for _, consumer in self.experiment.labels()]
        readers = [
            await self._prepare_reader(resources, consumer)
            for resources, consumer in zip(self.named, consumers, strict=True)
        ]
        self._start_tasks(stack, *readers)
        await asyncio.sleep(READING_BEFORE_S)

    def _start_tasks(self, stack: AsyncExitStack, *coroutines: Coroutine[Any, Any, None]) -> None:
        for coroutine in coroutines:
            stack.callback(self._group.create_task(coroutine).cancel)

    async def send(self, stack: AsyncExitStack) -> None:
        events = play_events(self.experiment, self._model, self.stream, wall_ms)
        self._start_tasks(
            stack,
            self._show_progress(),
            events,
            *(worker.tell_gauges() for worker in self._library),
        )
        self._start_tasks(stack, *(run_incident() for run_incident in self._incidents))
        client = self._create_sdk_client("producer")
        await produce(self.experiment.plan(), client, self.stream, self.collector.tell, wall_ms)

    async def look(self) -> None:
        await asyncio.sleep(1.0)

    async def _show_progress(self) -> None:
        start_s = asyncio.get_running_loop().time()
        while True:
            await asyncio.sleep(SHOW_EVERY_S)
            elapsed_s = asyncio.get_running_loop().time() - start_s
            self.progress.update(self.collector, elapsed_s, self.experiment.seconds)

    # --- consumers ------------------------------------------------------------------------------

    async def _prepare_reader(
        self, resources: ConsumerRecord, consumer: Consumer
    ) -> Coroutine[Any, Any, None]:
        """Sets up a consumer, and returns the coroutine that runs it."""
        receiver = Receiver(resources.label, self.collector.tell, wall_ms)
        arn = None
        if consumer.kind in FAN_OUT_KINDS:
            assert resources.efo_consumer is not None
            arn = await register_consumer(self._client, self._stream_arn, resources.efo_consumer)
        if consumer.kind in MAPPING_KINDS:
            return self._create_mapping(resources, consumer, receiver, arn).run()
        if consumer.kind.startswith("shardlane-"):
            self._library.append(self._create_library_consumer(resources, consumer, receiver))
            return self._library[-1].run()
        client = self._create_sdk_client(f"{resources.label}/retries")
        if arn is not None:
            return SubscribeLoop(receiver, client, self.stream, arn).run()
        # Enforce a minimum pause if the service has no delays. Otherwise, a throttled loop would
        # never wait, and virtual time would stop.
        interval_ms = max(consumer.interval_ms, 0 if self._measured else ROUND_TRIP_MS)
        poller = GetRecordsLoop(receiver, client, self.stream, interval_ms / 1000)
        await poller.open()
        return _start_after(self._create_random(f"{resources.label}/start").random(), poller)

    def _create_library_consumer(
        self, resources: ConsumerRecord, consumer: Consumer, receiver: Receiver
    ) -> LibraryConsumer:
        environment = Environment(
            owner=lambda: f"shardlane/{resources.label}",
            wall_ms=wall_ms,
            random=self._create_random(resources.label),
            has_threads=False,
        )
        return LibraryConsumer(
            receiver,
            InProcessPort(self._client, wall_ms),
            self.stream,
            Source.fan_out(resources.efo_consumer)
            if resources.efo_consumer
            else Source.polling(consumer.interval_ms / 1000),
            consumer.workers,
            Tuning(environment=environment),
        )

    def _create_function(
        self, name: str, consumer: Consumer, receiver: Receiver
    ) -> InProcessFunction:
        workers = consumer.workers if "workers" in consumer.model_fields_set else WORKERS
        random = self._create_random(f"{receiver.label}/backoff")
        metrics = partial(function_metrics, receiver.label, name, self.data.append)
        deploy = partial(
            InProcessFunction,
            wall_ms=wall_ms,
            name=name,
            timeout_s=TIMEOUT_S,
            duration_s=OVERHEAD_S,
            observer=self.data.append,
        )
        if (failing_key := self.experiment.failing_key) is None:
            return deploy(handler=OrderLatency(receiver, workers, random, metrics()).handler)
        code = ParkingOrderLatency(receiver, workers, random, metrics, failing_key)
        function = deploy(handler=code.handler)
        self._incidents.append(partial(code.run_incident, function.invoke))
        return function

    def _create_mapping(
        self, resources: ConsumerRecord, consumer: Consumer, receiver: Receiver, arn: str | None
    ) -> EventSourceMapping:
        assert resources.function is not None
        assert resources.mapping_uuid is not None
        function = self._create_function(resources.function, consumer, receiver)
        identity = MappingIdentity(
            uuid=resources.mapping_uuid,
            function_name=function.name,
            stream_arn=self._stream_arn,
            consumer_arn=arn,
        )
        return EventSourceMapping(
            config=self.experiment.mapping.over(RECOMMENDED),
            identity=identity,
            kinesis=InProcessKinesis(self._model, wall_ms, self._choose_caller(arn)),
            invoke=function.invoke,
            wall_ms=wall_ms,
            observer=self.data.append,
            destination=_discard_message,
            rng=self._create_random(f"{resources.label}/mapping"),
            timing=PollTiming.measured() if self._measured else PollTiming.exact(),
        )

    def _choose_caller(self, arn: str | None) -> Caller:
        """Returns the caller type that determines whether the local Kinesis throttles a mapping.

        A single standard mapping is never throttled, as in the published measurement. There is no
        such evidence for several mappings, so they are throttled like other clients.
        """
        standard_count = sum(consumer.kind == "lambda-standard" for consumer in self.named)
        return Caller.API if arn is None and standard_count > 1 else Caller.EVENT_SOURCE_MAPPING

    def _create_sdk_client(self, purpose: str) -> SdkClient:
        return SdkClient(
            self._client, self._create_random(purpose).random, RETRY_CALIBRATIONS[self._calibration]
        )

    def _create_random(self, purpose: str) -> Random:
        """Returns a separate generator for each purpose, so that an additional draw for one purpose
        does not change the others."""
        return Random(f"{self.experiment.service.seed}/{purpose}")

    # --- the result -----------------------------------------------------------------------------

    def now_ms(self) -> float:
        return EPOCH_MS

    def environment(self) -> Mapping[str, Any]:
        config = asdict(self.experiment.mapping.over(RECOMMENDED))
        return {
            "model": "service",
            "calibration": self._calibration,
            **super().environment(),
            "mappings": {
                consumer.label: config for consumer in self.named if consumer.mapping_uuid
            },
        }


async def _start_after(seconds: float, poller: GetRecordsLoop) -> None:
    """Starts a poller after a delay, because real processes do not start simultaneously."""
    await asyncio.sleep(seconds)
    await poller.run()


async def _discard_message(message: dict[str, Any]) -> None:
    """An on-failure destination that discards its messages."""
