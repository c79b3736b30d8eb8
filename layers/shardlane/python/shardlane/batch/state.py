"""The state of one batch: what has happened to each of its records."""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, Any

from shardlane.batch.bulk import BulkSizes
from shardlane.batch.event import EventRecords
from shardlane.batch.schedule import Schedule
from shardlane.batch.source_event import SourceEvent
from shardlane.clock import Clock, Deadline
from shardlane.credit import Credit
from shardlane.outcome import BatchOutcome, Failure
from shardlane.policy import Action, Policies, Verdict
from shardlane.settlement import Settlement

if TYPE_CHECKING:
    from shardlane.parking.lot import OpenLot

MAX_FAILURES_SHOWN = 5
"""A batch can hold 10,000 records that fail for the same reason."""
RELEASE_TIMEOUT_S = 10.0


class Attempts:
    """The failed attempts of one record. Defining a dataclass would slow down the cold start."""

    def __init__(self, first_error: Exception, started_s: float) -> None:
        self.first_error = first_error
        self.started_s = started_s
        self.count = 0
        self.spent_s = 0.0


class Batch:
    """One invocation's records and the result of each.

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
        self.policies = policies
        self.credit = credit or Credit(clock.monotonic_s)
        self.settlement = Settlement(policies, lot, draw=draw, credit=self.credit)
        self.clock = clock
        self.deadline = deadline
        self.draw = draw
        self.bulk = bulk
        self.source = source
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
        self.attempts: dict[int, Attempts] = {}
        self.key_errors: dict[int, Exception] = {}
        self._first_failures: list[Failure] = []
        self._failed = self._dropped = self._parked = self._retries = 0
        self._too_many_fail = self._needs_successes = False
        self.blocked: str | None = None
        self.oldest_parked_ms: int | None = None

    def is_parked(self, position: int) -> bool:
        """Whether the record's key is parked, in which case ``start`` calls the store."""
        return self.records.keys[position] in self.settlement.parked_keys

    def may_start(self, now_s: float) -> bool:
        return now_s < self.deadline.stop_s

    def count_attempt(self, position: int, error: Exception, ran_s: float) -> Attempts:
        with self.lock:
            self.errors[position] = error
            first = Attempts(error, self.clock.monotonic_s() - ran_s)
            attempts = self.attempts.setdefault(position, first)
            attempts.count += 1
            attempts.spent_s += ran_s
        return attempts

    def carry_out(self, position: int, verdict: Verdict) -> float | None:
        """Apply a verdict and return the time of the retry, if any. The caller holds the lock."""
        if verdict.action is Action.RETRY:
            self._retries += 1
            due_s = self.clock.monotonic_s() + verdict.wait_ms / 1000
            if due_s < self.deadline.stop_s:
                self.schedule.retry_at(position, due_s)
                return due_s
            self.schedule.fail(position)
            return None
        self.note_failure(position, verdict)
        if verdict.action is Action.STOP:
            self.schedule.fail(position)
            return None
        self._dropped += verdict.action is Action.DROP
        self._parked += verdict.action is Action.PARK
        self.schedule.settle(position)
        return None

    def note_failure(self, position: int, verdict: Verdict) -> None:
        self._failed += 1
        self._too_many_fail |= verdict.too_many_fail
        self._needs_successes |= verdict.needs_successes
        if self._failed > MAX_FAILURES_SHOWN:
            return
        failure = Failure(self.records.record(position), verdict.action, verdict.reason, 0)
        if attempts := self.attempts.get(position):
            trace = self.policies.traceback(self.errors[position], attempts.first_error)
            failure = failure._replace(attempts=attempts.count, traceback=trace)
        self._first_failures.append(failure)

    def close(self) -> None:
        """Prevent handlers that are still running from settling their records."""
        with self.lock:
            self.closed = True

    def release_holds(self, keep: Collection[str] = ()) -> None:
        """After the function returned, allow redrives of the keys that this batch parked."""
        until_s = min(self.deadline.answer_s, self.clock.monotonic_s() + RELEASE_TIMEOUT_S)
        self.settlement.release_holds(until_s, keep)

    def outcome(self) -> BatchOutcome:
        with self.lock:
            unsettled = self.schedule.unsettled()
            received, parked = len(self.records.keys), self._parked + len(self.parked_behind)
            recovered = [
                each.first_error for at, each in self.attempts.items() if at not in self.errors
            ]
        knows_parked = self.settlement.lot is not None and self.blocked is None
        return BatchOutcome(
            received=received,
            handled=received - len(unsettled) - self._dropped - parked,
            dropped=self._dropped,
            parked=parked,
            unsettled_positions=tuple(unsettled),
            failed=self._failed,
            retries=self._retries,
            first_failures=tuple(sorted(self._first_failures, key=_stream_order)),
            blocked=self.blocked,
            too_many_fail=self._too_many_fail,
            parked_keys=self.settlement.parked_count if knows_parked else None,
            oldest_parked_ms=self.oldest_parked_ms,
            first_unsettled=self._lowest(unsettled),
            recovered=len(recovered),
            recovered_reason=self.policies.reason(recovered[0]) if recovered else "",
            needs_successes=self._needs_successes,
        )

    def _lowest(self, positions: Sequence[int]) -> str | None:
        numbers = (self.records.sequence_numbers[position] for position in positions)
        return min(numbers, key=int, default=None)


def _stream_order(failure: Failure) -> tuple[int, int]:
    return int(failure.record.sequence_number), failure.record.sub_sequence_number
