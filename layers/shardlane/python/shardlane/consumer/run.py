"""Connects the parts of one run of a subscription.

The ``LeaseCoordinator`` takes leases. For each lease, a ``ShardConsumer`` reads the shard into the
``Channel`` and checkpoints what is settled. A ``WorkerPool`` takes records from the channel and
calls the handler. ``WorkerFailures`` keeps blocked records away from the handler and applies the
failure policy.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from shardlane.consumer.aws.kinesalite import with_name_fallback
from shardlane.consumer.aws.kinesis import KinesisPort
from shardlane.consumer.channel.batches import BatchChannel
from shardlane.consumer.channel.core import Channel
from shardlane.consumer.channel.plan import WorkerPlan, by_key
from shardlane.consumer.channel.progress import Delivery, ShardProgress
from shardlane.consumer.config import Tuning
from shardlane.consumer.handlers.batch_pool import BatchWorkers
from shardlane.consumer.handlers.failures import WorkerFailures
from shardlane.consumer.handlers.pools import TaskWorkers, ThreadWorkers, WorkerPool
from shardlane.consumer.leases import HeldLease, LeaseStore, LeaseTable
from shardlane.consumer.leases.access import LeaseAccess
from shardlane.consumer.leases.dynamodb import DynamoDBLeaseTable
from shardlane.consumer.parking.client import LotClient
from shardlane.consumer.parking.crashes import CrashDetector
from shardlane.consumer.parking.parts import ParkingParts
from shardlane.consumer.parking.redrive import Redriver
from shardlane.consumer.parking.redrive_lock import RedriveLock
from shardlane.consumer.parking.timeouts import Timeouts
from shardlane.consumer.position import DEFAULT_START, Position
from shardlane.consumer.shards.control_plane import RetryingCaller, identify_stream
from shardlane.consumer.shards.coordinator import LeaseCoordinator
from shardlane.consumer.shards.first_start import FirstStart
from shardlane.consumer.shards.reader import Service
from shardlane.consumer.shards.shard_consumer import ShardConsumer
from shardlane.consumer.shards.shard_sync import ShardSync, StreamRecreated
from shardlane.consumer.shards.source import Source
from shardlane.consumer.stats import Counters, RunResult, Stats, StatsSink
from shardlane.consumer.supervision.cut_off import CutOffTimer
from shardlane.consumer.supervision.gate import get_loop_gate
from shardlane.consumer.supervision.watchdog import Slot, Watchdog
from shardlane.consumer.threads import get_loop_clock
from shardlane.handling.calls import Call, bind_handler, is_async
from shardlane.handling.limits.state import LimitState
from shardlane.handling.order_key import KeyFunction
from shardlane.parking.contract import OwnerCheck
from shardlane.policy import Policies
from shardlane.support.tracebacks import TracebackLimiter

_log = logging.getLogger("shardlane.consumer.subscription")

_LEASE_STALL_THRESHOLD_S = 10.0
"""How long the worker may be unable to create or take leases before the delay counts as lag."""
_KEY_FUNCTION_RETRY_S = 1.0
_CANCEL_GRACE_S = 1.0
"""The time that handlers are given to finish after the run is cancelled."""
_POLL_INTERVAL_S = 0.02


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The validated arguments of a ``Subscription``."""

    stream: str
    source: Source
    leases: LeaseStore
    start: Position
    policies: Policies
    key: KeyFunction | None
    filter_by_hash_range: bool
    handler_timeout_s: float | None
    report_to: StatsSink | None
    tuning: Tuning


class Run:
    """One run of a subscription. It makes no request before ``run`` is called."""

    def __init__(
        self, settings: Settings, kinesis: KinesisPort, plan: WorkerPlan, handler: Call
    ) -> None:
        self._settings = settings
        self._plan = plan
        self._kinesis = with_name_fallback(kinesis, settings.stream)
        self._timings = settings.tuning.timings
        self._environment = environment = settings.tuning.environment
        self._loop = asyncio.get_running_loop()
        self._clock_s = get_loop_clock()
        self._began_s = self._clock_s()
        self._owner = environment.owner()
        self.counters = Counters()
        self._key_outages = TracebackLimiter()
        has_own_keys = settings.key is not None or plan.key is not by_key
        self.channel = (BatchChannel if plan.batches else Channel)(
            settings.tuning.bounds,
            self._clock_s,
            self._assign_keys if has_own_keys else None,
            lanes=plan.lanes,
            width=plan.width,
            drain_s=self._timings.drain_s,
            filter_by_hash_range=settings.filter_by_hash_range,
        )
        self._slots = [Slot() for _ in range(plan.calls)]
        self._lease_access = LeaseAccess()
        limit_state = LimitState(self._loop.time)
        self.parking = self._create_parking_parts(limit_state)
        self.failures = WorkerFailures(
            self.channel,
            settings.policies,
            self.parking,
            self.counters,
            limit_state=limit_state,
            draw=environment.random.random,
            drain_s=self._timings.drain_s,
        )
        self._workers = self._create_workers(handler)
        self._timed_out: asyncio.Future[None] = self._loop.create_future()
        self.watchdog = self._create_watchdog()
        self._coordinator: LeaseCoordinator | None = None
        """The lease coordinator, or None until Kinesis and the lease table have responded."""

    async def run(self, stop: asyncio.Event) -> RunResult:
        """Consume the stream until ``stop`` is set, then drain the shards and release the leases.

        After a permanent error, shut down in the same way and then raise the error. After a
        cancellation or a handler timeout, checkpoint the finished records and then raise.
        """
        prepare_task = asyncio.create_task(self._prepare_coordinator())
        stop_task = asyncio.create_task(stop.wait())
        report_task = asyncio.create_task(self._report_periodically())
        has_failed = False
        try:
            await _wait_for_first(prepare_task, stop_task)
            if prepare_task.done() and not stop.is_set():
                self._coordinator = prepare_task.result()
                await self._consume(self._coordinator, stop_task)
            return self._build_result()
        except Exception as error:
            has_failed = not isinstance(error, StreamRecreated)
            raise
        finally:
            self._report_once(has_failed=has_failed)
            if self.parking is not None:
                self.parking.close()
            await _cancel_and_wait(prepare_task, stop_task, report_task)

    def _create_workers(self, handler: Call) -> WorkerPool:
        """Create the pool of batch workers, threads or tasks that will call the handler."""
        plan, channel, failures, slots = self._plan, self.channel, self.failures, self._slots
        call = bind_handler(handler, keyword="records" if plan.batches else "record")
        in_threads = self._environment.has_threads and not is_async(handler)

        async def call_on_loop(argument: Any) -> Any:
            # Only a simulation calls a synchronous handler here. The lab's pytest fixture suspends
            # its event loop, because no loop is running on a real worker's handler threads.
            with getattr(self._loop, "shardlane_suspended", contextlib.nullcontext)():
                return call(argument)

        chosen = call if in_threads or is_async(handler) else call_on_loop
        if isinstance(channel, BatchChannel):
            draw = self._environment.random.random
            return BatchWorkers(
                channel, failures, chosen, slots, plan, in_threads=in_threads, draw=draw
            )
        return (ThreadWorkers if in_threads else TaskWorkers)(channel, failures, chosen, slots)

    def _create_watchdog(self) -> Watchdog:
        timeouts = None if self.parking is None else self.parking.timeouts
        return Watchdog(
            slots=self._slots,
            timeout_s=self._settings.handler_timeout_s,
            has_threads=self._environment.has_threads,
            handled=lambda: self.channel.handled,
            on_timeout=self._on_timeout,
            report=timeouts.report if timeouts else lambda calls: None,
            protect=timeouts.renew_holds if timeouts else lambda calls: None,
        )

    def _on_timeout(self) -> None:
        self.channel.stop()
        if not self._timed_out.done():
            self._timed_out.set_result(None)

    def _create_parking_parts(self, limit_state: LimitState) -> ParkingParts | None:
        settings, timeout_s = self._settings, self._settings.handler_timeout_s
        if (lot := settings.policies.lot) is None:
            return None
        client = LotClient(
            lot, self._environment, owner_check=self._build_owner_check, access=self._lease_access
        )
        stream, crashes = settings.stream.rpartition("/")[2], CrashDetector(client)
        redrive_lock = None if timeout_s is None else RedriveLock(client, stream)
        redriver = Redriver(
            client=client,
            channel=self.channel,
            policies=settings.policies,
            plan=self._plan,
            counters=self.counters,
            assign_keys=partial(self._plan.assign_keys, order_key=settings.key),
            cancel_handlers=self._cancel_handlers,
            stream=stream,
            redrive_lock=redrive_lock,
        )
        if timeout_s is None or redrive_lock is None:
            return ParkingParts(client, redriver, crashes, None)
        timeouts = Timeouts(
            client=client,
            channel=self.channel,
            crashes=crashes,
            credit=limit_state.credit,
            redriver=redriver,
            slots=self._slots,
            timeout_s=timeout_s,
            redrive_lock=redrive_lock,
        )
        return ParkingParts(client, redriver, crashes, timeouts)

    def _build_owner_check(self, shard_id: str) -> OwnerCheck | None:
        if self._coordinator is None:
            return None
        return self._coordinator.sync.table.owner_check(shard_id, self._owner)

    def _cancel_handlers(self, shard: ShardProgress) -> None:
        self._workers.abandon(shard)

    def _on_lease_lost(self, shard: ShardProgress) -> None:
        self._cancel_handlers(shard)
        if self.watchdog.is_overloaded and not self.channel.stopped:
            self.failures.log.warn(
                "%s: the lease was lost while handlers kept the process too busy to renew it. Use "
                "fewer threads, more processes, or a longer lease than %g s (--lease-ttl or "
                "LeaseTimings.ttl_s). An async handler must not block the event loop",
                shard.shard_id,
                self._timings.ttl_s,
            )

    def _assign_keys(self, delivery: Delivery) -> bool:
        """Compute a record's keys, and return False if its shard must pause.

        The shard must pause if the key function failed because of an outage. The channel can call
        this method from any thread.
        """
        key, policies = self._settings.key, self._settings.policies
        self._plan.assign_keys(delivery, key)
        # ``key_error`` is not copied to a local variable, because the variable would form a
        # reference cycle with the error's traceback.
        if delivery.key_error is None:
            return True
        self.failures.screening.enable_checks()
        if key is None or not policies.is_outage(delivery.key_error):
            return True
        # The shard must pause: the record's key is unknown, so any later record might share it.
        if self._key_outages.should_log(delivery.key_error, self._clock_s()):
            message = "%s blocks its shard because the key function failed: %s"
            _log.warning(message, str(delivery), policies.traceback(delivery.key_error))
        self._loop.call_soon_threadsafe(
            self._loop.call_later, _KEY_FUNCTION_RETRY_S, self.channel.unpause, delivery.shard
        )
        return False

    async def _prepare_coordinator(self) -> LeaseCoordinator:
        """Make the requests that must succeed before the first lease can be taken."""
        settings, timings, random = self._settings, self._timings, self._environment.random
        caller = RetryingCaller(self._kinesis, random)
        stream = await identify_stream(caller, settings.stream)
        read = await settings.source.reader(
            Service(self._kinesis, stream.arn, random),
            caller,
            fresh_s=timings.renewal_s,
            alone=not settings.leases.is_shared,
        )
        table = await settings.leases.open(stream, timings.answer_s)
        sync = ShardSync(
            stream=stream,
            start=self._build_first_start(table),
            caller=caller,
            table=table,
            timings=timings,
            access=self._lease_access,
        )
        screening = self.failures.screening

        def create_consumer(held: HeldLease) -> ShardConsumer:
            consumer: ShardConsumer = ShardConsumer(
                held=held,
                sync=sync,
                channel=self.channel,
                read_shard=read,
                learn_parked_keys=lambda: screening.prepare(consumer.reading),
                abandon=self._on_lease_lost,
                long_call_s=lambda: self.watchdog.long_call_s,
                counters=self.counters,
                random=random,
                batch_wait_s=self._plan.wait_s,
            )
            now_ms = self._kinesis.service_ms()
            if held.lease.switches:
                # A previous owner of the shard has died since the last checkpoint.
                screening.search_for_crash(consumer.reading, now_ms)
            if self.parking is not None and held.lease.seek_ms is not None:
                self.parking.redriver.record_seek(age_s=(now_ms - held.lease.seek_ms) / 1000)
            return consumer

        return LeaseCoordinator(
            me=self._owner,
            sync=sync,
            consumer_of=create_consumer,
            counters=self.counters,
            random=random,
        )

    def _build_first_start(self, table: LeaseTable) -> FirstStart:
        settings, now_ms = self._settings, self._kinesis.service_ms()
        start = FirstStart(
            position=settings.start,
            is_explicit=settings.start is not DEFAULT_START,
            began_ms=int(now_ms - (self._clock_s() - self._began_s) * 1000),
            table=table,
            is_shared=settings.leases.is_shared,
            service_ms=self._kinesis.service_ms,
        )
        if isinstance(table, DynamoDBLeaseTable) and table.was_empty:
            table.check_first_start(at_latest=settings.start.kind == "latest")
            start.report_empty_table(table.name)
        return start

    async def _consume(self, coordinator: LeaseCoordinator, stop_task: asyncio.Task[Any]) -> None:
        self._workers.start()
        self.watchdog.start()
        syncing = asyncio.create_task(coordinator.sync.run())
        workers_failing = asyncio.create_task(self._workers.wait_for_failure())
        work = [
            asyncio.create_task(coordinator.run()),
            syncing,
            asyncio.create_task(coordinator.wait_for_failure()),
            workers_failing,
        ]
        if self._environment.has_threads:
            work.append(asyncio.create_task(get_loop_gate().protect(coordinator)))
        if self.parking is not None:
            work += map(asyncio.create_task, self.parking.create_background_work())
        skip_drain = False
        try:
            await _wait_for_first(*work, stop_task, self._timed_out)
            syncing.cancel()
            # Drain the shards before stopping the workers, because the final checkpoints need the
            # workers' results.
            if not (workers_failing.done() or self.watchdog.error):
                work.append(asyncio.create_task(self._drain(coordinator)))
                await _wait_for_first(work[-1], self._timed_out)
            if self.watchdog.error is not None:
                skip_drain = True
                self.channel.stop()
                await _wait_until(self._has_only_hung_calls, self._timings.drain_s)
                raise self.watchdog.error
            for task in work:
                if task.done() and not task.cancelled():
                    task.result()
        except asyncio.CancelledError:
            skip_drain = True
            raise
        finally:
            # Stop the channel before any await. Otherwise, a handler call that is cancelled by the
            # shutdown could count as a failure.
            self.channel.stop()
            await _run_uninterrupted(self._shut_down(coordinator, work, skip_drain=skip_drain))

    async def _drain(self, coordinator: LeaseCoordinator) -> None:
        if self.parking is None:
            await coordinator.stop()
            return
        redriver, timings = self.parking.redriver, self._timings
        cut_off = CutOffTimer(timings, lambda: self.watchdog.long_call_s, redriver.cut_off)
        try:
            await asyncio.gather(coordinator.stop(), redriver.stop(timings.drain_s))
        finally:
            cut_off.cancel()
        await self.parking.delete_crash_markers(timings.answer_s)

    async def _shut_down(
        self, coordinator: LeaseCoordinator, work: Sequence[asyncio.Task[Any]], *, skip_drain: bool
    ) -> None:
        try:
            if skip_drain:
                await self._release_without_drain(coordinator)
            else:
                await self._workers.stop(_CANCEL_GRACE_S)
                await self._release_redrives()
        finally:
            self.watchdog.stop()
            await _cancel_and_wait(*work)
            await coordinator.abort()
            for shard in {delivery.shard for slot in self._slots for delivery in slot.call}:
                # Closing the shard sets ``record.lease_lost`` for its running handlers.
                self.channel.close(shard, lost=True)

    async def _release_without_drain(self, coordinator: LeaseCoordinator) -> None:
        """Checkpoint and release the shards without draining them.

        After a cancellation, the lease of a shard with a running call is left to expire. This
        gives the call time to end before another process repeats it.
        """
        workers, watchdog = self._workers, self.watchdog
        await asyncio.gather(
            workers.stop(_CANCEL_GRACE_S), _wait_until(self._has_only_hung_calls, _CANCEL_GRACE_S)
        )
        await _wait_until(lambda: not watchdog.is_reporting, self._timings.ttl_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._timings.answer_s):
                await asyncio.gather(
                    coordinator.leave(
                        lambda shard: not watchdog.error and workers.is_running(shard)
                    ),
                    self._release_redrives(),
                )

    async def _release_redrives(self) -> None:
        if self.parking is not None:
            await self.parking.redriver.leave(self._workers.is_running, self._timings.answer_s)

    def _has_only_hung_calls(self) -> bool:
        return all(slot.timed_out or not slot.call for slot in self._slots)

    async def seek(self, position: Position) -> tuple[str, ...]:
        """Move this worker's shards to ``position``, and return the IDs of the moved shards.

        If the position names a shard, only that shard is moved.
        """
        start_ms = position.start_ms(self._kinesis.service_ms())
        owned = {} if self._coordinator is None else self._coordinator.shards
        selected = [owned[shard_id] for shard_id in owned if position.shard_id in (None, shard_id)]
        if self.parking is not None:
            self.parking.redriver.record_seek()
        moved = await asyncio.gather(
            *(shard.seek(position.checkpoint_for(shard.shard_id), start_ms) for shard in selected)
        )
        return tuple(shard.shard_id for shard, done in zip(selected, moved, strict=True) if done)

    # --- statistics -------------------------------------------------------------------------

    def stats(self) -> Stats:
        now_s, wall_ms = self._clock_s(), self._environment.wall_ms()
        max_silence_s, coordinator = self._settings.source.patience_s, self._coordinator
        shards = () if coordinator is None else tuple(coordinator.shards.values())
        stalled_s = now_s - (self._began_s if coordinator is None else coordinator.stalled_since_s)
        usage = self.channel.usage()
        return Stats(
            counters=self._snapshot_counters(),
            shards=tuple(
                shard.stats(now_s, wall_ms, max_silence_s)
                for shard in sorted(shards, key=lambda shard: shard.shard_id)
            ),
            channel_depth=usage["waiting"],
            keys_aside=usage["keys_aside"],
            held=tuple(self.failures.log.held),
            stalled_ms=stalled_s * 1000 if stalled_s > _LEASE_STALL_THRESHOLD_S else 0.0,
            parking=None if self.parking is None else self.parking.redriver.stats,
        )

    def _snapshot_counters(self) -> Counters:
        channel = self.channel
        return replace(self.counters, handled=channel.handled, outside_range=channel.outside_range)

    def _build_result(self) -> RunResult:
        undrained = () if self._coordinator is None else tuple(self._coordinator.undrained)
        for shard in undrained:
            _log.warning("%s: released with %d handlers running", shard.shard_id, shard.running)
        return RunResult(self._snapshot_counters(), undrained)

    async def _report_periodically(self) -> None:
        while True:
            await asyncio.sleep(self._settings.tuning.report_s)
            self.failures.log.forget_settled()
            self._report_once()

    def _report_once(self, *, has_failed: bool = False) -> None:
        if self._settings.report_to is None:
            return
        try:
            stats = replace(self.stats(), has_failed=has_failed)
            self._settings.report_to.take(stats, self._environment.wall_ms())
        except Exception as error:  # A failure in ``report_to`` must not stop the consumer.
            _log.warning("Cannot report the statistics: %r", error)


async def _wait_for_first(*futures: asyncio.Future[Any]) -> None:
    await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)


async def _wait_until(condition: Callable[[], bool], within_s: float) -> None:
    """Wait until ``condition`` is true, for at most ``within_s`` seconds.

    The condition is polled, so that handler threads need not signal the end of every call.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            while not condition():  # noqa: ASYNC110
                await asyncio.sleep(_POLL_INTERVAL_S)


async def _run_uninterrupted(cleanup: Coroutine[Any, Any, None]) -> None:
    """Run a short cleanup to its end, and then raise any cancellation that arrived meanwhile.

    AnyIO repeats a cancellation at every await, which would interrupt the cleanup.
    """
    task, cancellation = asyncio.create_task(cleanup), None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
    task.result()
    if cancellation is not None:
        raise cancellation


async def _cancel_and_wait(*tasks: asyncio.Task[Any]) -> None:
    """Cancel the tasks and wait until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
