"""Applies the failure policy to the calls of a batch from the stream."""

from __future__ import annotations

from typing import TYPE_CHECKING

from shardlane.batch.bulk import ISOLATE_AFTER_S
from shardlane.batch.parking import Parking
from shardlane.batch.state import Batch
from shardlane.errors import (
    HandlerTimeout,
)
from shardlane.policy import Action, Verdict

if TYPE_CHECKING:
    pass

FAIR_SHARE = 0.5
"""A record is blamed for a timeout only if it used this share of the invocation's time. Otherwise
it is delivered again, and then runs first."""


class Failures:
    """Retries, splits or settles the records of a failed call."""

    def __init__(self, batch: Batch) -> None:
        self.batch = batch
        self.parking = Parking(batch)
        self.probes: set[int] = set()
        """Positions that were started early, to earn the credit for an earlier failure."""
        self.wants_probe = False

    def fail(self, position: int, error: Exception, ran_s: float) -> None:
        attempts = self.batch.count_attempt(position, error, ran_s)
        # Attempts start again with each delivery, so a slow failure would never use them up.
        last = attempts.spent_s + ran_s >= FAIR_SHARE * self.batch.deadline.budget_s
        action = self.batch.policies.of(error).action
        if action is not Action.PARK:
            last = last and self.batch.clock.monotonic_s() + ran_s >= self.batch.deadline.stop_s
        verdict = self.parking.judge(position, error, last=last)
        if verdict.action is Action.RETRY and action is not Action.STOP:
            # The same applies if the delays between attempts exceed an invocation.
            end_s = self.batch.clock.monotonic_s() + verdict.wait_ms / 1000 + ran_s
            had_s = self.batch.deadline.leave_s - attempts.started_s
            if (
                end_s >= self.batch.deadline.stop_s
                and had_s >= FAIR_SHARE * self.batch.deadline.budget_s
            ):
                verdict = self.parking.judge(position, error, last=True)
        with self.batch.lock:
            self.batch.continues_during_backoff = action is not Action.STOP
            if self.batch.closed:
                return
            if verdict.too_many_fail and self._can_probe(verdict, ran_s):
                self.wants_probe, verdict = True, Verdict(Action.RETRY, verdict.reason)
            self.batch.carry_out(position, verdict)

    def split(self, group: list[int], error: Exception, ran_s: float) -> None:
        assert self.batch.bulk is not None
        with self.batch.lock:
            self.batch.bulk.halve(group)
            if self.batch.clock.monotonic_s() >= self.batch.deadline.stop_s:
                self.batch.bulk.isolate(group)  # or the next invocation would repeat the same calls
            self.batch.schedule.disband(group)
            self.batch.schedule.put_back(group[0])

    def fail_group(self, group: list[int], error: Exception, ran_s: float) -> None:
        """Retry a bulk call after an outage, then stop: none of its records is known to be bad."""
        assert self.batch.bulk is not None
        attempts = self.batch.count_attempt(group[0], error, ran_s)
        verdict = self.batch.policies.judge(error, attempts.count, self.batch.draw())
        if verdict.action is not Action.RETRY:
            verdict = verdict._replace(action=Action.STOP)
        if self.batch.policies.of(error).action is not Action.STOP:
            self.batch.bulk.isolate(group, ISOLATE_AFTER_S - ran_s)
        with self.batch.lock:
            self.batch.continues_during_backoff = False
            if not self.batch.closed:
                self.batch.schedule.disband(group, self.batch.carry_out(group[0], verdict))

    def overrun(self, group: list[int], error: HandlerTimeout, ran_s: float) -> None:
        position = group[0]
        earlier = self.batch.attempts.get(position)
        if (
            ran_s + (earlier.spent_s if earlier else 0.0)
            < FAIR_SHARE * self.batch.deadline.budget_s
        ):
            return
        self.batch.count_attempt(position, error, ran_s)
        if self.batch.bulk is not None and len(group) > 1:
            self.batch.bulk.isolate(group)
            verdict = Verdict(Action.STOP, self.batch.policies.reason(error))
        else:
            verdict = self.parking.judge(position, error, last=True)
        with self.batch.lock:
            self.batch.carry_out(position, verdict)

    def take_probe(self) -> int | None:
        """Choose at random, so that the next delivery tries another record, and from the second
        half, because failures come in bursts."""
        self.wants_probe = False
        if not (untried := self._untried()):
            return self.batch.schedule.take()
        position = untried[-1 - int(self.batch.draw() * len(untried) / 2)]
        self.probes.add(position)
        return self.batch.schedule.take_early(position)

    def _can_probe(self, refusal: Verdict, ran_s: float) -> bool:
        """Whether to run a later record before stopping for lack of credit. Otherwise a burst of
        failures would block the healthy records that prove it is not an outage."""
        return (
            (refusal.needs_successes or self.batch.credit.is_short(outage=refusal.outage))
            and self.probes.isdisjoint(self.batch.errors)
            and self.batch.may_start(self.batch.clock.monotonic_s() + 2 * ran_s)
            and bool(self._untried())
        )

    def _untried(self) -> list[int]:
        startable = self.batch.schedule.startable()
        return [
            each
            for each in startable
            if not (each in self.batch.errors or self.batch.is_parked(each))
        ]
