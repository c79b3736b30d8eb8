"""The steps before and after a handler call, which are the same for every executor."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from shardlane.batch.calls.awaitables import NeedsLoop
from shardlane.batch.calls.failures import BatchFailures
from shardlane.batch.failure_context import SavedContext
from shardlane.batch.parking.batch import create_stop_verdict
from shardlane.batch.state import Batch
from shardlane.errors import BadRecord, ParkingError
from shardlane.handling.rules import PartialResult, build_partial_result
from shardlane.handling.settlement import record_id
from shardlane.handling.transactions import is_aborted_transaction
from shardlane.policy import Action, PartialFailure, Verdict
from shardlane.record import Record


class Dispatcher:
    """Runs the steps before and after each handler call.

    After ``Batch.take`` has returned a position, ``start`` returns whether to call the handler,
    ``get_argument`` returns the handler's argument, and ``finish`` receives the result. ``start``
    and ``finish`` can block on the parking store.

    Args:
        parse: Validates a record of a bulk call, and returns what the handler receives for it.
        has_failure_hook: Returns whether ``failure_handler`` needs the context of a failed call.
    """

    def __init__(
        self,
        batch: Batch,
        failures: BatchFailures,
        parse: Callable[[Record], Any] | None = None,
        has_failure_hook: Callable[[], bool] = lambda: False,
    ) -> None:
        self.batch = batch
        self._parse = parse
        self._has_failure_hook = has_failure_hook
        self._failures = failures
        self._parking = failures.parking
        self._failed: set[int] = set()
        """The positions that were part of a failed call, which may have changed their entries."""
        self.has_aborted_transaction = False
        """Whether any call has failed with an aborted-transaction error, even if a later attempt
        had another result."""

    # --- before a call --------------------------------------------------------------------------

    def start(self, position: int) -> bool:
        """Prepare a call, and return whether to call the handler.

        If the record's key is parked, park the record instead. If the record is known to make the
        handler hang or crash, apply the failure policy without a call.
        """
        batch = self.batch
        if not batch.may_need_parking_store(position):
            return True
        call = batch.pause_call(position)
        try:
            if batch.is_parked(position) and self._parking.park_behind_its_key(position):
                return False
            verdict = self._judge_before_call(position)
        except ParkingError as error:
            verdict = create_stop_verdict(error)
        return batch.continue_call(call, verdict)

    def get_argument(self, position: int, coroutine: Any = None) -> Record | list[Record]:
        """Return the handler's argument for a call. If the record is invalid, raise its error.

        ``coroutine`` is the coroutine that will call the handler, if the handler is async.
        """
        group = self.batch.enter_call(position, coroutine)
        if self._failed and not self._failed.isdisjoint(group):
            self.batch.release_failed_calls(group)
        return (
            self._select_valid_records(group)
            if self.batch.is_bulk
            else self._get_checked_record(position)
        )

    def _select_valid_records(self, group: list[int]) -> list[Record]:
        """Validate the records of a bulk call, and return the valid ones that may be passed now.

        If the first record is invalid, raise an error instead, so that the handler is not called.
        That error lists every invalid record that is the first of its key. Either way, the call's
        first record gets a result, so the batch makes progress.
        """
        batch, parse, policies = self.batch, self._parse, self.batch.policies
        values: dict[int, Record] = {}
        errors: dict[int, Exception] = {}
        stop = None
        try:
            for position in group:
                try:
                    record = self._get_checked_record(position)
                    values[position] = record if parse is None else parse(record)
                except Exception as error:
                    if len(group) == 1 or policies.is_outage(error):
                        raise
                    errors[position] = error
                    if batch.can_stop and policies.get_policy(error).action is Action.STOP:
                        # End the call at this record. If later records were handled now, the next
                        # delivery would write them a second time.
                        stop = position
                        break
            if not errors:
                return list(values.values())
            kept = batch.shrink_bulk_call(group, errors, stop)
            if group[0] in values:
                return [values[position] for position in kept]
            if len(kept) == 1:
                raise errors[group[0]]
            raise PartialFailure({index: errors[position] for index, position in enumerate(kept)})
        finally:
            # Break a reference cycle: the errors' tracebacks refer to this frame.
            errors.clear()

    def _judge_before_call(self, position: int) -> Verdict | None:
        verdict = self._failures.judge_hang(position)
        if verdict is None and self.batch.counts_attempts:
            verdict = self._parking.begin_attempt(position)
        return verdict

    def _get_checked_record(self, position: int) -> Record:
        batch = self.batch
        if position in batch.keys.errors:
            raise batch.keys.errors[position]
        if position in self._failed:
            batch.records.restore(position)
        record = batch.records.record(position)
        try:
            _ = record.data  # A corrupt record must fail even if the handler ignores its data.
        except BadRecord:
            # Ignore the error if Lambda delivered valid base64. In that case, the function has
            # replaced the data, for example with its decoded form.
            if batch.source is None or not batch.source.had_valid_base64(record):
                raise
        if batch.measures_latency:
            with suppress(BadRecord):
                batch.record_latency(position, batch.clock.wall_ms() - record.arrival_ms)
        return record

    # --- after a call ---------------------------------------------------------------------------

    def finish(self, position: int, error: Exception | None, result: Any = None) -> None:
        """Settle the records of a call, schedule a retry, or leave them unsettled."""
        batch = self.batch
        if type(error) is NeedsLoop:
            batch.suspend_call(position, error.resume)
            return
        if (ended := batch.end_call(position, has_failed=error is not None)) is None:
            return
        group, ran_s = ended
        if error is not None:
            self._failed.update(group)
        if error is not None and not self.has_aborted_transaction and is_aborted_transaction(error):
            self.has_aborted_transaction = True
        if error is not None and self._has_failure_hook():
            batch.record_context(group, SavedContext())
        if batch.counts_attempts:
            self._parking.end_attempt(position)
        if batch.is_bulk and not batch.end_bulk_call(group, error):
            return
        if error is None:
            batch.record_success(group, result)
        elif batch.is_bulk and (
            part := build_partial_result(
                error, [batch.records.keys[position] for position in group]
            )
        ):
            self._finish_partial_success(group, part, ran_s)
        elif len(group) == 1:
            self._failures.fail({position: error}, ran_s)
        else:
            self._failures.handle_bulk_failure(group, error, ran_s)

    def finish_overrun(self) -> None:
        """Apply the policy to the calls that were still running when the batch was closed."""
        for call in self.batch.list_abandoned_calls():
            self._failures.handle_interrupted_call(call)

    def _finish_partial_success(self, group: list[int], part: PartialResult, ran_s: float) -> None:
        batch = self.batch
        handled = [group[index] for index in part.handled]
        failed = {group[index]: error for index, error in part.failed.items()}
        if batch.record_partial_success(group, handled, failed, has_overtaken=part.has_overtaken):
            rejected = (
                record_id(self._parking.get_record_to_park(position)) for position in failed
            )
            batch.settlement.limit_state.credit.prepay_rejected_records(rejected, len(handled))
            self._failures.fail(failed, ran_s)
