"""Bounds the time for which a default limit on parking can block a shard.

Lambda discards a batch that has used up its retries, and it promises neither a delay between them
nor the same process. The refused deliveries are therefore counted in the parking table.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from shardlane.errors import BadRecord
from shardlane.record import Record

if TYPE_CHECKING:
    from shardlane.parking.lot import OpenLot

MAX_DELIVERIES = 16
"""The first Kinesis record is parked in this delivery. Bisecting 100 records takes seven."""
MAX_REPEATED_DELIVERIES = 24
"""The same for the rest of a batch that returns although its first record is settled."""
DELIVERY_S = 5.0
"""The worker has no deliveries, so it counts a refusal at most this often."""


class Blocker(NamedTuple):
    """Describes a record without which its shard cannot advance."""

    start: str
    """The sequence number at which the shard is blocked."""
    is_first: bool = True
    """Whether the record is, or is a part of, the Kinesis record with that number."""


class _Count(NamedTuple):
    start: str
    deliveries: int
    time_s: float


class Blockers:
    """The counts that one batch or subscription has made. If threads race, a wait ends sooner."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._by_shard: dict[str, _Count] = {}

    def has_waited(self, record: Record, blocker: Blocker, lot: OpenLot) -> bool:
        """Count a refusal of this record, and return whether it must be parked after all."""
        limit = MAX_DELIVERIES if blocker.is_first else MAX_REPEATED_DELIVERIES
        shard = _shard_of(record)
        count = self._by_shard.get(shard)
        if count is None or count.start != blocker.start:
            count = _Count(blocker.start, 0, -math.inf)
        if count.deliveries < limit and self._now_s() >= count.time_s + DELIVERY_S:
            deliveries = lot.count_refusal(shard, blocker.start)
            count = self._by_shard[shard] = _Count(blocker.start, deliveries, self._now_s())
        return count.deliveries >= limit


def _shard_of(record: Record) -> str:
    try:
        return f"{record.stream}/{record.shard_id}"
    except BadRecord:  # The function has removed these fields from the event.
        return ""
