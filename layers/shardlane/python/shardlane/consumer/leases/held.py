"""The rules by which a worker keeps or loses a lease that it holds."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from shardlane.consumer.leases.model import (
    Answer,
    Done,
    Lease,
    Refused,
    Unknown,
)
from shardlane.errors import SettingsError
from shardlane.support.validation import check_number

MANY_LEASES = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseTimings:
    """Lease durations and intervals, in seconds on a monotonic clock.

    Args:
        ttl_s: How long a lease may go without a renewal before another worker can take it (the
            KCL's ``failoverTimeMillis``). All workers that share a table must use the same value.
        margin_s: How long before ``ttl_s`` the owner stops starting handlers. It allows for calls
            in flight and for clock drift.
        scan_s: Interval between scans of the lease table, ± 20 %. It doubles above 500 leases.
        checkpoint_s: Minimum interval between checkpoints of a shard.
        listing_s: Interval between ListShards calls, ± 20 %.
        drain_s: How long running handlers have to finish at a handover or shutdown. Queued
            records start only in its first half, and only if recent calls suggest that they will
            end in time.

    Raises:
        SettingsError: A value is out of range, or ``margin_s`` leaves no time to renew the lease.

    Example:
        ``Subscription("orders", tuning=Tuning(timings=LeaseTimings(ttl_s=30, checkpoint_s=10)))``
    """

    ttl_s: float = 10.0
    margin_s: float = 1.0
    scan_s: float = 1.0
    checkpoint_s: float = 1.0
    listing_s: float = 60.0
    drain_s: float = 30.0

    def __post_init__(self) -> None:
        check_number("ttl_s", self.ttl_s, 3)
        check_number("margin_s", self.margin_s, 1)
        check_number("scan_s", self.scan_s, exclusive=True)
        for name in ("checkpoint_s", "listing_s", "drain_s"):
            check_number(name, getattr(self, name), allow_infinity=True)
        if self.margin_s >= self.ttl_s - self.renewal_s:
            raise SettingsError(
                f"margin_s must be less than two thirds of ttl_s ({self.ttl_s:g}), got "
                f"{self.margin_s:g}: the lease would be lost before its first renewal"
            )

    @property
    def renewal_s(self) -> float:
        """Interval between renewals of a lease whose checkpoint does not move."""
        return self.ttl_s / 3

    @property
    def answer_s(self) -> float:
        """Timeout of a lease table request. By default, two attempts fit before the deadline."""
        return self.ttl_s / 4

    @property
    def queued_drain_s(self) -> float:
        """The longest time for which queued records still start in a drain."""
        return self.drain_s / 2

    @property
    def many_leases(self) -> int:
        """Number of leases above which the table is scanned half as often."""
        return MANY_LEASES


class WriteResult(Enum):
    """What the answer to a write means for the one who holds the lease."""

    WRITTEN = "written"
    ADOPTED = "adopted"
    """An earlier attempt whose answer was lost had happened; what was to be written now was not."""
    CHANGED = "changed"
    """Still mine, but a hand-over has begun: decide again."""
    UNKNOWN = "unknown"
    """Repeat at the same counter."""
    LOST = "lost"
    """Never mine again, but by a new TAKE."""


class HeldLease:
    """A lease from a TAKE to its loss or release.

    ``fence`` is the counter that the TAKE wrote: constant as long as it is held, larger for every
    later owner. ``renewed_s`` is the monotonic time *before* the last write that succeeded was
    sent, so the counter that others saw is never older than that.
    """

    def __init__(self, lease: Lease, me: str, sent_s: float, timings: LeaseTimings) -> None:
        self.lease = lease
        """As it was after the last write of ours."""
        self.me = me
        self.fence = lease.counter
        self.renewed_s = sent_s
        self._timings = timings
        self._unknown_s: float | None = None
        """When the first of the attempts at this counter was sent whose outcome is unknown."""

    @property
    def deadline_s(self) -> float:
        """From here on no handler starts and the lease is lost, whatever the row says: others may
        find it expired soon after."""
        return self.renewed_s + self._timings.ttl_s - self._timings.margin_s

    def due_s(self, *, moved: bool) -> float:
        """When to write next: soon if there is a checkpoint to write, else in time to renew."""
        renewal_s = self._timings.renewal_s
        wait_s = min(self._timings.checkpoint_s, renewal_s) if moved else renewal_s
        return self.renewed_s + wait_s

    def judge(self, answer: Answer, sent_s: float) -> WriteResult:
        """Takes in the answer to a write at ``lease.counter`` that was sent at ``sent_s``."""
        if isinstance(answer, Unknown):
            if self._unknown_s is None:
                self._unknown_s = sent_s
            return WriteResult.UNKNOWN
        if isinstance(answer, Done):
            self._renewed(answer.row, sent_s)
            return WriteResult.WRITTEN
        return self._refused(answer)

    def _refused(self, answer: Refused) -> WriteResult:
        row = answer.row
        if row is None or not row.held_by(self.me):
            return WriteResult.LOST
        if row.counter == self.lease.counter:
            self.lease = row
            return WriteResult.CHANGED
        if row.counter == self.lease.counter + 1 and self._unknown_s is not None:
            # Of several unknown attempts at most one has landed; which one, nobody knows: the
            # first one's time is the careful choice.
            self._renewed(row, self._unknown_s)
            return WriteResult.ADOPTED
        return WriteResult.LOST

    def _renewed(self, row: Lease, sent_s: float) -> None:
        self.lease = row
        self.renewed_s = sent_s
        self._unknown_s = None
