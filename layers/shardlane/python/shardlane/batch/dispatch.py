"""Hands out the calls of a batch to an executor, and receives their results."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from shardlane.batch.failures import Failures
from shardlane.batch.parking import cannot_park
from shardlane.batch.state import Batch
from shardlane.errors import (
    BadRecord,
    HandlerTimeout,
    ParkingError,
)
from shardlane.record import Record

if TYPE_CHECKING:
    pass


class Dispatcher:
    """``take`` returns a position that can start, ``start`` returns whether to call the handler
    with ``argument``, and ``finish`` receives the result. With a bulk handler, the position stands
    for the group of records that begins with it.
    """

    def __init__(self, batch: Batch, failures: Failures | None = None) -> None:
        self.batch = batch
        self._failures = failures or Failures(batch)
        self._parking = self._failures.parking
        self._running: dict[int, float] = {}
        """The start time of each running call."""
        self._groups: dict[int, list[int]] = {}

    @property
    def is_plain(self) -> bool:
        """Whether every record can go straight to the handler until one fails."""
        if (
            self.batch.bulk
            or self.batch.key_errors
            or self.batch.counts_attempts
            or self.batch.latencies_ms is not None
        ):
            return False
        parked = self.batch.settlement.parked_keys
        return not (len(parked) and any(key in parked for key in self.batch.records.keys))

    @property
    def settles_overruns(self) -> bool:
        """Whether interrupting a hanging handler can lead to anything but another delivery."""
        return self.batch.policies.gives_up

    def handled_first(self, count: int, next_started_s: float | None = None) -> None:
        """Record the work of the fast path, including the call that it had to abort."""
        self.batch.schedule.settle_first(count)
        if count:
            self.batch.credit.handled(count)
        if next_started_s is not None:
            self.batch.schedule.take()
            self._running[count] = next_started_s

    def take(self) -> int | None:
        """Return the position to start now, if there is one. The caller holds the lock."""
        if self.batch.closed:
            return None
        now_s = self.batch.clock.monotonic_s()
        # An invocation that starts nothing would use up the mapping's retries.
        if self.batch.schedule.begun and not self.batch.may_start(now_s):
            self.batch.schedule.stop()
        self.batch.schedule.wake(now_s)
        position = (
            self._failures.take_probe()
            if self._failures.wants_probe
            else self.batch.schedule.take()
        )
        if position is not None:
            self._running[position] = now_s
            if self.batch.bulk is not None and self._can_join(position):
                size = self.batch.bulk.limit(position)
                self._groups[position] = self.batch.schedule.gather(position, size, self._can_join)
        return position

    @property
    def finished(self) -> bool:
        """Whether nothing is running and nothing will start. Valid after ``take`` gave None."""
        return self.batch.closed or self.batch.schedule.finished

    def seconds_to_retry(self) -> float | None:
        """Return the time until the next retry, or None if no record is waiting for one."""
        due_s = self.batch.schedule.next_due_s()
        return None if due_s is None else max(0.0, due_s - self.batch.clock.monotonic_s())

    def start(self, position: int) -> bool:
        """Return whether to call the handler. A record of a parked key is parked instead."""
        if not (self.batch.is_parked(position) or self.batch.counts_attempts):
            return True
        with self.batch.lock:
            del self._running[position]  # a slow store is not the handler's fault
        try:
            if self.batch.is_parked(position) and self._parking.park_behind_its_key(position):
                return False
            verdict = self._parking.begin_attempt(position) if self.batch.counts_attempts else None
        except ParkingError as error:
            verdict = cannot_park(error)
        with self.batch.lock:
            if self.batch.closed:
                return False
            if verdict is not None:
                self.batch.carry_out(position, verdict)
                return False
            self._running[position] = self.batch.clock.monotonic_s()
            return True

    def argument(self, position: int) -> Record | list[Record]:
        """Return what the handler is called with, or raise the record's own error."""
        if self.batch.bulk is None:
            return self._checked(position)
        return [self._checked(each) for each in self._groups.get(position, (position,))]

    def finish(self, position: int, error: Exception | None, result: Any = None) -> None:
        """Settle the record after its call, schedule a retry, or leave it unsettled."""
        with self.batch.lock:
            if self.batch.closed:
                return  # it has already been reported as unsettled
            ran_s = self.batch.clock.monotonic_s() - self._running.pop(position)
            group = self._groups.pop(position, None) or [position]
        if self.batch.counts_attempts:
            self.batch.settlement.end_attempt(self._parking.to_park(position))
        if error is None:
            self._succeed(group, result)
        elif len(group) == 1:
            self._failures.fail(position, error, ran_s)
        elif self.batch.policies.is_outage(error):
            self._failures.fail_group(group, error, ran_s)
        else:
            self._failures.split(group, error, ran_s)

    def finish_overrun(self, interruption: BaseException | None = None) -> None:
        """After ``close``, apply the policy to calls that did not finish in time."""
        now_s = self.batch.clock.monotonic_s()
        with self.batch.lock:
            running = sorted(self._running.items())
        for position, started_s in running:
            ran_s = now_s - started_s
            error = HandlerTimeout(f"the handler was still running after {ran_s:.1f} s")
            error.__cause__ = interruption  # its traceback shows where the handler hung
            self._failures.overrun(self._groups.get(position) or [position], error, ran_s)

    def _can_join(self, position: int) -> bool:
        """Whether the record can share a bulk call with others."""
        if position in self._failures.probes:
            return False
        alone = (
            self.batch.bulk is None
            or self.batch.bulk.limit(position) == 1
            or self.batch.counts_attempts
        )
        return not (alone or position in self.batch.key_errors or self.batch.is_parked(position))

    def _checked(self, position: int) -> Record:
        if position in self.batch.key_errors:
            raise self.batch.key_errors[position]
        record = self.batch.records.record(position)
        try:
            _ = record.data  # a handler that ignores its data must not settle a corrupt record
        except BadRecord:
            # The function may have replaced the data with its decoded form.
            if self.batch.source is None or not self.batch.source.is_readable(record):
                raise
        if self.batch.latencies_ms is not None:
            with self.batch.lock, suppress(BadRecord):
                self.batch.latencies_ms.setdefault(
                    position, self.batch.clock.wall_ms() - record.arrival_ms
                )
        return record

    def _succeed(self, group: list[int], result: Any) -> None:
        one_each = (
            self.batch.bulk is not None and isinstance(result, list) and len(result) == len(group)
        )
        self.batch.credit.handled(len(group))
        with self.batch.lock:
            if self.batch.closed:
                return
            for index, position in enumerate(group):
                self.batch.results[position] = result[index] if one_each else result
                self.batch.errors.pop(position, None)
            if len(group) > 1:
                self.batch.schedule.settle_behind(group)
                self.batch.schedule.disband(group)
            self.batch.schedule.settle(group[0])
