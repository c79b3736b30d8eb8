"""The state of one batch: which records are running, and what happened to each.

``Schedule`` decides which record starts next and ``Settlement`` decides what a failure means.
``Batch`` applies both decisions for the code that calls the handlers (``workers``).
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property
from math import isinf
from typing import TYPE_CHECKING, Any

from shardlane.batch.bulk import ISOLATE_AFTER_S, BulkSizes
from shardlane.batch.event import EventRecords
from shardlane.batch.schedule import Schedule
from shardlane.batch.source_event import SourceEvent
from shardlane.clock import Clock, Deadline
from shardlane.credit import Credit
from shardlane.errors import (
    BadRecord,
    HandlerTimeout,
    ParkingError,
    ProcessCrashed,
    StoreUnavailable,
)
from shardlane.outcome import BatchOutcome, Failure
from shardlane.policy import Action, Policies, Verdict
from shardlane.record import Record
from shardlane.settlement import Settlement
from shardlane.tracebacks import reason_of

if TYPE_CHECKING:
    from shardlane.parking.lot import OpenLot

MAX_FAILURES_SHOWN = 5
"""A batch can hold 10,000 records that fail for the same reason."""
FAIR_SHARE = 0.5
"""A record is blamed for a timeout only if it used this share of the invocation's time. Otherwise
it is delivered again, and then runs first."""
DEFAULT_HOLD_MS = 60_000.0
"""How long the function is assumed to keep running when there is no Lambda context."""
RELEASE_TIMEOUT_S = 10.0


class _Attempts:
    """The failed attempts of one record. Defining a dataclass would slow down the cold start."""

    def __init__(self, first_error: Exception, started_s: float) -> None:
        self.first_error = first_error
        self.started_s = started_s
        self.count = 0
        self.spent_s = 0.0


class Batch:
    """One invocation's records and the result of each.

    ``take`` returns a position that can start, ``start`` returns whether to call the handler with
    ``argument``, and ``finish`` receives the result. With a bulk handler, the position stands for
    the group of records that begins with it.

    Threads can share a batch. ``lock`` is never held during a handler call or a store request.
    """

    def __init__(
        self,
        records: EventRecords,
        policies: Policies,
        lot: OpenLot | None,
        *,
        clock: Clock,
        deadline: Deadline,
        draw: Callable[[], float],
        credit: Credit | None = None,
        bulk: BulkSizes | None = None,
        source: SourceEvent | None = None,
        measures_latency: bool = False,
    ) -> None:
        self.records = records
        self.schedule = Schedule(records.keys)
        self._policies = policies
        self._credit = credit or Credit(clock.monotonic_s)
        self.settlement = Settlement(policies, lot, draw=draw, credit=self._credit)
        self.clock = clock
        self.deadline = deadline
        self._draw = draw
        self._bulk = bulk
        self._source = source
        self.counts_attempts = False
        """Whether each call is counted in the parking lot, to detect a record that crashes."""
        self.latencies_ms: dict[int, float] | None = {} if measures_latency else None
        self.lock = threading.Lock()
        self.closed = False
        """Whether the invocation is returning, so that nothing can start or finish."""
        self.continues_during_backoff = False
        """Whether a single worker runs other keys while a record waits for a retry. It does not
        if the record may stop the batch, because the later records would then run twice."""
        self.results: list[Any] = [None] * len(records.keys)
        self.errors: dict[int, Exception] = {}
        """The last error of each record that has not succeeded since."""
        self.parked_behind: set[int] = set()
        """Positions that were parked without a handler call."""
        self._running: dict[int, float] = {}
        """The start time of each running call."""
        self._groups: dict[int, list[int]] = {}
        self._attempts: dict[int, _Attempts] = {}
        self._key_errors: dict[int, Exception] = {}
        self._probes: set[int] = set()
        """Positions that were started early, to earn the credit for an earlier failure."""
        self._wants_probe = False
        self._first_failures: list[Failure] = []
        self._failed = self._dropped = self._parked = self._retries = 0
        self._too_many_fail = False
        self._blocked: str | None = None
        self._oldest_parked_ms: int | None = None

    # --- before the first call ------------------------------------------------------------------

    def derive_keys(self, order_key_of: Callable[[Record], str]) -> None:
        """Replace the partition keys with order keys from the payloads."""
        from shardlane.order_key import unkeyed

        for position in range(len(self.records.keys)):
            record = self.records.record(position)
            try:
                self.records.set_key(position, order_key_of(record))
            except Exception as error:
                self._key_errors[position] = error
                if self._policies.is_outage(error):
                    # The record has a key that is unknown for now, so nothing may overtake it.
                    self._count_attempt(position, error, 0.0)
                    self._note_failure(position, Verdict(Action.STOP, self._policies.reason(error)))
                    self.schedule.stop(position)
                    return
                self.records.set_key(position, unkeyed(record))

    def look_up_parked_keys(self, partition_keys: Sequence[str] = ()) -> bool:
        """Find out which keys are parked, and return whether the batch can start.

        ``partition_keys`` are the keys before ``derive_keys``. One that was parked before ``key=``
        was enabled keeps blocking all of its records.
        """
        keys = self.records.keys
        try:
            self._oldest_parked_ms = self.settlement.look_up([*keys, *partition_keys]).oldest_ms
        except StoreUnavailable as error:
            self._blocked = f"the parking lot cannot be read: {reason_of(error)}"
            self.schedule.stop()
            return False
        parked = self.settlement.parked_keys
        for position, key in enumerate(partition_keys):
            if key in parked and keys[position] not in parked:
                self.records.set_key(position, key)
        return True

    @property
    def is_plain(self) -> bool:
        """Whether every record can go straight to the handler until one fails."""
        if self._bulk or self._key_errors or self.counts_attempts or self.latencies_ms is not None:
            return False
        parked = self.settlement.parked_keys
        return not (len(parked) and any(key in parked for key in self.records.keys))

    @property
    def settles_overruns(self) -> bool:
        """Whether interrupting a hanging handler can lead to anything but another delivery."""
        return self._policies.gives_up

    def handled_first(self, count: int, next_started_s: float | None = None) -> None:
        """Record the work of the fast path, including the call that it had to abort."""
        self.schedule.settle_first(count)
        if count:
            self._credit.handled(count)
        if next_started_s is not None:
            self.schedule.take()
            self._running[count] = next_started_s

    # --- around each call -----------------------------------------------------------------------

    def take(self) -> int | None:
        """Return the position to start now, if there is one. The caller holds the lock."""
        if self.closed:
            return None
        now_s = self.clock.monotonic_s()
        # An invocation that starts nothing would use up the mapping's retries.
        if self.schedule.begun and not self._may_start(now_s):
            self.schedule.stop()
        self.schedule.wake(now_s)
        position = self._take_probe() if self._wants_probe else self.schedule.take()
        if position is not None:
            self._running[position] = now_s
            if self._bulk is not None and self._can_join(position):
                size = self._bulk.limit(position)
                self._groups[position] = self.schedule.gather(position, size, self._can_join)
        return position

    @property
    def finished(self) -> bool:
        """Whether nothing is running and nothing will start. Valid after ``take`` gave None."""
        return self.closed or self.schedule.finished

    def seconds_to_retry(self) -> float | None:
        """Return the time until the next retry, or None if no record is waiting for one."""
        due_s = self.schedule.next_due_s()
        return None if due_s is None else max(0.0, due_s - self.clock.monotonic_s())

    def is_parked(self, position: int) -> bool:
        """Whether the record's key is parked, in which case ``start`` calls the store."""
        return self.records.keys[position] in self.settlement.parked_keys

    def start(self, position: int) -> bool:
        """Return whether to call the handler. A record of a parked key is parked instead."""
        if not (self.is_parked(position) or self.counts_attempts):
            return True
        with self.lock:
            del self._running[position]  # a slow store is not the handler's fault
        try:
            if self.is_parked(position) and self._park_behind_its_key(position):
                return False
            verdict = self._begin_attempt(position) if self.counts_attempts else None
        except ParkingError as error:
            verdict = _cannot_park(error)
        with self.lock:
            if self.closed:
                return False
            if verdict is not None:
                self._carry_out(position, verdict)
                return False
            self._running[position] = self.clock.monotonic_s()
            return True

    def argument(self, position: int) -> Record | list[Record]:
        """Return what the handler is called with, or raise the record's own error."""
        if self._bulk is None:
            return self._checked(position)
        return [self._checked(each) for each in self._groups.get(position, (position,))]

    def finish(self, position: int, error: Exception | None, result: Any = None) -> None:
        """Settle the record after its call, schedule a retry, or leave it unsettled."""
        with self.lock:
            if self.closed:
                return  # it has already been reported as unsettled
            ran_s = self.clock.monotonic_s() - self._running.pop(position)
            group = self._groups.pop(position, None) or [position]
        if self.counts_attempts:
            self.settlement.end_attempt(self._to_park(position))
        if error is None:
            self._succeed(group, result)
        elif len(group) == 1:
            self._fail(position, error, ran_s)
        elif self._policies.is_outage(error):
            self._fail_group(group, error, ran_s)
        else:
            self._split(group, error, ran_s)

    # --- after the last call --------------------------------------------------------------------

    def close(self) -> None:
        """Prevent handlers that are still running from settling their records."""
        with self.lock:
            self.closed = True

    def finish_overrun(self, interruption: BaseException | None = None) -> None:
        """After ``close``, apply the policy to calls that did not finish in time."""
        now_s = self.clock.monotonic_s()
        with self.lock:
            running = sorted(self._running.items())
        for position, started_s in running:
            ran_s = now_s - started_s
            error = HandlerTimeout(f"the handler was still running after {ran_s:.1f} s")
            error.__cause__ = interruption  # its traceback shows where the handler hung
            self._overrun(self._groups.get(position) or [position], error, ran_s)

    def release_holds(self) -> None:
        """After the function returned, allow redrives of the keys that this batch parked."""
        until_s = min(self.deadline.answer_s, self.clock.monotonic_s() + RELEASE_TIMEOUT_S)
        self.settlement.release_holds(until_s)

    def outcome(self) -> BatchOutcome:
        with self.lock:
            unsettled = self.schedule.unsettled()
            received, parked = len(self.records.keys), self._parked + len(self.parked_behind)
        knows_parked = self.settlement.lot is not None and self._blocked is None
        return BatchOutcome(
            received=received,
            handled=received - len(unsettled) - self._dropped - parked,
            dropped=self._dropped,
            parked=parked,
            unsettled_positions=tuple(unsettled),
            failed=self._failed,
            retries=self._retries,
            first_failures=tuple(sorted(self._first_failures, key=_stream_order)),
            blocked=self._blocked,
            too_many_fail=self._too_many_fail,
            parked_keys=self.settlement.parked_count if knows_parked else None,
            oldest_parked_ms=self._oldest_parked_ms,
            first_unsettled=self._lowest(unsettled),
        )

    def _lowest(self, positions: Sequence[int]) -> str | None:
        numbers = (self.records.sequence_numbers[position] for position in positions)
        return min(numbers, key=int, default=None)

    # --- starting -------------------------------------------------------------------------------

    def _may_start(self, now_s: float) -> bool:
        return now_s < self.deadline.stop_s

    def _take_probe(self) -> int | None:
        """Choose at random, so that the next delivery tries another record, and from the second
        half, because failures come in bursts."""
        self._wants_probe = False
        if not (untried := self._untried()):
            return self.schedule.take()
        position = untried[-1 - int(self._draw() * len(untried) / 2)]
        self._probes.add(position)
        return self.schedule.take_early(position)

    def _untried(self) -> list[int]:
        startable = self.schedule.startable()
        return [each for each in startable if not (each in self.errors or self.is_parked(each))]

    def _can_join(self, position: int) -> bool:
        """Whether the record can share a bulk call with others."""
        if position in self._probes:
            return False
        alone = self._bulk is None or self._bulk.limit(position) == 1 or self.counts_attempts
        return not (alone or position in self._key_errors or self.is_parked(position))

    def _checked(self, position: int) -> Record:
        if position in self._key_errors:
            raise self._key_errors[position]
        record = self.records.record(position)
        try:
            _ = record.data  # a handler that ignores its data must not settle a corrupt record
        except BadRecord:
            # The function may have replaced the data with its decoded form.
            if self._source is None or not self._source.is_readable(record):
                raise
        if self.latencies_ms is not None:
            with self.lock, suppress(BadRecord):
                self.latencies_ms.setdefault(position, self.clock.wall_ms() - record.arrival_ms)
        return record

    def _to_park(self, position: int) -> Record:
        record = self.records.record(position)
        if self._source is None:
            return record
        return self._source.to_park(record, self.records)

    def _hold_ms(self, position: int) -> float:
        """How long a redrive of this record could overtake earlier ones that the function has yet
        to write. Only ``entrypoint`` knows when the function returns."""
        if self._source is None:
            return 0.0
        is_first = self._first_positions[self.records.keys[position]] == position
        if is_first and not self._source.is_partly_processed:
            return 0.0
        left_s = self.deadline.answer_s - self.clock.monotonic_s()
        return DEFAULT_HOLD_MS if isinf(left_s) else max(1.0, left_s * 1000)

    @cached_property
    def _first_positions(self) -> dict[str, int]:
        return {key: position for position, key in reversed(list(enumerate(self.records.keys)))}

    def _park_behind_its_key(self, position: int) -> bool:
        """Park the record and the next ones of its key. Return False if the key was released."""
        from shardlane.parking.stores import MOST_BEHIND

        with self.lock:
            positions = self.schedule.following(position, MOST_BEHIND)
        settled = self.settlement.start([self._to_park(each) for each in positions])
        with self.lock:
            parked = [positions[index] for index in settled.indexes]
            self.parked_behind.update(parked)
            self.schedule.settle_behind(parked)
            if position in parked:
                self.schedule.settle(position)
            return position in parked

    def _begin_attempt(self, position: int) -> Verdict | None:
        verdict = self.settlement.begin_attempt(
            self._to_park(position), hold_ms=self._hold_ms(position)
        )
        if verdict is not None:
            self._count_attempt(position, ProcessCrashed(), 0.0)
        return verdict

    # --- finishing ------------------------------------------------------------------------------

    def _succeed(self, group: list[int], result: Any) -> None:
        one_each = self._bulk is not None and isinstance(result, list) and len(result) == len(group)
        self._credit.handled(len(group))
        with self.lock:
            if self.closed:
                return
            for index, position in enumerate(group):
                self.results[position] = result[index] if one_each else result
                self.errors.pop(position, None)
            if len(group) > 1:
                self.schedule.settle_behind(group)
                self.schedule.disband(group)
            self.schedule.settle(group[0])

    def _split(self, group: list[int], error: Exception, ran_s: float) -> None:
        assert self._bulk is not None
        with self.lock:
            self._bulk.halve(group)
            if self.clock.monotonic_s() >= self.deadline.stop_s:
                self._bulk.isolate(group)  # or the next invocation would repeat the same calls
            self.schedule.disband(group)
            self.schedule.put_back(group[0])

    def _fail(self, position: int, error: Exception, ran_s: float) -> None:
        attempts = self._count_attempt(position, error, ran_s)
        # Attempts start again with each delivery, so a slow failure would never use them up.
        last = attempts.spent_s + ran_s >= FAIR_SHARE * self.deadline.budget_s
        action = self._policies.of(error).action
        if action is not Action.PARK:
            last = last and self.clock.monotonic_s() + ran_s >= self.deadline.stop_s
        verdict = self._judge(position, error, last=last)
        if verdict.action is Action.RETRY and action is not Action.STOP:
            # The same applies if the delays between attempts exceed an invocation.
            end_s = self.clock.monotonic_s() + verdict.wait_ms / 1000 + ran_s
            had_s = self.deadline.leave_s - attempts.started_s
            if end_s >= self.deadline.stop_s and had_s >= FAIR_SHARE * self.deadline.budget_s:
                verdict = self._judge(position, error, last=True)
        with self.lock:
            self.continues_during_backoff = action is not Action.STOP
            if self.closed:
                return
            if verdict.too_many_fail and self._can_probe(verdict, ran_s):
                self._wants_probe, verdict = True, Verdict(Action.RETRY, verdict.reason)
            self._carry_out(position, verdict)

    def _can_probe(self, refusal: Verdict, ran_s: float) -> bool:
        """Whether to run a later record before stopping for lack of credit. Otherwise a burst of
        failures would block the healthy records that prove it is not an outage."""
        return (
            self._credit.is_short(outage=refusal.outage)
            and self._probes.isdisjoint(self.errors)
            and self._may_start(self.clock.monotonic_s() + 2 * ran_s)
            and bool(self._untried())
        )

    def _fail_group(self, group: list[int], error: Exception, ran_s: float) -> None:
        """Retry a bulk call after an outage, then stop: none of its records is known to be bad."""
        assert self._bulk is not None
        attempts = self._count_attempt(group[0], error, ran_s)
        verdict = self._policies.judge(error, attempts.count, self._draw())
        if verdict.action is not Action.RETRY:
            verdict = verdict._replace(action=Action.STOP)
        if self._policies.of(error).action is not Action.STOP:
            self._bulk.isolate(group, ISOLATE_AFTER_S - ran_s)
        with self.lock:
            self.continues_during_backoff = False
            if not self.closed:
                self.schedule.disband(group, self._carry_out(group[0], verdict))

    def _overrun(self, group: list[int], error: HandlerTimeout, ran_s: float) -> None:
        position = group[0]
        earlier = self._attempts.get(position)
        if ran_s + (earlier.spent_s if earlier else 0.0) < FAIR_SHARE * self.deadline.budget_s:
            return
        self._count_attempt(position, error, ran_s)
        if self._bulk is not None and len(group) > 1:
            self._bulk.isolate(group)
            verdict = Verdict(Action.STOP, self._policies.reason(error))
        else:
            verdict = self._judge(position, error, last=True)
        with self.lock:
            self._carry_out(position, verdict)

    def _count_attempt(self, position: int, error: Exception, ran_s: float) -> _Attempts:
        with self.lock:
            self.errors[position] = error
            first = _Attempts(error, self.clock.monotonic_s() - ran_s)
            attempts = self._attempts.setdefault(position, first)
            attempts.count += 1
            attempts.spent_s += ran_s
        return attempts

    def _judge(self, position: int, error: Exception, *, last: bool) -> Verdict:
        settlement, attempts = self.settlement, self._attempts[position]
        if last and settlement.lot is not None:
            settlement.lot = settlement.lot.until(self.deadline.answer_s)
        record, first = self._to_park(position), attempts.first_error
        hold_ms = self._hold_ms(position)
        try:
            return settlement.finish(
                record, error, attempts.count, last=last, first_error=first, hold_ms=hold_ms
            )
        except ParkingError as rejection:
            return _cannot_park(rejection)

    def _carry_out(self, position: int, verdict: Verdict) -> float | None:
        """Apply a verdict and return the time of the retry, if any. The caller holds the lock."""
        if verdict.action is Action.RETRY:
            self._retries += 1
            due_s = self.clock.monotonic_s() + verdict.wait_ms / 1000
            if due_s < self.deadline.stop_s:
                self.schedule.retry_at(position, due_s)
                return due_s
            self.schedule.fail(position)
            return None
        self._note_failure(position, verdict)
        if verdict.action is Action.STOP:
            self.schedule.fail(position)
            return None
        self._dropped += verdict.action is Action.DROP
        self._parked += verdict.action is Action.PARK
        self.schedule.settle(position)
        return None

    def _note_failure(self, position: int, verdict: Verdict) -> None:
        self._failed += 1
        self._too_many_fail |= verdict.too_many_fail
        if self._failed > MAX_FAILURES_SHOWN:
            return
        failure = Failure(self.records.record(position), verdict.action, verdict.reason, 0)
        if attempts := self._attempts.get(position):
            trace = self._policies.traceback(self.errors[position], attempts.first_error)
            failure = failure._replace(attempts=attempts.count, traceback=trace)
        self._first_failures.append(failure)


def _stream_order(failure: Failure) -> tuple[int, int]:
    return int(failure.record.sequence_number), failure.record.sub_sequence_number


def _cannot_park(error: ParkingError) -> Verdict:
    return Verdict(Action.STOP, f"cannot park: {reason_of(error)}")
