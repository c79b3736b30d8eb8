"""A batch of parked records that a redrive has read."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from shardlane.batch.calls.failures import BatchFailures
from shardlane.batch.deadline.budget import TimeBudget
from shardlane.batch.events.records import EventRecords
from shardlane.batch.parking.batch import BatchParking
from shardlane.batch.plan import RunningCall
from shardlane.batch.state import Batch
from shardlane.errors import HandlerTimeout
from shardlane.handling.settlement import Settlement, record_id
from shardlane.handling.throttling import WINDOW_S
from shardlane.parking.redrive.hold import BulkCallFailed
from shardlane.policy import Action, Drop, PartialFailure, Verdict

if TYPE_CHECKING:
    from shardlane.handling.redrive import Redrive

MAX_SOLO_CALL_CANDIDATES = 20_000


class RedriveBatch(Batch):
    """A batch of parked records, in which a failure stops only the failed record's key.

    A record is retried only if its sink may be throttling. This class never calls the parking
    store. The redrive commits the result of ``collect_results`` afterwards.

    Args:
        candidates: The IDs of records that may have caused a bulk call to fail. If there is no time
            to split a failed call, the first record of each of its keys is added. The set outlives
            the batch, and the next redrive passes each of these records in its own call.
    """

    can_stop = False

    def __init__(
        self,
        records: EventRecords,
        settlement: Settlement,
        budget: TimeBudget,
        may_start: Callable[[], bool],
        candidates: set[tuple[str, int]],
        **kwargs: Any,
    ) -> None:
        super().__init__(records, settlement, budget, **kwargs)
        self._run_may_start = may_start
        self._candidates = candidates
        self._successes_at_outage: int | None = None
        if self._bulk is not None and candidates:
            for position in range(len(records.keys)):
                if record_id(records.original(position)) in candidates:
                    self._bulk.separate([position])

    @property
    def can_settle_interrupted_calls(self) -> bool:
        return True

    def begin_fast_path(self) -> None:
        """Return None to disable the fast path, because a redrive must check ``may_start`` before
        every handler call."""

    def may_start(self, now_s: float) -> bool:
        return self.budget.has_time(now_s) and self._run_may_start()

    def record_verdict(self, position: int, verdict: Verdict) -> None:
        """Drop a failed record, or keep its key parked while the other keys continue."""
        with self._lock:
            if self._bulk is not None:
                self._bulk.end_search(position)
            if verdict.action is Action.DROP:
                self._results.apply(position, verdict)
            else:
                self._results.count_failure(position, verdict)
                self._schedule.abandon(position)

    def record_retry(self, position: int, due_s: float, ran_s: float) -> None:
        """Schedule a retry, and let other keys run during the backoff.

        Waiting for each failing key in turn would use up the redrive's time.
        """
        with self._lock:
            self._continues_during_backoff = True
            self._results.retry(position, due_s, ran_s)

    def schedule_solo_call(self, group: list[int]) -> bool:
        """Schedule a call with only the first record of a failed bulk call, to test the sink.

        The remaining records are scheduled after that call. This happens only at the batch's first
        outage error. Return whether the call was scheduled.
        """
        assert self._bulk is not None
        with self._lock:
            if self._successes_at_outage is not None:
                return False
            self._successes_at_outage = self.settlement.limit_state.history.successes
            self._bulk.separate(group[:1])
            self._schedule.release_group(group)
            self._schedule.put_back(group[0])
            return True

    @property
    def is_outage_ongoing(self) -> bool:
        """Whether no record has succeeded since the batch's first bulk call failed with an
        outage."""
        return self.settlement.limit_state.history.successes == self._successes_at_outage

    def mark_for_solo_calls(self, positions: Sequence[int]) -> None:
        with self._lock:
            if len(self._candidates) > MAX_SOLO_CALL_CANDIDATES:
                self._candidates.clear()
            self._candidates.update(
                record_id(self.records.original(position)) for position in positions
            )

    def collect_results(self) -> dict[int, Exception | None]:
        """Return the error, or None for a success, of every position that has a result."""
        with self._lock:
            errors = self._results.get_exceptions()
            return {
                position: self._get_result(position, errors.get(position))
                for position in range(len(self.records.keys))
                if position in errors or self._results.is_handled(position)
            }

    def _get_late_start_limit(self, now_s: float) -> int:
        # Start no record after the time has run out. A redrive need not finish an aggregate,
        # because its parts are parked and deleted separately.
        return 0

    def _get_result(self, position: int, error: Exception | None) -> Exception | None:
        dropped = self._results.dropped
        if position not in dropped or isinstance(error, Drop):
            return error
        drop = Drop(dropped[position])
        drop.__cause__ = error
        return drop


class RedriveFailures(BatchFailures):
    """Handles failed calls in a redrive. A key stays parked if its record is not retried or
    dropped."""

    batch: RedriveBatch

    def __init__(self, batch: RedriveBatch, run: Redrive) -> None:
        super().__init__(BatchParking(batch))
        self._run = run

    def fail(self, errors: Mapping[int, Exception], ran_s: float) -> None:
        batch, policies = self.batch, self.batch.policies
        now_s, successes = batch.clock.monotonic_s(), batch.settlement.limit_state.history.successes
        due_s: dict[int, float] = {}  # Records that were rejected together are retried together.
        for position, error in errors.items():
            count = batch.count_attempt(position, error, ran_s).count
            wait_s = self._run.compute_retry_wait_s(error, count, ran_s=ran_s, successes=successes)
            if wait_s is not None and batch.budget.fits(now_s + WINDOW_S + ran_s):
                batch.record_retry(position, due_s.setdefault(count, now_s + wait_s), ran_s)
                continue
            # Drop the record here only if the policy treats its error as expected. Other drops are
            # subject to the drop limit, which ``Redrive.commit`` applies.
            drops = (
                policies.judge(error, 1, 0.0, last=True).action is Action.DROP
                and policies.is_expected(error)
                and not isinstance(error, HandlerTimeout)
            )
            action = Action.DROP if drops else Action.PARK
            batch.record_verdict(position, Verdict(action, policies.reason(error)))

    def handle_bulk_failure(self, group: list[int], error: Exception, ran_s: float) -> None:
        """Split a failed bulk call, or keep its keys parked.

        After the batch's first outage error, one record is retried alone to test the sink. There is
        no delay before this test, because parked records have already waited.
        """
        batch = self.batch
        is_outage = batch.policies.is_outage(error)
        if batch.is_closed or not batch.may_start(batch.clock.monotonic_s()):
            self._keep_parked(group, error, ran_s, isolate_all_keys=True)
        elif is_outage and batch.schedule_solo_call(group):
            return
        elif isinstance(error, PartialFailure) or (is_outage and batch.is_outage_ongoing):
            self._keep_parked(group, error, ran_s, isolate_all_keys=False)
        else:
            batch.split(group, error)

    def handle_interrupted_call(self, call: RunningCall) -> None:
        """Treat a timed-out call like any other failed call, because its records stay parked either
        way."""
        now_s = self.batch.clock.monotonic_s()
        error, ran_s = call.timeout(now_s), now_s - call.started_s
        if len(call.group) > 1:
            self.handle_bulk_failure(call.group, error, ran_s)
        else:
            self.fail({call.group[0]: error}, ran_s)

    def _keep_parked(
        self, group: list[int], error: Exception, ran_s: float, *, isolate_all_keys: bool
    ) -> None:
        batch = self.batch
        kept = BulkCallFailed(batch.policies.reason(error))
        kept.__cause__ = error
        heads = sorted(
            {batch.records.keys[position]: position for position in reversed(group)}.values()
        )
        # Mark the records that the next redrive must pass to the handler one at a time. During an
        # outage, mark just one record, in case the error came from the record that was used to test
        # the sink.
        batch.mark_for_solo_calls(heads if isolate_all_keys else heads[:1])
        for position in heads[1:]:
            batch.count_attempt(position, kept, ran_s)
        self.fail({group[0]: kept}, ran_s)
