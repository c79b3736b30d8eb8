"""The course of every run: prepare, read, send, wait, record.

``Course.run`` tells it from top to bottom. What differs between the three worlds, this machine
(``local``), virtual time (``virtual``) and AWS (``aws``), is what a step does there.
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
    """``run`` once; ``result`` any time after, also when ``run`` was stopped or failed."""

    target: ClassVar[Target]
    packages: ClassVar[tuple[str, ...]] = ("shardlane", "shardlane-lab", "boto3", "botocore")
    quiet_s = 30.0
    """After the last send the run ends when every consumer has every record, or when no sample has
    come for so long."""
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
        """``journal`` is told of every sample as it comes."""
        labels = [label for label, _ in experiment.labels()]
        self.experiment = experiment
        self.progress = progress
        self.collector = Collector(name or uuid.uuid4().hex[:12], labels, journal)
        self.data: list[Datum] = []
        self.complete = False

    async def run(self) -> None:
        """Raises ``LabError`` if a part fails; nothing that was started outlives this call."""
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
        """The stream, and what has to be there before anybody reads. ``stack`` ends it."""

    @abstractmethod
    async def read(self, stack: AsyncExitStack) -> None:
        """Returns when everybody reads: nothing that is sent from now on is missed."""

    @abstractmethod
    async def send(self, stack: AsyncExitStack) -> None:
        """Until the last record is sent."""

    @abstractmethod
    async def look(self) -> None:
        """Shows how far the run is, and takes a moment. Raises what a part of it failed of."""

    async def record(self) -> None:
        """What is known only afterwards, also of a run that was stopped."""
        return

    # --- the result -----------------------------------------------------------------------------

    def result(self) -> Run:
        """What there is: all of it after a whole run, what came so far after any other."""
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
                replace(each, surfaced_throttles=collector.surfaced_throttles[each.label])
                for each in self.named
            ),
            environment={
                "python": platform.python_version(),
                **{name: version(name) for name in self.packages},
                **self.environment(),
            },
        )
        # Sorted: who looks first at one moment is left to chance.
        gauges = sorted(collector.gauges, key=lambda each: (each.at_ms, each.label))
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
    """The readers, and the producer, are processes of this machine."""

    ready_within_s = 60.0
    tick_s = 0.2

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.variables: Mapping[str, str] = {}
        """Environment of the processes."""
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
                "consumer": named.efo_consumer,
            }
            for (label, consumer), named in consumers
            if consumer.kind not in MAPPING_KINDS
        ]
        self._readers = await asyncio.gather(*(self._started(stack, each) for each in settings))

    async def start_producer(self, stack: AsyncExitStack) -> Process:
        """It sends as soon as it is ready."""
        load = asdict(self.experiment.plan())
        settings = {"kind": "producer", "label": "producer", "load": load}
        return await self._started(stack, settings)

    async def has_sent(self, producer: Process) -> None:
        await producer.finished.wait()
        if producer.died:
            raise ProcessError(producer.failure("failed"))

    async def _started(self, stack: AsyncExitStack, settings: dict[str, Any]) -> Process:
        process = Process({"stream": self.stream, **settings}, self.collector.tell)
        stack.push_async_callback(process.stop)
        await process.start(self.variables, self.ready_within_s)
        return process

    def beside(self, stack: AsyncExitStack, going_on: Coroutine[Any, Any, None]) -> None:
        """Goes on until the run ends; if it fails, so does the run."""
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
            if reader.finished.is_set():  # none does of itself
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
    """Until every consumer has every record, or no sample has come for ``quiet_s`` on the loop's
    clock. ``look`` is called in between and takes the time from one look to the next."""
    clock = asyncio.get_running_loop().time
    received, since_s = collector.received, clock()
    while not collector.all_arrived and clock() - since_s < quiet_s:
        await look()
        if collector.received != received:
            received, since_s = collector.received, clock()


async def play_events(
    experiment: Experiment, model: Kinesis, stream: str, wall_ms: Callable[[], float]
) -> None:
    """What happens to the stream from now on: faults come and go, shards split and merge."""
    clock = asyncio.get_running_loop().time
    client, start_s = InProcessKinesis(model, wall_ms), clock()
    events: list[tuple[float, FaultPlan | int]] = [
        *experiment.fault_plans(),
        *((each.at_s, each.shards) for each in experiment.reshards),
    ]
    for at_s, change in sorted(events, key=lambda event: event[0]):
        await asyncio.sleep(max(0.0, start_s + at_s - clock()))
        if isinstance(change, FaultPlan):
            model.faults = change
        else:
            shards = {"TargetShardCount": change, "ScalingType": "UNIFORM_SCALING"}
            await client.call("UpdateShardCount", {"StreamName": stream, **shards})


def shipped_consumer(label: str, kind: Kind) -> ConsumerRecord:
    """With the names that the app gives in its first stage; further ones of a kind are numbered."""
    number = label.removeprefix(kind)
    further = "" if number in ("", "-1") else number
    is_function = kind in MAPPING_KINDS
    return ConsumerRecord(
        label=label,
        kind=kind,
        function=f"order-latency-{kind.removeprefix('lambda-')}{further}" if is_function else None,
        efo_consumer=f"shardlane-dev-{kind}{further}" if kind in FAN_OUT_KINDS else None,
        mapping_uuid=str(uuid.uuid5(_UUIDS, label)) if is_function else None,
    )


_UUIDS = uuid.UUID("00000000-0000-4000-8000-000000000000")
