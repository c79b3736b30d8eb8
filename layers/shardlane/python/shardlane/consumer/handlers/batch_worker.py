"""Collects the records of one lane into batches and calls the bulk handler with them.

A batch normally takes one call. After a failure, ``handling.rules`` and ``handling.bulk_outages``
decide which further calls are made.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict, deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from shardlane.consumer.channel.batches import BatchChannel
from shardlane.consumer.channel.plan import WorkerPlan
from shardlane.consumer.channel.progress import MAX_DRAIN_POSTPONEMENTS, Delivery, ShardProgress
from shardlane.consumer.handlers.failures import WorkerFailures
from shardlane.consumer.supervision.watchdog import Slot
from shardlane.consumer.threads import Signal
from shardlane.handling.bulk_outages import (
    SOLO_CALL_AFTER_S,
    BulkOutageHistory,
    BulkOutageSearch,
    OutageStep,
    pick_solo_call_index,
)
from shardlane.handling.rules import build_partial_result
from shardlane.policy import PartialFailure
from shardlane.support.tracebacks import ErrorText

_POSTPONED_RECORD_RETRY_INTERVAL_S = 1.0
"""How often, during an outage, a lane retries a record that has been postponed repeatedly."""
_MAX_REJECTED_CALLS = 3
_REJECTION_PAUSE_S = 0.5
"""The pause between handler calls during an outage. It applies once the handler has rejected every
record in more than ``_MAX_REJECTED_CALLS`` consecutive calls."""
_DRAIN_CHECK_INTERVAL_S = 0.25


class _WorkerSoloCall(NamedTuple):
    """A call that retries one record of a failed bulk call, to tell an outage from a bad record.

    The remaining records of the failed call are retried in the next call.
    """

    call: list[Delivery]
    record: Delivery
    step: OutageStep
    halves: bool
    """Whether to split the failed call's remaining records in half if the solo call succeeds. False
    after a long wait, because the success may only mean that the outage has ended."""


@dataclass(slots=True)
class _Batch:
    """The handler calls that remain to be made for one batch, and the state of its retries."""

    calls: deque[list[Delivery]]
    outage_search: BulkOutageSearch
    solo_call: _WorkerSoloCall | None = None
    waiting: Sequence[Delivery] = ()
    """The records of a failed call that is repeated unchanged after a backoff."""
    first_failure: tuple[list[Delivery], ErrorText] | None = None
    failing_since_s: float = inf
    waits: int = 0
    """The number of backoffs since the last successful call."""
    sink_works: bool = False
    """Whether a handler call has succeeded since the last backoff or other sign of an outage."""

    def split(self, call: list[Delivery], at: int) -> None:
        self.calls.extendleft((call[at:], call[:at]))

    def begin_solo_call(self, solo_call: _WorkerSoloCall) -> None:
        self.solo_call = solo_call
        self.calls.extendleft(
            (
                [delivery for delivery in solo_call.call if delivery is not solo_call.record],
                [solo_call.record],
            )
        )


@dataclass(eq=False, kw_only=True)
class BatchWorker:
    """Collects and handles the batches of one lane, on the event loop.

    The records of a failed call may reach the handler more than once.
    """

    channel: BatchChannel
    lane: int
    plan: WorkerPlan
    failures: WorkerFailures
    slot: Slot
    draw: Callable[[], float]
    attempt: Callable[[Sequence[Delivery]], Awaitable[Exception | None]]
    """Calls the handler and returns its error."""

    def __post_init__(self) -> None:
        self._clock_s = asyncio.get_running_loop().time
        self._signal = Signal()
        self._failed_alone: set[Delivery] = set()
        """The records whose single-record call failed. Each is retried in a separate call, so that
        it cannot make another batch fail."""
        self._rejected_calls = 0
        """The number of consecutive calls in which the handler rejected every record with an outage
        error."""
        self._outage_history = BulkOutageHistory()
        self._next_blocked_retry_s = self._next_call_s = -inf
        self._outage_backoffs = self._handled_at_outage = 0
        """``_outage_backoffs`` is the number of backoffs after outage errors since any lane last
        handled a record."""

    async def run(self) -> None:
        while not self.channel.stopped:
            await self._handle_batch(await self._collect_batch())
            self._failed_alone = {
                delivery for delivery in self._failed_alone if not delivery.is_finished
            }

    # --- collecting -------------------------------------------------------------------------

    async def _collect_batch(self) -> list[Delivery]:
        """Collect records until the batch is full, its wait time is over, or it cannot grow."""
        channel, size = self.channel, self.plan.count
        batch, shards, until_s = list[Delivery](), set[ShardProgress](), inf
        while len(batch) < size and not channel.stopped:
            if taken := channel.take_batch(self.lane, size - len(batch), self._signal.set):
                lone = (
                    [delivery for delivery in taken if delivery in self._failed_alone]
                    if self._failed_alone
                    else []
                )
                if lone:
                    taken = [delivery for delivery in taken if delivery not in self._failed_alone]
                    await self._retry_alone(lone)
                if taken:
                    batch += taken
                    shards.update([delivery.shard for delivery in taken])
                    wait_s = 0 if _blocks_its_key(taken[0]) else self.plan.wait_s
                    until_s = min(until_s, self._clock_s() + wait_s)
                if lone and (self._clock_s() >= until_s or not channel.can_grow(shards)):
                    break
            elif not channel.can_grow(shards) or not await self._signal.wait(
                None if until_s == inf else until_s
            ):
                break
        channel.stop_collecting(self.lane)
        return batch

    async def _retry_alone(self, deliveries: Sequence[Delivery]) -> None:
        for delivery in deliveries:
            # Skip a record that was left to its shard's next owner while an earlier call ran.
            if delivery.is_finished:
                continue
            is_blocked = delivery.postponements > MAX_DRAIN_POSTPONEMENTS
            if is_blocked and self._clock_s() < self._next_blocked_retry_s:
                self.failures.postpone(delivery, 1000 * _POSTPONED_RECORD_RETRY_INTERVAL_S)
            else:
                await self._handle_batch([delivery])

    # --- making the calls of a batch --------------------------------------------------------

    async def _handle_batch(self, deliveries: list[Delivery]) -> None:
        # Check for parked keys before splitting the batch into calls, so that the records of a
        # parked key are parked in one transaction.
        if self.plan.unique_keys:
            deliveries = await self.failures.screen(deliveries)
        calls = _split_into_calls(deliveries, unique_keys=self.plan.unique_keys)
        batch = _Batch(deque(calls), BulkOutageSearch(self._outage_history))
        while batch.calls:
            if (wait_s := self._next_call_s - self._clock_s()) > 0:
                await self._back_off(batch, wait_s, self._outage_backoffs)
            call = batch.calls.popleft()
            # Yield to the event loop, so that a busy handler cannot block the lease renewals.
            await asyncio.sleep(0)
            self.channel.release_cut_off(self.lane)
            if (size := await self.failures.screening.max_call_size(call)) < len(call):
                batch.split(call, size)
            elif len(call) == 1:
                if await self.failures.start(call[0]):
                    await self._make_call(batch, call)
            elif call := await self.failures.screen(call):
                await self._make_call(batch, call)
        batch.outage_search.end_batch()
        if batch.first_failure is not None and all(
            delivery.state == "settled" and not delivery.failures
            for delivery in batch.first_failure[0]
        ):
            self.failures.log.report_recovery(*batch.first_failure)

    async def _make_call(self, batch: _Batch, call: list[Delivery]) -> None:
        failures, began_s = self.failures, self._clock_s()
        error = await self.attempt(call)
        if error is not None:
            failures.log.report_aborted_transaction(error)
            if batch.first_failure is not None and call[0] in batch.first_failure[0]:
                began_s = batch.failing_since_s
        solo_call = self._report_to_outage_search(batch, call, error)
        if error is None:
            batch.waits, batch.sink_works, self._next_blocked_retry_s = 0, True, -inf
            self._rejected_calls = 0
            await failures.finish_successful_call(call)
            if solo_call and solo_call.halves:
                batch.outage_search.record_split()
                batch.split(rest := batch.calls.popleft(), len(rest) // 2)
        elif self.channel.stopped or self.slot.timed_out:
            self.channel.stop()
        elif result := build_partial_result(error, [delivery.order_key for delivery in call]):
            await failures.finish_partial_failure(call, result, began_s=began_s)
            batch.calls.appendleft([call[index] for index in result.waiting])
            is_down = all(map(failures.policies.is_outage, result.failed.values()))
            self._rejected_calls = self._rejected_calls + 1 if is_down and not result.handled else 0
            if self._rejected_calls:
                self._delay_next_call(next(iter(result.failed.values())))
            if self._rejected_calls > _MAX_REJECTED_CALLS:
                await asyncio.sleep(_REJECTION_PAUSE_S)
        elif (
            solo_call
            and solo_call.step is OutageStep.CHECK_SINK
            and failures.policies.is_outage(error)
        ):
            await failures.screening.end_call(solo_call.record)
            # The sink is still down, so retry all records of the failed bulk call. Do not count a
            # failed attempt for the record that was tried alone.
            batch.calls[0] = batch.waiting = solo_call.call
            await self._wait_before_retry(batch, solo_call.call, error)
        elif len(call) == 1:
            self._failed_alone.add(call[0])
            if failures.policies.is_outage(error):
                batch.sink_works = False
                self._next_blocked_retry_s = self._clock_s() + _POSTPONED_RECORD_RETRY_INTERVAL_S
                self._delay_next_call(error)
            await failures.finish(call[0], error, began_s=began_s)
        else:
            leased = (delivery for delivery in call if not delivery.shard.is_redrive)
            if late := next((delivery for delivery in leased if delivery.shard.closed), None):
                failures.log.report_late_failure(late, error)
            if batch.first_failure is None:
                batch.first_failure = call, failures.policies.to_text(error)
                batch.sink_works, batch.failing_since_s = False, began_s
            await self._schedule_retry(batch, call, error)
        # Drop the errors, because their tracebacks can form a reference cycle with this frame.
        error = result = None

    def _report_to_outage_search(
        self, batch: _Batch, call: list[Delivery], error: Exception | None
    ) -> _WorkerSoloCall | None:
        """Report a call's result to ``BulkOutageSearch``, which tells outages from bad records.

        Return the details of the solo call if ``call`` was a solo call, and None otherwise.
        """
        solo_call, waiting, first = batch.solo_call, batch.waiting, call[0]
        batch.solo_call, batch.waiting = None, ()
        if solo_call is not None and solo_call.record is first:
            batch.outage_search.record_solo_call(first, solo_call.step, has_succeeded=error is None)
            return solo_call
        if first.shard.is_redrive:
            return None
        if error is not None:
            batch.outage_search.record_failure(call)
        else:
            earlier = first.first_error
            is_retry = first in self._failed_alone and earlier is not None and earlier.is_outage
            batch.outage_search.record_success(call, is_repeated=is_retry or call == waiting)
        return None

    def _delay_next_call(self, error: Exception) -> None:
        """Delay the lane's next call after an outage error, if there are several batch workers.

        Without this delay, only the failed records would wait. With several workers, new records
        arrive in many small calls, which would keep failing during the outage.
        """
        if self.plan.batch_workers > 1:
            handled = self.channel.handled
            self._outage_backoffs = 1 + (
                self._outage_backoffs if handled == self._handled_at_outage else 0
            )
            self._handled_at_outage = handled
            wait_ms = self.failures.policies.get_policy(error).backoff.wait_ms(
                self._outage_backoffs, self.draw()
            )
            self._next_call_s = self._clock_s() + wait_ms / 1000

    async def _schedule_retry(self, batch: _Batch, call: list[Delivery], error: Exception) -> None:
        """Schedule the retry of a failed bulk call: repeat it, split it, or make a solo call."""
        is_invalid, step = isinstance(error, PartialFailure), batch.outage_search.next_step
        has_waited = self._clock_s() - batch.failing_since_s >= SOLO_CALL_AFTER_S
        if not (is_invalid or self.failures.policies.is_outage(error)):
            batch.split(call, len(call) // 2)
        elif call[0].shard.is_redrive:
            # Split the call without a backoff, because redriven records can stay parked until the
            # outage ends.
            batch.split(call, len(call) // 2 if batch.sink_works and not is_invalid else 1)
        elif is_invalid or (step is OutageStep.WAIT and not has_waited):
            batch.calls.appendleft(call)
            batch.waiting = call
            await self._wait_before_retry(batch, call, error)
        elif step is OutageStep.CHECK_RECORD:
            batch.begin_solo_call(_WorkerSoloCall(call, call[0], step, halves=True))
        elif has_waited:
            batch.outage_search.record_wait()
            batch.begin_solo_call(
                _WorkerSoloCall(call, call[0], OutageStep.CHECK_RECORD, halves=False)
            )
            await self._wait_before_retry(batch, call, error)
        else:
            index = pick_solo_call_index([delivery.order_key for delivery in call], self.draw())
            batch.begin_solo_call(_WorkerSoloCall(call, call[index], step, halves=True))

    async def _wait_before_retry(
        self, batch: _Batch, call: list[Delivery], error: Exception
    ) -> None:
        batch.waits, batch.sink_works = batch.waits + 1, False
        wait_s = self.failures.backoff_ms(call, error, batch.waits) / 1000
        await self._back_off(batch, wait_s, batch.waits)

    async def _back_off(self, batch: _Batch, wait_s: float, waits: int) -> None:
        """Sleep for ``wait_s`` before the batch's next call.

        If the wait is long or the calls keep failing, leave the records of a stopping shard to its
        next owner. A stop or a handover therefore does not wait for the end of an outage.
        """
        until_s = self._clock_s() + wait_s
        while any(batch.calls) and (left_s := until_s - self._clock_s()) > 0:
            self.channel.release_cut_off(self.lane)
            if waits > MAX_DRAIN_POSTPONEMENTS or not self.failures.can_wait_during_drain(wait_s):
                self.channel.release_queued(self.lane)
                halted = {
                    delivery for call in batch.calls for delivery in call if delivery.shard.halted
                }
                if halted:
                    self.channel.release(
                        *(
                            delivery
                            for call in batch.calls
                            for delivery in call
                            if delivery in halted
                        )
                    )
                    batch.calls = deque(
                        [delivery for delivery in call if delivery not in halted]
                        for call in batch.calls
                    )
            await asyncio.sleep(min(left_s, _DRAIN_CHECK_INTERVAL_S))
            if left_s <= _DRAIN_CHECK_INTERVAL_S:
                return


def _blocks_its_key(delivery: Delivery) -> bool:
    """Return whether this record must be settled before later records of its key join a batch."""
    has_waited = delivery.failures or delivery.postponements
    return bool(has_waited) or delivery.shard.is_redrive or delivery.parked


def _split_into_calls(batch: list[Delivery], *, unique_keys: bool) -> list[list[Delivery]]:
    """Split a batch into calls, keeping each key's order. Redriven records get separate calls."""
    groups = [batch]
    if redriven := [delivery for delivery in batch if delivery.shard.is_redrive]:
        groups = [redriven, [delivery for delivery in batch if not delivery.shard.is_redrive]]
    if not unique_keys:
        return groups
    calls: dict[tuple[int, int], list[Delivery]] = defaultdict(list)
    for number, group in enumerate(groups):
        counts = Counter[str]()
        for delivery in group:
            counts[delivery.order_key] += 1
            calls[number, counts[delivery.order_key]].append(delivery)
    return list(calls.values())
