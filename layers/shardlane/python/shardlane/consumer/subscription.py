"""The public face of the long-running consumer, and how the parts of a run are put together.

A run: ``LeaseCoordinator`` takes leases; for each, a ``ShardConsumer`` reads the shard into the
``Channel``, from where workers take records for the handler, and checkpoints what is settled.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from dataclasses import replace
from functools import partial
from typing import Any

from shardlane.consumer.channel import Channel
from shardlane.consumer.config import Tuning
from shardlane.consumer.control_plane import PatientCaller, identified
from shardlane.consumer.errors import ConsumerError
from shardlane.consumer.failures import Failures
from shardlane.consumer.kinesis import Boto3Kinesis, KinesisPort
from shardlane.consumer.leases import LeaseStore, MemoryLeaseStore
from shardlane.consumer.leases.coordinator import LeaseCoordinator
from shardlane.consumer.position import Position
from shardlane.consumer.reader import Service
from shardlane.consumer.shard_consumer import ShardConsumer
from shardlane.consumer.shard_sync import ShardSync, StreamRecreated
from shardlane.consumer.source import Source
from shardlane.consumer.stats import Counters, RunResult, Stats, StatsSink
from shardlane.consumer.threads import loop_caller
from shardlane.consumer.worker_pools import (
    ONE_LOOP,
    BatchHandler,
    BatchWorker,
    Handler,
    TaskWorkers,
    ThreadWorkers,
    WorkerPlan,
    WorkerPool,
    batch_call,
    in_batches,
)
from shardlane.errors import SettingsError
from shardlane.parking.redrive import Redriven
from shardlane.parking.stores import key_hash
from shardlane.policy import FailurePolicy, OnFailure, Policies
from shardlane.record import Record
from shardlane.workers import is_async

_log = logging.getLogger(__name__)

_STALLED_S = 10.0
"""Without a lease table that works: nothing is read then, and that counts as lag."""


MOST_BATCH = 10_000
MakePool = Callable[[Channel, Failures], WorkerPool]


class Subscription:
    """Delivers the records of a stream to a handler, at least once, in the order of each key.

    One run at a time. Subscriptions of one stream with the same leases share its shards.
    """

    def __init__(
        self,
        stream: str,
        *,
        source: Source | None = None,
        leases: LeaseStore | None = None,
        start: Position | None = None,
        on_failure: OnFailure | None = None,
        kinesis: KinesisPort | None = None,
        report_to: StatsSink | None = None,
        tuning: Tuning | None = None,
    ) -> None:
        """``stream``: name or ARN. ``source``: default polling every 200 ms. ``leases``: default
        in memory. ``start``: where shards start that have no lease yet; default latest.
        ``on_failure``: default ``FailurePolicy.stop()``. ``kinesis``: the port to the service,
        which the caller closes; default boto3 as the environment configures it. ``report_to``:
        gets the stats every minute (see ``Tuning``), and once more at the end.

        Raises ``SettingsError`` before anything is sent.
        """
        if not stream:
            raise SettingsError("a subscription needs the name or the ARN of a stream")
        self.stream = stream
        self.source = source if source is not None else Source.polling()
        self.leases = leases if leases is not None else MemoryLeaseStore()
        self.start = start if start is not None else Position.latest()
        self.policies = Policies(on_failure if on_failure is not None else FailurePolicy.stop())
        self.tuning = tuning if tuning is not None else Tuning()
        self.report_to = report_to
        self._kinesis = kinesis
        self._run: _Run | None = None
        self._stop: asyncio.Event | None = None
        self._stop_from_anywhere: Callable[[], None] = _nobody
        self._has_run = False
        self._stopped_early = False
        """Before its first run began: a task made for ``run`` begins later, and a signal may come
        at any time."""

    async def run(self, handler: Handler, plan: WorkerPlan = ONE_LOOP) -> RunResult:
        """Calls ``handler(record)`` for every record until ``stop`` is called.

        Without a plan one record at a time, in arrival order; ``workers(8)`` up to eight at once
        without order, ``workers(8, by_key)`` with the order of keys. A plain handler runs in
        threads, an async one on the event loop.
        """
        call = plan.checked(handler)

        async def call_here(record: Record) -> Any:
            return call(record)

        def pool(channel: Channel, failures: Failures) -> WorkerPool:
            if is_async(handler):
                return TaskWorkers(channel, failures, call, plan.count)
            if self.tuning.environment.has_threads:
                return ThreadWorkers(channel, failures, call, plan.count)
            return TaskWorkers(channel, failures, call_here, plan.count)

        return await self._runs(plan, pool)

    async def run_batches(
        self, handler: BatchHandler, *, size: int = 100, wait_ms: float = 50
    ) -> RunResult:
        """Calls ``handler(records)`` with up to ``size`` records, or with what has arrived
        ``wait_ms`` after the first of them, one batch at a time, until ``stop`` is called."""
        if isinstance(size, bool) or not isinstance(size, int) or not 1 <= size <= MOST_BATCH:
            raise SettingsError(f"size={size!r}: allowed are 1 to {MOST_BATCH}")
        if wait_ms < 0:
            raise SettingsError(f"wait_ms={wait_ms!r}: allowed is 0 or more milliseconds")
        call = batch_call(handler, threads=self.tuning.environment.has_threads)

        def pool(channel: Channel, failures: Failures) -> WorkerPool:
            return BatchWorker(channel, failures, call, size, wait_ms / 1000)

        return await self._runs(in_batches(size), pool)

    def stop(self) -> None:
        """Ends the run: reading stops, what has started is finished, leases are given up. Before
        the first run it makes that one end as soon as it begins. May be called from any thread and
        from a signal handler; again, it does nothing."""
        self._stopped_early = self._stopped_early or not self._has_run
        self._stop_from_anywhere()

    async def seek(self, position: Position) -> tuple[str, ...]:
        """Moves the shards that this process holds to another position, and returns which.

        What was read before is discarded, and what still runs of it moves no checkpoint. Shards
        that other processes hold, and parents that are finished, stay as they are.
        """
        if self._run is None:
            raise ConsumerError("seek moves a running subscription: call run first")
        return await self._run.seek(position)

    async def redrive(self, keys: Collection[str] | None = None) -> dict[str, Redriven]:
        """Tries parked records again now: of these partition keys, or of all that are due.
        (Those are tried by themselves, too, once a minute.) Returns what came of each key, by its
        hash (``shardlane.parking.stores.key_hash``).

        Raises ``ConsumerError`` if nothing runs or nothing is parked, ``StoreUnavailable`` if the
        lot does not answer.
        """
        if self._run is None:
            raise ConsumerError("redrive hands records to a running handler: call run first")
        if self.policies.lot is None:
            raise ConsumerError("there is nothing to redrive: on_failure does not park")
        return await self._run.failures.redrive(None if keys is None else [*map(key_hash, keys)])

    def stats(self) -> Stats:
        """How it is doing now. Raises ``ConsumerError`` if it does not run."""
        if self._run is None:
            raise ConsumerError("there are no stats: the subscription does not run")
        return self._run.stats()

    # --- inside -----------------------------------------------------------------------------

    async def _runs(self, plan: WorkerPlan, make_pool: MakePool) -> RunResult:
        if self._stop is not None:
            raise ConsumerError("the subscription runs already: make another one")
        kinesis = self._kinesis if self._kinesis is not None else Boto3Kinesis()
        self._stop = asyncio.Event()
        self._stop_from_anywhere = loop_caller(asyncio.get_running_loop())(self._stop.set)
        self._has_run = True
        if self._stopped_early:
            self._stopped_early = False
            self._stop.set()
        if not self.leases.is_shared:
            _log.warning(
                "leases are kept in memory: every process reads every shard, and after a restart "
                "the shards start as if for the first time"
            )
        try:
            while True:
                self._run = _Run(self, kinesis, plan, make_pool)
                try:
                    return await self._run.run(self._stop)
                except StreamRecreated as recreated:
                    _log.error("%s; starting on the new stream", recreated)
        finally:
            self._stop = self._run = None
            self._stop_from_anywhere = _nobody
            if self._kinesis is None:
                await kinesis.close()


def _nobody() -> None:
    """Nothing runs."""


class _Run:
    """One run of a subscription. Nothing is asked of the service before ``run``."""

    def __init__(
        self, asked: Subscription, kinesis: KinesisPort, plan: WorkerPlan, make_pool: MakePool
    ) -> None:
        self._asked = asked
        self._kinesis = kinesis
        self._timings = asked.tuning.timings
        self._environment = environment = asked.tuning.environment
        self._clock_s = asyncio.get_running_loop().time
        self._began_s = self._clock_s()
        self._me = environment.owner()
        self.counters = Counters()
        self._channel = plan.channel(asked.tuning.bounds, self._clock_s)
        self.failures = Failures(
            self._channel, asked.policies, self.counters, self._clock_s, environment
        )
        self._workers = make_pool(self._channel, self.failures)
        self._sync: ShardSync
        self._coordinator: LeaseCoordinator | None = None

    async def run(self, stop: asyncio.Event) -> RunResult:
        """Consumes until ``stop`` is set; then finishes what has started and gives the leases up.

        Raises what no waiting will cure, after the same winding up.
        """
        preparing = asyncio.create_task(self._prepare())
        stopping = asyncio.create_task(stop.wait())
        reporting = asyncio.create_task(self._report())
        try:
            await asyncio.wait([preparing, stopping], return_when=asyncio.FIRST_COMPLETED)
            if preparing.done() and not stop.is_set():
                self._coordinator = preparing.result()
                await self._consume(self._coordinator, stopping)
            return self._result()
        finally:
            await _cancelled(preparing, stopping, reporting)
            self._tell()
            self.failures.close()

    async def _prepare(self) -> LeaseCoordinator:
        """Everything that needs an answer before the first lease can be taken."""
        asked, timings, random = self._asked, self._timings, self._environment.random
        caller = PatientCaller(self._kinesis, random)
        stream = await identified(caller, asked.stream)
        read = await asked.source.reader(
            Service(self._kinesis, stream.arn, random),
            caller,
            fresh_s=timings.renewal_s,
            alone=not asked.leases.is_shared,
        )
        table = await asked.leases.open(stream, timings.answer_s)
        self.failures.owner_check = lambda shard_id: table.owner_check(shard_id, self._me)
        self._sync = ShardSync(
            stream=stream, start=asked.start, caller=caller, table=table, timings=timings
        )
        consumer_of = partial(
            ShardConsumer,
            sync=self._sync,
            channel=self._channel,
            read_shard=read,
            learn_parked_keys=self.failures.learn,
            abandon=self._workers.abandon,
            counters=self.counters,
            random=random,
        )
        return LeaseCoordinator(
            me=self._me,
            sync=self._sync,
            consumer_of=consumer_of,
            counters=self.counters,
            random=random,
        )

    async def _consume(self, coordinator: LeaseCoordinator, stopping: asyncio.Task[Any]) -> None:
        self._workers.start()
        syncing = asyncio.create_task(self._sync.run())
        workers_failing = asyncio.create_task(self._workers.failed())
        work = (
            asyncio.create_task(coordinator.run()),
            syncing,
            asyncio.create_task(coordinator.failed()),
            workers_failing,
            asyncio.create_task(self.failures.redrive_for_ever()),
        )
        try:
            await asyncio.wait([*work, stopping], return_when=asyncio.FIRST_COMPLETED)
            await _cancelled(syncing)
            if not workers_failing.done():  # without them nothing that has started can finish
                await asyncio.gather(
                    coordinator.stop(), self.failures.stop_redriving(self._timings.drain_s)
                )
            for task in work:
                if task.done() and not task.cancelled():
                    task.result()
        finally:
            await _cancelled(*work)
            await self._workers.stop()
            await coordinator.abort()

    async def seek(self, position: Position) -> tuple[str, ...]:
        """Moves the held shards that the position is about; returns those that were moved."""
        start_ms = position.start_ms(self._kinesis.service_ms())
        held = {} if self._coordinator is None else self._coordinator.shards
        asked = [held[x] for x in held if position.shard_id in (None, x)]
        moved = await asyncio.gather(
            *(shard.seek(position.checkpoint_for(shard.shard_id), start_ms) for shard in asked)
        )
        return tuple(shard.shard_id for shard, done in zip(asked, moved, strict=True) if done)

    # --- how it is doing --------------------------------------------------------------------

    def stats(self) -> Stats:
        now_s, wall_ms = self._clock_s(), self._environment.wall_ms()
        patience_s, coordinator = self._asked.source.patience_s, self._coordinator
        shards = () if coordinator is None else tuple(coordinator.shards.values())
        stalled_s = now_s - (self._began_s if coordinator is None else coordinator.worked_s)
        return Stats(
            counters=self._counted(),
            shards=tuple(
                shard.stats(now_s, wall_ms, patience_s)
                for shard in sorted(shards, key=lambda shard: shard.shard_id)
            ),
            channel_depth=self._channel.waiting,
            keys_aside=self._channel.keys_aside,
            held=tuple(self.failures.held),
            stalled_ms=stalled_s * 1000 if stalled_s > _STALLED_S else 0.0,
        )

    def _counted(self) -> Counters:
        channel = self._channel
        channel.settle()  # what workers have noted without the lock
        return replace(self.counters, handled=channel.handled, outside_range=channel.outside_range)

    def _result(self) -> RunResult:
        undrained = () if self._coordinator is None else tuple(self._coordinator.undrained)
        for each in undrained:
            _log.warning("%s: given up with %d handlers running", each.shard_id, each.running)
        return RunResult(self._counted(), undrained)

    async def _report(self) -> None:
        while True:
            await asyncio.sleep(self._asked.tuning.report_s)
            self._tell()

    def _tell(self) -> None:
        if self._asked.report_to is None:
            return
        try:
            self._asked.report_to.take(self.stats(), self._environment.wall_ms())
        except Exception as error:  # somebody else's code, and no reason to stop consuming
            _log.warning("the stats could not be reported: %r", error)


async def _cancelled(*tasks: asyncio.Task[Any]) -> None:
    """Cancels them and waits until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
