"""Stores the result of each record of a batch. ``Batch`` calls this module under its lock."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from shardlane.batch.deadline.budget import TimeBudget
from shardlane.batch.events.records import EventRecords
from shardlane.batch.scheduling.schedule import Schedule
from shardlane.handling.settlement import Settlement
from shardlane.outcome import Failure
from shardlane.policy import Action, Drop, Verdict
from shardlane.record import get_stream_sort_key
from shardlane.support.tracebacks import ErrorText

MAX_FAILURES_SHOWN = 5
"""The maximum number of failures that a batch logs. The limit is needed because all 10,000 records
of a batch can fail for the same reason."""


class Attempts:
    """The failed attempts of one record. This is a plain class, because a dataclass would slow the
    cold start."""

    def __init__(self, first_error: Exception, count: int = 0, spent_s: float = 0.0) -> None:
        self.first_error: Exception | ErrorText = first_error
        self.count = count
        self.spent_s = spent_s
        self.waited_s = 0.0


class Results:
    """Stores each record's result, counts the failures, and updates the schedule accordingly.

    Args:
        earlier_attempts: The number and duration of the attempts that earlier deliveries made.
    """

    def __init__(
        self,
        records: EventRecords,
        schedule: Schedule,
        settlement: Settlement,
        budget: TimeBudget,
        earlier_attempts: Mapping[int, tuple[int, float]],
    ) -> None:
        self.records = records
        self.schedule = schedule
        self.settlement = settlement
        self.budget = budget
        self._earlier_attempts = earlier_attempts
        self.values: list[Any] = [None] * len(records.keys)
        """The handler's return value for each position."""
        self.has_succeeded = False
        self.errors: dict[int, Exception | ErrorText] = {}
        """The latest error of each failed record. When a retry starts, the text of the first error
        takes its place, so that the record counts as failed until a retry succeeds."""
        self.attempts: dict[int, Attempts] = {}
        self.parked_behind: set[int] = set()
        """Positions that were parked without a handler call."""
        self.dropped: dict[int, str] = {}
        """The reason why each dropped record was dropped, by position."""
        self.stopped: set[int] = set()
        """The positions at which the failure policy stopped the batch. These records remain in the
        stream."""
        self.first_failures: list[Failure] = []
        self.failed = self.parked = self.retries = 0
        self.too_many_fail = self.needs_successes = False

    def is_parked(self, position: int) -> bool:
        """Return whether the record's key is parked."""
        return self.records.keys[position] in self.settlement.parked_keys

    def is_handled(self, position: int) -> bool:
        has_failed = position in self.errors or position in self.parked_behind
        return self.schedule.is_settled(position) and not has_failed

    def count_handled(self, count: int) -> None:
        if count:
            self.has_succeeded = True
            self.settlement.limit_state.record_handled(count)

    def count_attempt(self, position: int, error: Exception, ran_s: float, count: int) -> Attempts:
        self.errors[position] = error
        first = Attempts(error, *self._earlier_attempts.get(position, (0, 0.0)))
        attempts = self.attempts.setdefault(position, first)
        attempts.count += count
        attempts.spent_s += ran_s
        return attempts

    def get_first_errors(self, group: list[int]) -> dict[int, Exception | ErrorText]:
        """Return the first error of each failed record in ``group``, by position."""
        failed = (position for position in group if position in self.errors)
        return {position: self.attempts[position].first_error for position in failed}

    def replace_errors(self, texts: Mapping[int, ErrorText]) -> list[object]:
        """Replace these records' errors with text, and return their latest errors."""
        replaced: list[object] = [self.errors[position] for position in texts]
        for position, text in texts.items():
            self.errors[position] = self.attempts[position].first_error = text
        return replaced

    def get_exceptions(self) -> dict[int, Exception]:
        """Return the errors by position, without the records whose retry has no result."""
        errors = self.errors.items()
        return {position: error for position, error in errors if not isinstance(error, ErrorText)}

    def get_unsettled_attempts(self) -> dict[int, tuple[int, float]]:
        """Return the attempt count and duration of each unsettled record, by position.

        Only records that belong to the batch's first Kinesis record are included.
        """
        made = {
            position: (attempts.count, attempts.spent_s + attempts.waited_s)
            for position, attempts in self.attempts.items()
        }
        return {
            position: attempts
            for position, attempts in {**self._earlier_attempts, **made}.items()
            if position < self.records.first_record_end and not self.schedule.is_settled(position)
        }

    def retry(self, position: int, due_s: float, ran_s: float) -> None:
        """Schedule a retry. If it would end after the deadline, leave it to the next delivery."""
        self.retries += 1
        self.attempts[position].waited_s += max(0.0, due_s - self.budget.clock.monotonic_s())
        if self.budget.fits(due_s + ran_s):
            self.schedule.retry_at(position, due_s)
        else:
            self.schedule.fail(position)

    def apply(self, position: int, verdict: Verdict) -> None:
        """Carry out the policy's decision for a failed record: retry, stop, drop or park."""
        if verdict.action is Action.RETRY:
            self.retry(position, self.budget.clock.monotonic_s() + verdict.wait_ms / 1000, 0.0)
            return
        self.count_failure(position, verdict)
        if verdict.action is Action.STOP:
            self.stopped.add(position)
            if verdict.is_deferred:
                self._defer(position)
            else:
                self.schedule.fail(position)
            return
        if verdict.action is Action.DROP:
            self.dropped[position] = verdict.reason
        self.parked += verdict.action is Action.PARK
        self.schedule.settle(position)

    def _defer(self, position: int) -> None:
        """Leave a record for the next delivery, and report it as unprocessed instead of failed.

        The other keys in the record's aggregate still run now, so that one more delivery is enough
        for the whole aggregate.
        """
        records = self.records
        self.errors.pop(position, None)
        last = records.positions[records.sequence_numbers[position]][-1]
        self.schedule.defer(position, max(last + 1, records.first_record_end))

    def drop_again(self, position: int, error: Drop) -> None:
        """Settle a record that an earlier delivery dropped but could not acknowledge."""
        self.errors[position], self.dropped[position] = error, error.reason
        self.count_failure(position, Verdict(Action.DROP, error.reason))
        self.schedule.mark_settled([position])

    def stop_before_call(self, position: int, error: Exception) -> None:
        """Stop the batch at a record that has not started. It and all later records stay
        unsettled."""
        self.count_attempt(position, error, 0.0, 1)
        self.count_failure(position, Verdict(Action.STOP, self.settlement.policies.reason(error)))
        self.stopped.add(position)
        self.schedule.stop(position)

    def count_failure(self, position: int, verdict: Verdict) -> None:
        self.failed += 1
        self.too_many_fail |= verdict.too_many_fail
        self.needs_successes |= verdict.needs_successes
        if self.failed > MAX_FAILURES_SHOWN:
            if verdict.action is not Action.STOP or not self._is_earliest_blocking_failure(
                position
            ):
                return
            self.first_failures.pop()  # Make room in the log for the record that blocks the shard.
        failure = Failure(self.records.original(position), verdict.action, verdict.reason, 0)
        if attempts := self.attempts.get(position):
            trace = self.settlement.policies.traceback(self.errors[position], attempts.first_error)
            failure = failure._replace(attempts=attempts.count, traceback=trace)
        self.first_failures.append(failure)

    def _is_earliest_blocking_failure(self, position: int) -> bool:
        order = get_stream_sort_key(self.records.original(position))
        stops = (failure for failure in self.first_failures if failure.action is Action.STOP)
        return all(order < get_stream_sort_key(failure.record) for failure in stops)
