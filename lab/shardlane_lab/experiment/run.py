"""The steps of every run: prepare, read, send, wait and record.

``Course.run`` shows them in order. The modules ``local``, ``virtual`` and ``aws`` implement the
steps for this machine, virtual time and AWS.
"""

from __future__ import annotations

import asyncio
import platform
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, replace
from importlib.metadata import version
from typing import Any, ClassVar

from shardlane_lab.errors import ProcessError
from shardlane_lab.experiment.file import FAN_OUT_KINDS, MAPPING_KINDS, Experiment
from shardlane_lab.experiment.process import Process
from shardlane_lab.experiment.progress import Collector, Progress
from shardlane_lab.experiment.published import outside_measured_range
from shardlane_lab.experiment.record import (
    ConsumerRecord,
    Kind,
    Run,
    RunRecord,
    Sample,
    Target,
)
from shardlane_lab.kinesis.client import InProcessKinesis
from shardlane_lab.kinesis.faults import FaultPlan
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.metric import Datum, MinuteStatistic, per_minute
from shardlane_lab.virtual_time import end_task


class Course(ABC):
    """One run. Call ``run`` once. ``result`` is available even if ``run`` was stopped or failed."""

    target: ClassVar[Target]
    packages: ClassVar[tuple[str, ...]] = ("shardlane", "shardlane-lab", "boto3", "botocore")
    quiet_s = 30.0
    """After the last send, the run ends when every consumer has every record, or when no sample has
    arrived for this long."""
    stream: str
    named: Sequence[ConsumerRecord]
    """Every consumer, in the experiment's order."""

    def __init__(
        self,
        experiment: Experiment,
        progress: Progress,
        journal: Callable[[Sample], object] | None = None,
        name: str = "",
    ) -> None:
        """``journal`` is called with each sample as it arrives."""
        labels = [label for label, _ in experiment.labels()]
        self.experiment = experiment
        self.progress = progress
        self.collector = Collector(name or uuid.uuid4().hex[:12], labels, journal)
        self.data: list[Datum] = []
        self.complete = False

    async def run(self) -> None:
        """Runs the steps of the experiment in order.

        Raises ``LabError`` if a step fails. Everything that it started is stopped on return.
        """
        try:
            async with AsyncExitStack() as stack:
                await self.prepare(stack)
                await self.read(stack)
                self.progress.say("consumers are ready; sending records")
                await self.send(stack)
                await until_received(self.collector, self.quiet_s, self.look)
                self.complete = self.collector.has_ended
        finally:
            await self.record()
        for remark in self.collector.remarks[:10]:
            self.progress.say(remark)

    @abstractmethod
    async def prepare(self, stack: AsyncExitStack) -> None:
        """Creates the stream and the other resources, and registers their cleanup with
        ``stack``."""

    @abstractmethod
    async def read(self, stack: AsyncExitStack) -> None:
        """Starts the consumers, and returns once they will receive any record that is sent."""

    @abstractmethod
    async def send(self, stack: AsyncExitStack) -> None:
        """Sends the load, and returns after its last record."""

    @abstractmethod
    async def look(self) -> None:
        """Updates the progress and waits briefly. Raises the error of any part that has failed."""

    async def record(self) -> None:
        """Collects data that is available only after the run, even if the run was stopped."""
        return

    # --- the result -----------------------------------------------------------------------------

    def result(self) -> Run:
        """Returns the data collected so far, which is partial unless the run has completed."""
        experiment, collector = self.experiment, self.collector
        start_ms = collector.started_ms or self.now_ms()
        record = RunRecord(
            name=experiment.name,
            title=experiment.title,
            target=self.target,
            stream=self.stream,
            started_ms=start_ms,
            seconds=experiment.seconds,
            rate_per_s=experiment.mean_rate_per_s,
            sent=len(collector.sent),
            first_put_ms=collector.first_put_ms,
            resends=collector.resends,
            producer_failures=collector.producer_failures,
            complete=self.complete,
            published_round=experiment.published_round,
            consumers=tuple(
                replace(consumer, surfaced_throttles=collector.surfaced_throttles[consumer.label])
                for consumer in self.named
            ),
            environment={
                "python": platform.python_version(),
                **{name: version(name) for name in self.packages},
                **self.environment(),
            },
        )
        # Sort by label too, because gauges with the same time arrive in an arbitrary order.
        gauges = sorted(collector.gauges, key=lambda gauge: (gauge.at_ms, gauge.label))
        return Run(record, collector.all_samples(), self.statistics(start_ms), gauges)

    def environment(self) -> Mapping[str, Any]:
        return described(self.experiment)

    def statistics(self, start_ms: float) -> list[MinuteStatistic]:
        return per_minute(self.data, start_ms)

    def now_ms(self) -> float:
        return time.time_ns() / 1e6


def described(experiment: Experiment) -> dict[str, Any]:
    """The settings that ``run.json`` records for a run on the local Kinesis."""
    return {
        **experiment.service.model_dump(),
        "experiment": experiment.model_dump(mode="json", exclude_defaults=True),
        "outside_measured_range": outside_measured_range(experiment),
    }


class InProcesses(Course):
    """A run whose readers and producer are child processes on this machine."""

    ready_within_s = 60.0
    tick_s = 0.2

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.variables: Mapping[str, str] = {}
        """The environment variables of the child processes."""
        self._readers: list[Process] = []
        self._tasks: list[asyncio.Task[None]] = []

    async def read(self, stack: AsyncExitStack) -> None:
        consumers = zip(self.experiment.labels(), self.named, strict=True)
        settings = [
            {
                "kind": consumer.kind,
                "label": label,
                "interval_ms": consumer.interval_ms,
                "workers": consumer.workers,
                "consumer": resources.efo_consumer,
            }
            for (label, consumer), resources in consumers
            if consumer.kind not in MAPPING_KINDS
        ]
        self._readers = await asyncio.gather(
            *(self._start_process(stack, reader_settings) for reader_settings in settings)
        )

    async def start_producer(self, stack: AsyncExitStack) -> Process:
        """Starts the producer, which begins to send as soon as it is ready."""
        load = asdict(self.experiment.plan())
        settings = {"kind": "producer", "label": "producer", "load": load}
        return await self._start_process(stack, settings)

    async def has_sent(self, producer: Process) -> None:
        await producer.finished.wait()
        if producer.died:
            raise ProcessError(producer.failure("failed"))

    async def _start_process(self, stack: AsyncExitStack, settings: dict[str, Any]) -> Process:
        process = Process({"stream": self.stream, **settings}, self.collector.tell)
        stack.push_async_callback(process.stop)
        await process.start(self.variables, self.ready_within_s)
        return process

    def beside(self, stack: AsyncExitStack, going_on: Coroutine[Any, Any, None]) -> None:
        """Runs a background task until the run ends. If the task fails, so does the run."""
        task = asyncio.create_task(going_on)
        self._tasks.append(task)
        stack.push_async_callback(end_task, task)

    async def until_done(self, sending: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(sending)
        try:
            while not task.done():
                await self.look()
            await task
        finally:
            await end_task(task)

    async def look(self) -> None:
        for reader in self._readers:
            if reader.finished.is_set():  # A reader exits early only if it fails.
                raise ProcessError(reader.failure("exited before the run finished"))
        for task in self._tasks:
            if task.done():
                task.result()
        started_ms = self.collector.started_ms
        elapsed_s = 0.0 if started_ms is None else time.time() - started_ms / 1000
        self.progress.update(self.collector, elapsed_s, self.experiment.seconds)
        await asyncio.sleep(self.tick_s)


async def until_received(
    collector: Collector, quiet_s: float, look: Callable[[], Awaitable[object]]
) -> None:
    """Waits until every consumer has every record, or no sample has arrived for ``quiet_s`` of loop
    time. ``look`` is awaited between checks, and determines their interval."""
    clock = asyncio.get_running_loop().time
    sample_count, since_s = collector.received, clock()
    while not collector.all_arrived and clock() - since_s < quiet_s:
        await look()
        if collector.received != sample_count:
            sample_count, since_s = collector.received, clock()


async def play_events(
    experiment: Experiment, model: Kinesis, stream: str, wall_ms: Callable[[], float]
) -> None:
    """Applies the experiment's faults and shard count changes at their times, counted from now."""
    clock = asyncio.get_running_loop().time
    client, start_s = InProcessKinesis(model, wall_ms), clock()
    events: list[tuple[float, FaultPlan | int]] = [
        *experiment.fault_plans(),
        *((reshard.at_s, reshard.shards) for reshard in experiment.reshards),
    ]
    for at_s, change in sorted(events, key=lambda event: event[0]):
        await asyncio.sleep(max(0.0, start_s + at_s - clock()))
        if isinstance(change, FaultPlan):
            model.faults = change
        else:
            shards = {"TargetShardCount": change, "ScalingType": "UNIFORM_SCALING"}
            await client.call("UpdateShardCount", {"StreamName": stream, **shards})


def shipped_consumer(label: str, kind: Kind) -> ConsumerRecord:
    """Returns a consumer with the resource names that the CDK app uses in its dev stage. The second
    and later consumers of a kind get a number at the end of those names."""
    number = label.removeprefix(kind)
    suffix = "" if number in ("", "-1") else number
    is_function = kind in MAPPING_KINDS
    return ConsumerRecord(
        label=label,
        kind=kind,
        function=f"order-latency-{kind.removeprefix('lambda-')}{suffix}" if is_function else None,
        efo_consumer=f"shardlane-dev-{kind}{suffix}" if kind in FAN_OUT_KINDS else None,
        mapping_uuid=str(uuid.uuid5(_UUIDS, label)) if is_function else None,
    )


_UUIDS = uuid.UUID("00000000-0000-4000-8000-000000000000")
