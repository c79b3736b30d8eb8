"""The records of one invocation, and everything that happens around a handler call.

``Settlement`` decides what becomes of a record, for a batch of Lambda's and for the long-running
consumer alike. ``Batch`` carries that out for a batch: whoever calls the handlers (``workers``)
takes a record, starts it, calls its handler and finishes it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, assert_never

from shardlane.clock import Clock, Deadline
from shardlane.errors import HandlerTimeout, ParkingError
from shardlane.event import EventRecords
from shardlane.outcome import BatchOutcome, Failure
from shardlane.policy import Action, Policies, Verdict, reason_of
from shardlane.record import Record
from shardlane.schedule import Schedule
from shardlane.settlement import FailingKeys, Settlement

if TYPE_CHECKING:
    from shardlane.parking.lot import OpenLot

MOST_FAILURES_SHOWN = 5
"""A batch may hold 10,000 records that all fail for one reason; a few show it."""
FAIR_SHARE = 0.5
"""A handler that had less than this share of the invocation's time is delivered again, where it
runs first and has all of it: it may have started just before the margin, and is not to blame."""


class Batch:
    """One invocation's records and what became of each.

    ``take`` gives the position of a record that may start now, ``start`` says whether its handler
    is to be called, ``finish`` takes what came of the call. Threads may share it: ``lock`` is held
    for every change, and never while the parking store is asked or a handler runs.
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
    ) -> None:
        """``lot``: the lot as this invocation sees it, if there is one."""
        self.records = records
        self.schedule = Schedule(records.keys)
        failing = FailingKeys(records.keys, policies.max_new_keys)
        self.settlement = Settlement(policies, lot, failing.admits, draw)
        self.clock = clock
        self.deadline = deadline
        self.lock = threading.Lock()
        self.closed = False
        """Whether the invocation answers: nothing is started or settled any more."""
        self.blocked: str | None = None
        self.oldest_parked_ms: int | None = None
        self._running: dict[int, float] = {}
        """Position → when its handler was called."""
        self._attempts: dict[int, int] = {}
        """Position → failed attempts."""
        self.errors: dict[int, Exception] = {}
        """Position → what it failed with last, if it was not handled since."""
        self.results: list[tuple[Record, Any]] = []
        """What handlers returned that returned something."""
        self.parked_behind: set[int] = set()
        """Positions that were parked without having been tried."""
        self._first_failures: list[Failure] = []
        self._failed = self._dropped = self._parked = self._retries = 0
        self._too_many_fail = False

    def take(self) -> int | None:
        """The position to start now, if there is one. Hold the lock."""
        if self.closed:
            return None
        now_s = self.clock.monotonic_s()
        # An invocation that starts nothing would use up the mapping's retries.
        if now_s >= self.deadline.stop_s and self.schedule.begun:
            self.schedule.stop()
        self.schedule.wake(now_s)
        position = self.schedule.take()
        if position is not None:
            self._running[position] = now_s
        return position

    @property
    def finished(self) -> bool:
        """Whether nothing runs and nothing will start. Ask after ``take`` gave None."""
        return self.closed or self.schedule.finished

    def seconds_to_retry(self) -> float | None:
        """Until a record that failed is tried again; None if none waits for that."""
        due_s = self.schedule.next_due_s()
        return None if due_s is None else max(0.0, due_s - self.clock.monotonic_s())

    def is_parked(self, position: int) -> bool:
        """Whether its key is: then ``start`` asks the parking store."""
        return self.records.keys[position] in self.settlement.parked_keys

    def start(self, position: int) -> bool:
        """Whether the handler is to be called for a record that was taken. One of a parked key is
        parked instead, and with it the next ones of its key."""
        return not self.is_parked(position) or self._park_behind_its_key(position)

    def finish(self, position: int, error: Exception | None) -> None:
        """The handler returned, or failed with ``error``: the record is settled, waits for its
        next attempt, or stays unfinished."""
        with self.lock:
            if self.closed:
                return  # too late: it has been reported as unsettled
            self._running.pop(position, None)
            if error is None:
                self.errors.pop(position, None)
                self.schedule.settle(position)
                return
        verdict = self._judge(position, error)
        with self.lock:
            if not self.closed:
                self._carry_out(position, verdict)

    def close(self) -> None:
        """The invocation has to answer: what still runs can settle nothing any more."""
        with self.lock:
            self.closed = True

    def finish_overrun(self) -> None:
        """After ``close``: parks or drops what still runs, if its policy says so and it had its
        fair share of the time; the rest is delivered again. It counts as the record's own fault,
        never as an ``Outage``."""
        now_s, deadline, settlement = self.clock.monotonic_s(), self.deadline, self.settlement
        if self._running and settlement.lot is not None:
            settlement.lot = settlement.lot.until(deadline.answer_s)
        for position, started_s in sorted(self._running.items()):
            ran_s = now_s - started_s
            if ran_s >= FAIR_SHARE * (deadline.budget_s):
                error = HandlerTimeout(f"the handler was still running after {ran_s:.1f} s")
                self._carry_out(position, self._judge(position, error, last=True))

    def outcome(self) -> BatchOutcome:
        """The state of things now; whoever called the handlers asks for it once."""
        unsettled = self.schedule.unsettled()
        received, parked = len(self.records.keys), self._parked + len(self.parked_behind)
        knows_parked = self.settlement.lot is not None and self.blocked is None
        return BatchOutcome(
            received=received,
            handled=received - len(unsettled) - self._dropped - parked,
            dropped=self._dropped,
            parked=parked,
            unsettled_positions=tuple(unsettled),
            failed=self._failed,
            retries=self._retries,
            first_failures=tuple(self._first_failures),
            blocked=self.blocked,
            too_many_fail=self._too_many_fail,
            parked_keys=len(self.settlement.parked_keys) if knows_parked else None,
            oldest_parked_ms=self.oldest_parked_ms,
            first_unsettled=self._lowest(unsettled),
        )

    def _lowest(self, positions: Sequence[int]) -> str | None:
        # As integers: "10" is less than "9" as text. Ties are one outer record.
        numbers = (self.records.sequence_numbers[position] for position in positions)
        return min(numbers, key=int, default=None)

    def _park_behind_its_key(self, position: int) -> bool:
        """Returns whether the key turned out to be parked no more, so that the record is to be
        handled."""
        from shardlane.parking.stores import MOST_BEHIND

        with self.lock:
            started_s = self._running.pop(position)
            positions = self.schedule.following(position, MOST_BEHIND)
        try:
            settled = self.settlement.start([self.records.record(each) for each in positions])
        except ParkingError as error:
            with self.lock:
                self._carry_out(position, _cannot_park(error))
            return False
        with self.lock:
            parked = [positions[index] for index in settled.indexes]
            self.parked_behind.update(parked)
            self.schedule.settle_behind(parked)
            if position in parked:
                self.schedule.settle(position)
                return False
            self._running[position] = started_s
            return not self.closed

    def _judge(self, position: int, error: Exception, *, last: bool = False) -> Verdict:
        self.errors[position] = error
        attempts = self._attempts[position] = self._attempts.get(position, 0) + 1
        try:
            record = self.records.record(position)
            return self.settlement.finish(record, error, attempts, last=last)
        except ParkingError as refusal:
            return _cannot_park(refusal)

    def _carry_out(self, position: int, verdict: Verdict) -> None:
        """Lock held."""
        action, schedule = verdict.action, self.schedule
        if action is Action.RETRY:
            self._retries += 1
            due_s = self.clock.monotonic_s() + verdict.wait_ms / 1000
            if due_s < self.deadline.stop_s:
                schedule.retry_at(position, due_s)
            else:
                schedule.fail(position)  # no time for another attempt: it is delivered again
            return
        self._failed += 1
        self._too_many_fail |= verdict.too_many_fail
        if self._failed <= MOST_FAILURES_SHOWN:
            record, attempts = self.records.record(position), self._attempts.get(position, 0)
            self._first_failures.append(Failure(record, action, verdict.reason, attempts))
        if action is Action.STOP:
            schedule.fail(position)
            return
        if action is Action.DROP:
            self._dropped += 1
        elif action is Action.PARK:
            self._parked += 1
        else:
            assert_never(action)
        schedule.settle(position)


def _cannot_park(error: ParkingError) -> Verdict:
    return Verdict(Action.STOP, f"cannot park: {reason_of(error)}")
