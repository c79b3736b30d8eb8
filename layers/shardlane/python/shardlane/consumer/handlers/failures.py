"""Decides whether to call the handler with a record, and applies the failure policy afterward.

``Screening`` checks the record before the call. ``Settlement``, which Lambda functions also use,
decides what happens after a failure. With the action ``STOP``, the record stays unsettled and is
retried indefinitely. Later records of its key wait. The whole shard waits once it reaches its limit
of unsettled records.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextvars import copy_context
from functools import partial
from math import inf

from shardlane.consumer.channel.core import Channel
from shardlane.consumer.channel.held_record import snapshot
from shardlane.consumer.channel.progress import MAX_DRAIN_POSTPONEMENTS, Delivery, ShardProgress
from shardlane.consumer.handlers.failure_log import FailureLog
from shardlane.consumer.handlers.screening import (
    Fail,
    Objection,
    ParkedBehind,
    Postpone,
    create_screening,
)
from shardlane.consumer.parking.parts import ParkingParts
from shardlane.consumer.parking.timeouts import HOLD_MS
from shardlane.consumer.stats import Counters
from shardlane.errors import ParkingError, StoreUnavailable
from shardlane.handling.limits.max_wait import BlockingRecord
from shardlane.handling.limits.parking_limits import IS_OUTAGE_ADVICE
from shardlane.handling.limits.state import LimitState
from shardlane.handling.rules import OVERTAKEN_WARNING, PartialResult
from shardlane.handling.settlement import Settlement, record_id
from shardlane.handling.throttling import ExtraAttempts
from shardlane.parking.lot import LostOwnership
from shardlane.policy import Action, Policies, Verdict

_NEW_KEY_LIMIT_WINDOW_S = 30.0
"""The time window in which at most ``max_new_keys`` keys are parked, if the user set that limit."""
_TABLE_RETRY_DELAY_MS = 1000.0
"""The average wait after an error of the parking table."""
_MAX_EXTRA_ATTEMPTS = 10
"""The maximum number of extra attempts for a record that gets outage errors while other keys
succeed. If an outage affects only one key, these attempts take about five seconds, and the key is
then parked."""

_RetryTimes = dict[tuple[int, int], float]
"""Maps a policy ID and a failure count to a retry time. Records that were rejected in the same bulk
call share these times, so that they are retried together."""


class WorkerFailures:
    """Checks records before a handler call, and settles or retries them afterward.

    It runs on the event loop.
    """

    def __init__(
        self,
        channel: Channel,
        policies: Policies,
        parking: ParkingParts | None,
        counters: Counters,
        *,
        limit_state: LimitState,
        draw: Callable[[], float],
        drain_s: float,
    ) -> None:
        self._channel = channel
        self.policies = policies
        self._parking = parking
        self._counters = counters
        self._limit_state = limit_state
        self._draw = draw
        self._drain_s = drain_s
        self._loop = asyncio.get_running_loop()
        self._timer_context = copy_context()
        """The context of the timers, which would otherwise keep a failed call's variables."""
        self.log = FailureLog(policies, counters, self._loop.time)
        self._extra_attempts = ExtraAttempts(policies, self._loop.time, _MAX_EXTRA_ATTEMPTS)
        self._has_advised = False
        self._reported_handled = 0
        """The number of handled records that have been reported to ``limit_state``."""
        self._key_counts: dict[ShardProgress, int] = {}
        self._settlement = Settlement(
            policies,
            None,
            draw=draw,
            limit_state=limit_state,
            parked_keys=set() if parking is None else parking.client.keys,
            window_s=_NEW_KEY_LIMIT_WINDOW_S,
        )
        self.screening = create_screening(parking, channel, self._settlement)

    # --- before the handler -----------------------------------------------------------------

    async def start(self, delivery: Delivery) -> bool:
        """Check a record before a single-record call, and return whether to call the handler.

        After True, the caller must call ``finish``. False means that the record has been settled,
        postponed or left to the shard's next owner.
        """
        if not await self.screen([delivery]):
            return False
        if objection := await self.screening.check_earlier_owners(delivery):
            await self._keep_from_handler(delivery, objection)
            if delivery.state != "settled":
                self.screening.abandon_call(delivery)
        elif self._channel.confirm([delivery]):
            return True
        await self.screening.end_call(delivery)
        return False

    async def screen(self, batch: Sequence[Delivery]) -> list[Delivery]:
        """Park or postpone the records that must not reach the handler. Return the others."""
        if not self.screening.are_checks_enabled:
            return self._channel.confirm(batch)
        accepted: list[Delivery] = []
        cleared: set[str] = set()
        for delivery in self._channel.confirm(batch):
            # Do not check redriven records, or records whose key has already passed the check. A
            # check could park or postpone such a record before the earlier records of its key in
            # this batch have run.
            if delivery.shard.is_redrive or (delivery.order_key in cleared and not delivery.parked):
                accepted.append(delivery)
            elif delivery.shard.closed:
                accepted.append(delivery)  # The final ``confirm`` releases these records together.
            elif self._channel.confirm([delivery]) and await self._passes_key_check(
                delivery, batch
            ):
                accepted.append(delivery)
                cleared.add(delivery.order_key)
        return self._channel.confirm(accepted)

    async def _passes_key_check(self, delivery: Delivery, batch: Sequence[Delivery]) -> bool:
        try:
            objection = await self.screening.check_key(delivery, batch)
        except ParkingError as error:
            self._on_table_error(delivery, error)
            return False
        if objection is not None:
            await self._keep_from_handler(delivery, objection)
        return objection is None

    async def _keep_from_handler(self, delivery: Delivery, objection: Objection) -> None:
        match objection:
            case ParkedBehind():
                self._counters.parked += 1
                self.log.warn("%s was parked behind its key, without a handler call", str(delivery))
                self._channel.settle(delivery)
            case Postpone(wait_ms, ends_soon=True):
                self._retry_after(delivery, wait_ms)
            case Postpone(wait_ms):
                self.postpone(delivery, wait_ms)
            case Fail(error):
                await self._handle_failure(delivery, error, began_s=self._loop.time())

    # --- after the handler ------------------------------------------------------------------

    async def finish(
        self,
        delivery: Delivery,
        error: Exception | None,
        due_s: _RetryTimes | None = None,
        *,
        began_s: float | None = None,
    ) -> None:
        """Settle a record whose handler returned, or apply the policy for its ``error``.

        For a bulk handler, ``began_s`` is the time at which its failed calls began. The record's
        own start time is too early, because it includes the wait for the batch.
        """
        if error is not None:
            self.log.report_aborted_transaction(error)
        if error is not None and delivery.shard.is_redrive:
            assert self._parking is not None
            self._parking.redriver.fail(delivery, error)
            return
        await self.screening.end_call(delivery)
        if error is None:
            self._settle_handled([delivery])
        else:
            await self._handle_failure(delivery, error, due_s=due_s, began_s=began_s)

    async def finish_successful_call(self, call: Sequence[Delivery]) -> None:
        """Settle the records of a successful bulk call."""
        if len(call) == 1:
            # Use ``finish`` for a single record, because it also deletes any crash-detection
            # markers. A call with several records has no such markers.
            await self.finish(call[0], None)
        else:
            self._settle_handled(call)

    async def finish_partial_failure(
        self, call: Sequence[Delivery], result: PartialResult, *, began_s: float | None = None
    ) -> None:
        """Settle a bulk call's accepted records, and apply the failure policy to rejected ones."""
        if result.has_overtaken:
            self.log.warn(OVERTAKEN_WARNING)
        self._settle_handled([call[index] for index in result.handled])
        failed = {call[index]: error for index, error in result.failed.items()}
        self._release_left_behind(failed)
        self._limit_state.credit.prepay_rejected_records(
            (record_id(snapshot(delivery)) for delivery in failed), len(result.handled)
        )
        if result.handled:
            began_s = self._loop.time()  # The call may have spent its time on the accepted records.
        due_s: _RetryTimes = {}
        for delivery, error in list(failed.items()):
            if delivery.shard.closed and not (delivery.is_finished or delivery.shard.is_redrive):
                # The shard was closed while an earlier record was being parked.
                self._release_left_behind(failed)
            del failed[delivery]
            if not delivery.is_finished:
                await self.finish(delivery, error, due_s, began_s=began_s)
            else:
                await self.screening.end_call(delivery)
        self.log.retry_warning.warn_if_due()

    def _release_left_behind(self, failed: Mapping[Delivery, Exception]) -> None:
        """Leave failed records to their shard's next owner if this process will not retry them.

        They are released together, because thousands of separate releases would block the event
        loop.
        """
        left = [
            delivery
            for delivery in failed
            if delivery.is_left_behind and not delivery.shard.is_redrive
        ]
        if late := next((delivery for delivery in left if delivery.shard.closed), None):
            self.log.report_late_failure(late, failed[late])
        self._channel.release(*left)

    def backoff_ms(self, call: Sequence[Delivery], error: Exception, failures: int) -> float:
        """Log a failed bulk call, and return the delay before its retry."""
        self.log.report_call_retry(call, error, failures)
        return self.policies.get_policy(error).backoff.wait_ms(failures, self._draw())

    def _settle_handled(self, deliveries: Sequence[Delivery]) -> None:
        for delivery in deliveries:
            if delivery.first_error is not None:
                self.log.report_recovery([delivery], delivery.first_error)
        self._channel.settle(*deliveries, handled=True)

    def release(self, delivery: Delivery) -> None:
        """Release a record after its handler was cancelled. The shard's next owner handles it."""
        self.screening.abandon_call(delivery)
        self._channel.release(delivery)

    async def _handle_failure(
        self,
        delivery: Delivery,
        error: Exception,
        *,
        due_s: _RetryTimes | None = None,
        began_s: float | None = None,
    ) -> None:
        delivery.failures += 1
        self._counters.failures += 1
        if delivery.shard.closed:
            # Apply no policy, because another owner may have handled this record and later ones.
            # The table's ownership check is not enough: this process may hold the lease again.
            self.log.report_late_failure(delivery, error)
            self._channel.release(delivery)
            return
        handled = self._channel.handled
        if handled > self._reported_handled:
            self._limit_state.record_handled(handled - self._reported_handled)
            self._reported_handled = handled
        try:
            verdict = self._grant_extra_attempt(delivery, error) or await self._apply_policy(
                delivery, error
            )
        except StoreUnavailable as unavailable:
            _detach_from_callers(unavailable)
            if delivery.shard.closed or isinstance(unavailable, LostOwnership):
                self.log.report_late_failure(delivery, error)
            self._on_table_error(delivery, unavailable)
        else:
            self._apply_verdict(delivery, error, verdict, {} if due_s is None else due_s)
        if delivery.is_finished:
            return
        if delivery.first_error is None:
            delivery.first_error = self.policies.to_text(error)
        self.log.retry_warning.track_failure(
            delivery, error, delivery.started_s if began_s is None else began_s
        )
        if due_s is None:  # Otherwise, the rest of a partial failure must be tracked first.
            self.log.retry_warning.warn_if_due()

    def _grant_extra_attempt(self, delivery: Delivery, error: Exception) -> Verdict | None:
        """Return a retry verdict if the record gets an attempt beyond the policy's limit, or None.

        Records of a draining shard get no extra attempts, because those attempts would delay a stop
        or a handover.
        """
        return self._extra_attempts.judge(
            error,
            delivery.failures,
            ran_s=self._loop.time() - delivery.started_s,
            left_s=0 if delivery.shard.halted else inf,
            successes=self._reported_handled,
        )

    async def _apply_policy(self, delivery: Delivery, error: Exception) -> Verdict:
        """Apply the failure policy and return its verdict. For ``PARK``, also park the record."""
        drops = self.policies.get_policy(error).action is Action.DROP
        oldest, number = delivery.shard.oldest, delivery.sequence_number
        is_oldest = oldest is None or oldest.sequence_number == number
        finish = partial(
            self._settlement.finish,
            snapshot(delivery),
            error,
            delivery.failures,
            first_error=delivery.first_error,
            batch_keys=self._count_keys(delivery.shard) if drops else 0,
            blocking_record=BlockingRecord(number) if is_oldest else None,
        )
        if self._parking is None:
            return finish()
        client, timeouts, verdict = self._parking.client, self._parking.timeouts, None
        # If the record timed out under the shard's previous owner, that handler call may still be
        # running. In that case, park the key with a hold, so that no redrive starts yet.
        may_still_run = timeouts is not None and timeouts.find_hang(delivery) is not None
        try:
            verdict = await client.call_for(
                delivery.shard, finish, hold_ms=HOLD_MS if may_still_run else 0
            )
        except StoreUnavailable:
            raise
        except ParkingError as rejection:
            _detach_from_callers(rejection)
            reason = self.policies.reason(error, delivery.first_error)
            return Verdict(Action.STOP, f"cannot be parked ({rejection}): {reason}")
        finally:
            # Add the key to the cache of parked keys, because a concurrent table read may have
            # removed it.
            if verdict is None or verdict.action is Action.PARK:
                self.screening.enable_checks()
                client.keys.add(delivery.order_key)
        return verdict

    def _count_keys(self, shard: ShardProgress) -> int:
        """Return the number of keys among the shard's unsettled records, cached for one second."""
        if shard not in self._key_counts:
            self._key_counts[shard] = len({delivery.order_key for delivery in shard.arrived.copy()})
            self._loop.call_later(1, self._key_counts.pop, shard, context=self._timer_context)
        return self._key_counts[shard]

    def _apply_verdict(
        self, delivery: Delivery, error: Exception, verdict: Verdict, due_s: _RetryTimes
    ) -> None:
        self.log.report_verdict(delivery, error, verdict)
        if not self._has_advised and (name := self._settlement.unrecognized_class):
            self._has_advised = True
            self.log.warn(IS_OUTAGE_ADVICE, name)
        if verdict.action in (Action.PARK, Action.DROP):
            self._channel.settle(delivery)
            return
        policy, wait_ms = self.policies.get_policy(error), verdict.wait_ms
        if verdict.action is Action.STOP:
            delivery.postponements += 1
            wait_ms = policy.backoff.wait_ms(delivery.failures, self._draw())
        at_s = self._loop.time() + wait_ms / 1000
        self._retry_at(delivery, due_s.setdefault((id(policy), delivery.failures), at_s))

    def _on_table_error(self, delivery: Delivery, error: ParkingError) -> None:
        if isinstance(error, LostOwnership):
            self._channel.release(delivery)
            return
        self.log.warn("%s is waiting for the parking table: %s", str(delivery), error)
        self.postpone(delivery, _TABLE_RETRY_DELAY_MS)

    # --- waiting ----------------------------------------------------------------------------

    def postpone(self, delivery: Delivery, mean_wait_ms: float) -> None:
        """Make a record and its key wait for a random time, without counting an attempt."""
        delivery.postponements += 1
        self._retry_after(delivery, 2 * mean_wait_ms * self._draw())

    def can_wait_during_drain(self, wait_s: float) -> bool:
        """Return whether a retry delay of ``wait_s`` is short enough for a stop or a handover."""
        return wait_s < self._drain_s / 3

    def _retry_after(self, delivery: Delivery, wait_ms: float) -> None:
        self._retry_at(delivery, self._loop.time() + wait_ms / 1000)

    def _retry_at(self, delivery: Delivery, due_s: float) -> None:
        if not self.can_wait_during_drain(due_s - self._loop.time()):
            delivery.postponements += MAX_DRAIN_POSTPONEMENTS + 1
        self._channel.set_aside(delivery)
        self._loop.call_at(due_s, self._channel.resume, delivery, context=self._timer_context)


def _detach_from_callers(table_error: ParkingError) -> None:
    """Remove a table error's traceback, whose frames refer to the handler's error.

    The table error forms reference cycles with the futures of its transaction, so it would keep the
    failed call alive during the retry.
    """
    table_error.__traceback__ = None
