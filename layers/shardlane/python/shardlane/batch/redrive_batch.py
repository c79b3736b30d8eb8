"""A batch of parked records that a redrive has claimed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from shardlane.batch.event import EventRecords
from shardlane.batch.state import Batch
from shardlane.errors import HandlerTimeout
from shardlane.parking.hold import BulkCallFailed
from shardlane.policy import Action, Drop, Policies, Verdict
from shardlane.record import Record


class RedriveBatch(Batch):
    """Gives each record one attempt. A failure stops only the record's key.

    It never calls the parking store: the redrive commits ``attempted`` afterwards.
    """

    def __init__(
        self, records: EventRecords, policies: Policies, may_start: Callable[[], bool], **rest: Any
    ) -> None:
        super().__init__(records, policies, None, **rest)
        self._run_may_start = may_start

    @property
    def is_plain(self) -> bool:
        return False

    @property
    def settles_overruns(self) -> bool:
        return True

    def derive_keys(self, order_key_of: Callable[[Record], str]) -> None:
        """Keep the keys under which the records are parked, but fail where the function fails."""
        for position in range(len(self.records.keys)):
            try:
                order_key_of(self.records.record(position))
            except Exception as error:
                self._key_errors[position] = error

    def attempted(self) -> dict[int, Exception | None]:
        """Return the error, or None for a success, of every position that has a result."""
        with self.lock:
            unsettled = set(self.schedule.unsettled())
            return {
                position: self.errors.get(position)
                for position in range(len(self.results))
                if position in self.errors or position not in unsettled
            }

    def _may_start(self, now_s: float) -> bool:
        return super()._may_start(now_s) and self._run_may_start()

    def _fail(self, position: int, error: Exception, ran_s: float) -> None:
        self._count_attempt(position, error, ran_s)
        reason = self._policies.reason(error)
        with self.lock:
            if isinstance(error, Drop):
                self._carry_out(position, Verdict(Action.DROP, reason))
            else:
                self._note_failure(position, Verdict(Action.PARK, reason))
                self.schedule.abandon(position)

    def _split(self, group: list[int], error: Exception, ran_s: float) -> None:
        if self._may_start(self.clock.monotonic_s()):
            super()._split(group, error, ran_s)
        else:  # without a result, every run would start with the same calls
            self._fail_group(group, error, ran_s)

    def _fail_group(self, group: list[int], error: Exception, ran_s: float) -> None:
        """Keep every key of the call parked. The next redrive tries these records separately."""
        assert self._bulk is not None
        self._bulk.isolate(group)
        kept = BulkCallFailed(self._policies.reason(error))
        kept.__cause__ = error
        heads = {self.records.keys[position]: position for position in reversed(group)}
        for position in heads.values():
            if position != group[0]:
                self._count_attempt(position, kept, ran_s)
        self._fail(group[0], kept, ran_s)

    def _overrun(self, group: list[int], error: HandlerTimeout, ran_s: float) -> None:
        if len(group) > 1:
            self._fail_group(group, error, ran_s)
        else:
            self._fail(group[0], error, ran_s)
