"""A batch of parked records that a redrive has claimed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from shardlane.batch.dispatch import Dispatcher
from shardlane.batch.event import EventRecords
from shardlane.batch.failures import Failures
from shardlane.batch.state import Batch
from shardlane.errors import HandlerTimeout
from shardlane.parking.hold import BulkCallFailed
from shardlane.policy import Action, Drop, Policies, Verdict


class RedriveBatch(Batch):
    """Gives each record one attempt. A failure stops only the record's key.

    It never calls the parking store: the redrive commits ``attempted`` afterwards.
    """

    def __init__(
        self, records: EventRecords, policies: Policies, may_start: Callable[[], bool], **rest: Any
    ) -> None:
        super().__init__(records, policies, None, **rest)
        self._run_may_start = may_start

    def attempted(self) -> dict[int, Exception | None]:
        """Return the error, or None for a success, of every position that has a result."""
        with self.lock:
            unsettled = set(self.schedule.unsettled())
            return {
                position: self.errors.get(position)
                for position in range(len(self.results))
                if position in self.errors or position not in unsettled
            }

    def may_start(self, now_s: float) -> bool:
        return super().may_start(now_s) and self._run_may_start()


class RedriveDispatcher(Dispatcher):
    @property
    def is_plain(self) -> bool:
        return False

    @property
    def settles_overruns(self) -> bool:
        return True


class RedriveFailures(Failures):
    def fail(self, position: int, error: Exception, ran_s: float) -> None:
        self.batch.count_attempt(position, error, ran_s)
        reason = self.batch.policies.reason(error)
        with self.batch.lock:
            if isinstance(error, Drop):
                self.batch.carry_out(position, Verdict(Action.DROP, reason))
            else:
                self.batch.note_failure(position, Verdict(Action.PARK, reason))
                self.batch.schedule.abandon(position)

    def split(self, group: list[int], error: Exception, ran_s: float) -> None:
        if self.batch.may_start(self.batch.clock.monotonic_s()):
            super().split(group, error, ran_s)
        else:  # without a result, every run would start with the same calls
            self.fail_group(group, error, ran_s)

    def fail_group(self, group: list[int], error: Exception, ran_s: float) -> None:
        """Keep every key of the call parked. The next redrive tries these records separately."""
        assert self.batch.bulk is not None
        self.batch.bulk.isolate(group)
        kept = BulkCallFailed(self.batch.policies.reason(error))
        kept.__cause__ = error
        heads = {self.batch.records.keys[position]: position for position in reversed(group)}
        for position in heads.values():
            if position != group[0]:
                self.batch.count_attempt(position, kept, ran_s)
        self.fail(group[0], kept, ran_s)

    def overrun(self, group: list[int], error: HandlerTimeout, ran_s: float) -> None:
        if len(group) > 1:
            self.fail_group(group, error, ran_s)
        else:
            self.fail(group[0], error, ran_s)
