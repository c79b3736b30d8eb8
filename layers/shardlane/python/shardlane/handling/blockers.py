"""Bounds the time for which a default limit on parking can block a shard.

Lambda discards a batch that has used up its retries, and it promises neither a delay between them
nor the same process. The refused deliveries are therefore counted in the parking table.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

from shardlane.errors import BadRecord
from shardlane.handling.credit import Credit
from shardlane.record import Record

if TYPE_CHECKING:
    from shardlane.parking.lot import OpenLot


class Wait(NamedTuple):
    """A wait ends when either of these is reached."""

    deliveries: int
    """Counted across processes."""
    seconds: float
    """Measured in one process. The worker has no deliveries, so only this applies to it."""


FIRST_WAIT = Wait(16, 60.0)
"""For the first Kinesis record. Bisecting 100 records already takes seven deliveries."""
REPEATED_WAIT = Wait(24, math.inf)
"""For the rest of a batch that returns although its first record is settled."""


class Blocker(NamedTuple):
    """Describes a record without which its shard cannot advance."""

    start: str
    """The sequence number that identifies every delivery until the shard advances."""
    is_first: bool = True
    """Whether the record is, or is a part of, the delivery's first Kinesis record."""
    has_time: bool = True
    """Whether the timeout and the mapping's retries leave room to wait for a large lot."""


class Blockers:
    """The waits that one delivery or subscription has seen. Threads that race shorten a wait."""

    def __init__(self, credit: Credit) -> None:
        self._credit = credit
        self._counts: dict[str, tuple[str, int]] = {}
        """Where each shard was last blocked, and for how many deliveries."""

    def count_refusal(self, record: Record, blocker: Blocker, lot: OpenLot) -> None:
        """Count this delivery, unless that was done already. This may block on the table."""
        shard = _shard_of(record)
        self._credit.note_blocked((shard, blocker.start))
        if not (self._deliveries(shard, blocker) or self.has_waited(record, blocker)):
            self._counts[shard] = blocker.start, lot.count_refusal(shard, blocker.start)

    def has_waited(self, record: Record, blocker: Blocker) -> bool:
        """Return whether the record must be parked in spite of the default limits."""
        shard, wait = _shard_of(record), FIRST_WAIT if blocker.is_first else REPEATED_WAIT
        return (
            self._deliveries(shard, blocker) >= wait.deliveries
            or self._credit.blocked_s((shard, blocker.start)) >= wait.seconds
        )

    def _deliveries(self, shard: str, blocker: Blocker) -> int:
        start, deliveries = self._counts.get(shard, ("", 0))
        return deliveries if start == blocker.start else 0


def _shard_of(record: Record) -> str:
    try:
        return f"{record.stream}/{record.shard_id}"
    except BadRecord:  # The function has removed these fields from the event.
        return ""
