"""Chooses the records of the next handler call. ``Batch`` calls this module under its lock."""

from __future__ import annotations

from collections.abc import Collection

from shardlane.batch.plan import DeliveryPlan
from shardlane.batch.recovery.resumed import ResumedDelivery
from shardlane.batch.scheduling.bulk import BulkCalls
from shardlane.batch.scheduling.canaries import Canaries
from shardlane.batch.scheduling.results import Results


class Picker:
    """Chooses the next call, which normally starts with the next record in the ``Schedule``.

    A record that tests for an outage (see ``Canaries``) goes first. After an unfinished delivery,
    the ``DeliveryPlan`` can also keep a record from starting.

    Args:
        unkeyed: The records whose key function failed.
        counts_attempts: Whether to count attempts in the parking table, to detect a crash.
    """

    def __init__(
        self,
        results: Results,
        bulk: BulkCalls | None,
        plan: DeliveryPlan | None,
        unkeyed: Collection[int],
        *,
        counts_attempts: bool,
    ) -> None:
        self.canaries = Canaries(results)
        self.resumed = None if plan is None else ResumedDelivery(plan, results, self.canaries)
        self.hung: Collection[int] = () if self.resumed is None else self.resumed.hangs.keys()
        self._results = results
        self._schedule = results.schedule
        self._budget = results.budget
        self._bulk = bulk
        self._unkeyed = unkeyed
        self._counts_attempts = counts_attempts
        self._runs_alone = False

    def take(self) -> list[int] | None:
        """Return the positions of the call to start now, if there is one."""
        schedule, resumed = self._schedule, self.resumed
        if self._runs_alone and schedule.running:
            return None
        self._runs_alone = False
        position = self._take_canary() if self.canaries.is_wanted else None
        if position is None and (position := schedule.take()) is not None and resumed:
            self._runs_alone = position in self.hung and position < resumed.start_limit
            position = resumed.admit(position)
        if position is None:
            return None
        return [position] if self._bulk is None else self._build_bulk_call(self._bulk, position)

    def may_need_parking_store(self, position: int) -> bool:
        """Return whether a parking store request may be needed before the record's handler call."""
        return self._results.is_parked(position) or self._counts_attempts or position in self.hung

    def get_late_start_limit(self, now_s: float) -> int:
        """Return the position before which records may still start after the time has run out.

        Only the delivery's first Kinesis record can be allowed to continue. Leaving that record
        unfinished would use up one of the mapping's retries without any progress.
        """
        budget = self._budget
        if not budget.is_first or budget.timeout_strategy.abandons_calls:
            return 0
        if self._bulk is not None and self._bulk.has_failed:
            # Continue only if the call is expected to end in time. There is no need to risk a
            # timeout, because a note lets the next delivery resume the search for the bad record.
            continues = now_s + budget.longest_call_s < budget.deadline.leave_s
        else:
            is_stalled = self.resumed is not None and self.resumed.plan.is_stalled
            continues = budget.fits(now_s) or (is_stalled and not self._results.attempts)
        return self._results.records.first_record_end if continues else 0

    def _take_canary(self) -> int | None:
        if not self.canaries.has_failed:
            return self.canaries.take(avoid=self.hung)
        position = self.canaries.take_from_end(avoid=self.hung)
        self._runs_alone = position is not None
        return position

    def _build_bulk_call(self, bulk: BulkCalls, first: int) -> list[int]:
        start_limit = self.resumed.start_limit if self.resumed else len(self._results.values)

        def can_join(position: int) -> bool:
            return (
                position < start_limit
                and bulk.can_share(first, position)
                and position not in self._unkeyed
                and position not in self.canaries.positions
                and not self.may_need_parking_store(position)
            )

        if not can_join(first):
            return [first]
        size = bulk.get_max_call_size(first)
        return self._schedule.gather(first, size, can_join, unique_keys=bulk.unique_keys)
