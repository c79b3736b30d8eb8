"""Passes parked records to the worker's handler, through the same lanes as all other records."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, takewhile
from math import inf
from typing import Any, TypeVar

from shardlane.consumer.channel.core import Channel
from shardlane.consumer.channel.held_record import snapshot
from shardlane.consumer.channel.plan import WorkerPlan
from shardlane.consumer.channel.progress import Delivery, ShardProgress
from shardlane.consumer.errors import ConsumerError
from shardlane.consumer.parking.client import LotClient
from shardlane.consumer.parking.order_keys import check_redriven
from shardlane.consumer.parking.redrive_lock import RedriveLock
from shardlane.consumer.stats import Counters, ParkingStats
from shardlane.consumer.supervision.stall import HANGING_AFTER_S
from shardlane.consumer.threads import Signal, make_loop_decorator
from shardlane.errors import HandlerTimeout, ParkingError, StoreUnavailable
from shardlane.handling.redrive import Redrive
from shardlane.parking.keys import CLOCK_SKEW_MS, ParkedKey
from shardlane.parking.operations import iter_keys
from shardlane.parking.redrive.hold import Redriven
from shardlane.parking.redrive.interval import RunInterval
from shardlane.parking.redrive.scope import KeyScope
from shardlane.parking.redrive.timer import TimeLimits
from shardlane.policy import Policies
from shardlane.record import Record

_log = logging.getLogger("shardlane.consumer.redrive")

INTERVAL_S = 60.0
REDRIVE_BUDGET_S = 50.0
"""The time budget of one scheduled redrive, which is divided between the keys that are due."""
HOLD_S = 300.0
"""How long a redrive holds a key if no timeout is set. It must exceed a handler call's duration."""
SUSPECT_KEY_HOLD_S = 30.0
"""The shorter hold duration for a key whose records may crash the process. A crash leaves the hold
in place, so a short hold lets the key be redriven soon after a fix."""
_HOLD_EXTENSION_INTERVAL_S = 10.0
_MIN_INTERVAL_S = 1.0
"""The shortest time between two redrives while a backlog of parked records is being handled."""
_MAX_PAUSE_AFTER_FAILURE_S = 10.0

_Results = dict[int, Exception | None]
T = TypeVar("T")


class _Ended(ConsumerError):
    def __init__(self) -> None:
        super().__init__("the subscription ended before the redrive finished")


@dataclass(eq=False, kw_only=True)
class Redriver:
    """Runs scheduled and requested redrives on the event loop, one at a time."""

    client: LotClient
    channel: Channel
    policies: Policies
    plan: WorkerPlan
    counters: Counters
    assign_keys: Callable[[Delivery], None]
    cancel_handlers: Callable[[ShardProgress], None]
    stream: str | None = None
    """The stream name under which the subscription parks records. Records that were parked under
    another stream name are not redriven by default."""
    redrive_lock: RedriveLock | None = None
    """The lock that lets one process at a time redrive. None if there is no handler timeout."""

    def __post_init__(self) -> None:
        self.stats: ParkingStats | None = None
        self._loop = asyncio.get_running_loop()
        self._lock = asyncio.Lock()
        self._run: Redrive | None = None
        self._timeout_s: float | None = None
        self._errors: dict[ShardProgress, dict[Delivery, Exception]] = {}
        """The handler errors for each group of redriven records that is in the channel."""
        self._seek_s = -inf
        self._has_key_due_soon = False
        self._wakeup = Signal()
        self._stopped: asyncio.Future[None] = self._loop.create_future()
        self._stopping = self._is_cut_off = self._leaving = self._closed = False
        self._tasks: set[asyncio.Task[Any]] = set()
        """The running redrive tasks, which may still have to release key holds or the redrive
        lock."""
        self._is_running: Callable[[ShardProgress], bool] = lambda shard: True
        self._keys_to_keep_held: set[str] = set()
        """The keys that stay held at shutdown, because their handlers may still be running."""

    def is_finishing_key(self, key: str) -> bool:
        """Return whether a running redrive is handling the key's last parked records."""
        return self._run is not None and key in self._run.finishing

    def store_timeout(self, delivery: Delivery, error: Exception) -> None:
        """Store that a redriven record timed out, and keep the hold on its key.

        This method blocks, and any thread may call it.
        """
        record = snapshot(delivery, delivery.shard.parked_key)
        self._keys_to_keep_held.add(record.order_key)
        if (run := self._run) is not None:
            run.store_timeout(record, error)

    def record_seek(self, age_s: float = 0.0) -> None:
        """Record the time of a seek by this process or by a shard's previous owner."""
        self._seek_s = max(self._seek_s, self._loop.time() - max(0.0, age_s))

    async def may_redrive_delete_records(self, key: str) -> bool:
        """Return whether a redrive that began before a seek may still delete records of a key.

        A redrive, in any process, deletes parked records only after it has handled them. After a
        seek, the worker may read such a record from the stream again before it is deleted. The
        record would then count as already parked, and would not be handled again.
        """
        if self._loop.time() > self._seek_s + HOLD_S + CLOCK_SKEW_MS / 1000:
            return False
        parked_keys = await self.client.call((await self.client.open()).find, [key])
        return key in parked_keys and parked_keys[key].is_held(self.client.clock.wall_ms())

    async def run_on_schedule(self) -> None:
        """Redrive the due keys once a minute, or continuously while there is a backlog."""
        next_s, interval = self._loop.time() + INTERVAL_S, RunInterval(INTERVAL_S)
        while not await self._wakeup.wait(next_s):
            began_s, draining = self._loop.time(), False
            self._has_key_due_soon = False
            try:
                lock = self.redrive_lock
                run = self._redrive_due_keys() if lock is None else self._redrive_with_lock(lock)
                draining = await self._start_task(run)
                if self.client.keys.needs_checks:
                    # Reload the cache of parked keys, because any process may have ended a key's
                    # parking.
                    await self.client.refresh()
            except _Ended:
                return
            except ParkingError as error:
                _log.warning("The redrive failed and runs again in a minute: %s", error)
            wait_s = interval.choose_next_interval_s(has_key_due_soon=self._has_key_due_soon)
            next_s = began_s + (_MIN_INTERVAL_S if draining else wait_s)

    async def _redrive_due_keys(
        self, admits: Callable[[ParkedKey], bool] = lambda key: True
    ) -> bool:
        """Redrive the due keys. Return whether a backlog of parked records may remain."""
        began_s, before = self._loop.time(), self.counters.redriven
        run = await self._redrive(None, budget_s=REDRIVE_BUDGET_S, admits=admits)
        self._has_key_due_soon = run.has_key_due_soon
        was_busy = self.counters.redriven > before and self._loop.time() > began_s + _MIN_INTERVAL_S
        return was_busy or run.has_left_flowing_key

    async def _redrive_with_lock(self, lock: RedriveLock) -> bool:
        """Redrive the due keys under the redrive lock. Return whether a backlog may remain.

        Keys that are suspected of causing a crash or a hang are tried only when no other key makes
        progress, because a hang would pause the redrives of all keys.
        """
        suspects: list[str] = []
        async with lock.hold() as may_try:

            def admits(key: ParkedKey) -> bool:
                if key.is_suspect and may_try(key):
                    suspects.append(key.key_hash)
                return not key.is_suspect and may_try(key)

            draining, before = await self._redrive_due_keys(admits), self.counters.redriven
            if suspects and not draining:
                await self._redrive(suspects, budget_s=REDRIVE_BUDGET_S)
            return draining or self.counters.redriven > before

    async def redrive(
        self, hashes: Collection[str] | None, *, timeout_s: float | None, stream: str | None
    ) -> dict[str, Redriven]:
        """Redrive the keys with these hashes, or all due keys if ``hashes`` is None.

        If ``stream`` is given, redrive the records that were parked from that stream.
        ``hashes=None`` then selects all keys, due or not. If the caller is cancelled, the running
        calls still finish and the holds are released.
        """
        is_wanted = True
        run = self._redrive(hashes, timeout_s=timeout_s, stream=stream, is_wanted=lambda: is_wanted)
        try:
            return (await asyncio.shield(self._start_task(run))).redriven
        finally:
            is_wanted = False

    def _start_task(self, run: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(run)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # Retrieve the exception so that asyncio does not log it if no caller awaits the task.
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        return task

    async def _redrive(
        self,
        hashes: Collection[str] | None,
        *,
        budget_s: float = inf,
        timeout_s: float | None = None,
        stream: str | None = None,
        admits: Callable[[ParkedKey], bool] = lambda key: True,
        is_wanted: Callable[[], bool] = lambda: True,
    ) -> Redrive:
        client, metrics = self.client, dict[str, float]()
        lot = await client.open()
        if stream is not None and hashes is None:
            keys = iter_keys(lot.store, lot.consumer)
            hashes = await client.call(lambda: [key.key_hash for key in keys])
        async with self._lock:
            self._timeout_s = timeout_s
            limits = TimeLimits(
                hold_ms=self._stored_hold_ms,
                suspect_hold_ms=1000 * SUSPECT_KEY_HOLD_S,
                budget_s=budget_s,
                until_s=None,
                should_continue=lambda: is_wanted() and not self._stopping,
            )
            self._run = run = Redrive(
                client.lot,
                self.policies,
                limits,
                KeyScope(hashes=hashes, stream=stream or self.stream, admits=admits),
                clock=client.clock,
                draw=client.draw,
                workers=self.plan.count,
                bulk_size=self.plan.count if self.plan.batches else None,
                logger=_log,
                publish=metrics.update,
            )
            try:
                while records := await client.call(run.claim):
                    await client.call(run.commit, await self._handle_parked_records(run, records))
                await client.call(run.close, self._keys_to_keep_held)
            finally:
                self._run = None
        if self._leaving:
            raise _Ended
        if run.error:
            raise StoreUnavailable(run.error)
        if hashes is None and is_wanted() and not self._stopping:
            self.stats = ParkingStats(
                parked_keys=int(metrics.get("ParkedKeys", 0)),
                resting_keys=int(metrics.get("RestingKeys", 0)),
                oldest_age_s=metrics.get("OldestParkedKeyAge", 0.0),
            )
        return run

    def fail(self, delivery: Delivery, error: Exception) -> None:
        """Record a redriven record's error, and keep its key's later records from starting."""
        if delivery.shard in self._errors:
            self._errors[delivery.shard].setdefault(delivery, error)
        self.channel.release(delivery)

    async def stop(self, within_s: float) -> None:
        """Stop starting redriven records, and wait for the running ones."""
        self._stopping = True
        self._wakeup.set()
        self._stopped.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=within_s)

    def cut_off(self) -> None:
        """Stop starting redriven records, even those already in the channel. They stay parked."""
        self._is_cut_off = True
        for shard in self._errors:
            self.channel.cut_off(shard)

    async def leave(self, is_running: Callable[[ShardProgress], bool], within_s: float) -> None:
        """Store the redrive's results after the workers have stopped, and release its holds.

        A key keeps its hold if its handler is still running.
        """
        self._is_running = is_running
        self._abandon_redrive()
        await self.stop(within_s)
        if self._keys_to_keep_held:
            _log.warning("A redriven record is still running. Its key waits until its hold expires")

    def close(self) -> None:
        """Abandon the running redrive without storing its results."""
        self._closed = True
        self._abandon_redrive()

    def _abandon_redrive(self) -> None:
        self._stopping = self._is_cut_off = self._leaving = True
        for shard in self._errors:
            self.channel.close(shard, lost=True)

    @property
    def _hold_s(self) -> float:
        return HOLD_S if self._timeout_s is None else 2 * self._timeout_s

    @property
    def _stored_hold_ms(self) -> float:
        """The duration of the hold that is written to the parking table.

        With a handler timeout, the hold is short, because any redriven record may time out and end
        the process. The timeout watchdog renews the hold while a call runs.
        """
        return 1000 * (self._hold_s if self.redrive_lock is None else SUSPECT_KEY_HOLD_S)

    async def _handle_parked_records(self, run: Redrive, records: Sequence[Record]) -> _Results:
        """Handle different keys concurrently, and each key's records in order."""
        results: _Results = {}
        by_key = groupby(range(len(records)), lambda index: records[index].order_key)
        pages = [list(indexes) for _, indexes in by_key]
        slots = asyncio.Semaphore(self.plan.count)

        async def handle_key(page: list[int]) -> None:
            failures = 0
            while page:
                async with slots:
                    handled, ran_s = await self._handle_key_records(run, records, page, results)
                page, failures = page[handled:], 1 if handled else failures + 1
                if ran_s is None or (error := results[page[0]]) is None:
                    return
                successes = self.counters.redriven
                wait_s = run.compute_retry_wait_s(error, failures, ran_s=ran_s, successes=successes)
                del error  # Otherwise, the failed call would stay alive during its retry.
                if wait_s is None:
                    return
                await asyncio.wait([self._stopped], timeout=wait_s)

        extending = asyncio.create_task(self._extend_holds(run))
        try:
            await asyncio.gather(*map(handle_key, pages))
        finally:
            extending.cancel()
        if self._closed:
            raise _Ended
        return results

    async def _handle_key_records(
        self, run: Redrive, records: Sequence[Record], page: list[int], results: _Results
    ) -> tuple[int, float | None]:
        """Handle one key's records until one fails.

        Return how many were handled, and the duration of the failed call if there was one.
        """
        handled = 0
        for indexes in self._split_into_groups(records, page):
            # Always start the first handler call for the loaded records. Later calls and retries
            # may have waited long for a free worker, so start them only if the redrive has enough
            # time left.
            if (indexes[0] or results) and not run.may_start():
                break
            began_s = self._loop.time()
            # Remove the previous attempt's error. If it were written to the parking table, the
            # key's hold would be released while the retry is still running.
            results.pop(indexes[0], None)
            outcomes = await self._handle_group(run, [records[index] for index in indexes])
            results.update(zip(indexes, outcomes, strict=False))
            handled += outcomes.count(None)
            if outcomes and outcomes[-1] is not None:
                return handled, self._loop.time() - began_s
            if len(outcomes) < len(indexes):
                break
        return handled, None

    async def _extend_holds(self, run: Redrive) -> None:
        """Periodically extend the holds on the keys being redriven, until the task is cancelled."""
        hold_ms = self._stored_hold_ms
        last_start_s = self._loop.time() + self._hold_s / 2
        while True:
            await asyncio.sleep(_HOLD_EXTENSION_INTERVAL_S)
            deadline_s = min(last_start_s, self._loop.time() + hold_ms / 2_000)
            try:
                if await self.client.call(run.extend_holds, hold_ms):
                    for shard in self._errors:
                        self.channel.set_deadline(shard, max(shard.deadline_s, deadline_s))
            except ParkingError as error:
                _log.warning("Cannot extend the holds of a running redrive: %s", error)

    def _split_into_groups(self, records: Sequence[Record], page: list[int]) -> Iterator[list[int]]:
        """Split one key's records into groups. Each group is added to the channel in one step."""
        size = self.plan.count if self.plan.batches else 1
        for _, of_shard in groupby(page, lambda index: records[index].shard_id):
            indexes = list(of_shard)
            yield from (indexes[at : at + size] for at in range(0, len(indexes), size))

    async def _handle_group(
        self, run: Redrive, records: Sequence[Record]
    ) -> list[Exception | None]:
        """Pass records to the workers through the channel, and wait for their results.

        The returned list has None for each leading record that was handled. If the next record
        failed, its error is the last item. Records that did not start or finish have no item.
        """
        began_s, changed = self._loop.time(), Signal()
        shard = ShardProgress(
            stream=records[0].stream,
            shard_id=records[0].shard_id,
            deadline_s=began_s + run.claim_hold_ms / 2_000,
            notify=make_loop_decorator(self._loop)(changed.set),
            is_redrive=True,
            parked_key=records[0].order_key,
        )
        deliveries = [_build_delivery(shard, record) for record in records]
        errors = self._errors[shard] = {}
        try:
            for delivery in deliveries:
                self.assign_keys(delivery)
            await check_redriven(self.client, records, deliveries)
            for delivery in () if self._is_cut_off else deliveries:
                if delivery.key_error is not None:
                    errors[delivery] = delivery.key_error
                    break
                self.channel.offer_redriven(delivery)
            await self._wait_until_idle(shard, changed)
        except asyncio.CancelledError:
            self.channel.close(shard)
            raise
        finally:
            del self._errors[shard]
        if self._leaving and self._is_running(shard):
            self._keys_to_keep_held.add(records[0].order_key)
            # Discard the errors. Storing a failure would release the key's hold while its handler
            # is still running.
            errors.clear()
        handled = len(list(takewhile(lambda delivery: delivery.state == "settled", deliveries)))
        self.counters.redriven += handled
        if errors and self.channel.list_queued() and not self._stopping:
            # Pause after a failed redriven call, so that new records from the stream get at least
            # half of the handler time even if parked records keep timing out.
            await asyncio.wait(
                [self._stopped],
                timeout=min(self._loop.time() - began_s, _MAX_PAUSE_AFTER_FAILURE_S),
            )
        failed = [
            errors[delivery] for delivery in deliveries[handled : handled + 1] if delivery in errors
        ]
        return [*[None] * handled, *failed]

    async def _wait_until_idle(self, shard: ShardProgress, changed: Signal) -> None:
        began_s = self._loop.time()
        until_s = inf if self._timeout_s is None else began_s + self._timeout_s
        while not (self.channel.is_drained(shard) or self._leaving):
            warning_s = self._loop.time() + HANGING_AFTER_S + self.plan.wait_s
            wake_s = min(until_s, warning_s)
            if await changed.wait(None if wake_s == inf else wake_s):
                continue
            if warning_s < until_s:
                message = "%s has blocked all redrives for %.0f s: a handler has not returned"
                _log.warning(message, str(shard.oldest), self._loop.time() - began_s)
            else:
                until_s = inf
                self.channel.close(shard, lost=True)
                if (running := shard.oldest) is not None:
                    message = f"the handler took more than {self._timeout_s:g} s"
                    self._errors[shard][running] = HandlerTimeout(message)
                self.cancel_handlers(shard)


def _build_delivery(shard: ShardProgress, record: Record) -> Delivery:
    raw = {
        "SequenceNumber": record.sequence_number,
        "PartitionKey": record.partition_key,
        "Data": record.data,
        "ApproximateArrivalTimestamp": record.arrival_ms / 1000,
    }
    return Delivery(shard, raw, record.sub_sequence_number)
