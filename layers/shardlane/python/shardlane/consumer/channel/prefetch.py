"""Limits how far the readers of a process run ahead of its handlers."""

from __future__ import annotations

from math import inf

from shardlane.consumer.channel.progress import ShardProgress
from shardlane.consumer.config import Bounds


class PrefetchBudget:
    """Accounts for backlogs and for reads in flight. Used only under the channel's lock."""

    def __init__(self, bounds: Bounds) -> None:
        self.used_bytes = 0
        """The payload of all backlogs and displaced records, plus all reservations."""
        self._bounds = bounds
        self._reserved: dict[ShardProgress, int] = {}
        self._waiting: dict[ShardProgress, int] = {}
        """Blocked readers, with the number of bytes that each wants to reserve."""
        self._retry_at_bytes = -inf
        """When ``used_bytes`` falls to this value, a blocked reservation fits."""

    def reserve(self, shard: ShardProgress, size_bytes: int) -> bool:
        """Reserve room for a read. If there is none, the shard is woken when there may be."""
        self.cancel(shard)
        if not self._fits(shard, size_bytes):
            self._waiting[shard] = size_bytes
            return False
        self._reserved[shard] = size_bytes
        self.used_bytes += size_bytes
        return True

    def cancel(self, shard: ShardProgress) -> None:
        """End the shard's reservation, or its wait for one."""
        self._waiting.pop(shard, None)
        self.refund(shard, self._reserved.pop(shard, 0))

    def charge(self, size_bytes: int) -> None:
        """Account for bytes that entered a backlog."""
        self.used_bytes += size_bytes

    def refund(self, shard: ShardProgress, size_bytes: int) -> None:
        """Account for bytes that left a backlog, and wake the readers that can continue."""
        self.used_bytes -= size_bytes
        if self.used_bytes <= self._retry_at_bytes:
            self._retry_at_bytes = -inf
            candidates = list(self._waiting)
        elif len(shard.backlog) < self._bounds.read_ahead_records and shard in self._waiting:
            candidates = [shard]
        else:
            return
        for each in candidates:
            if self._fits(each, self._waiting[each]):
                del self._waiting[each]
                each.wake()

    def is_starved(self, shard: ShardProgress) -> bool:
        """Return whether the shard's reader waits for bytes that only handlers can free."""
        if shard not in self._waiting:
            return False
        backlog_bytes = self.used_bytes - sum(self._reserved.values())
        return backlog_bytes > max(0, self._bounds.read_ahead_bytes - self._waiting[shard])

    def wait_reason(self, shard: ShardProgress) -> str:
        """Describe the limit that blocks the shard's reader."""
        if shard.paused:
            return "the key function is failing because of an outage"
        if shard.is_full(self._bounds):
            return "the shard has reached unsettled_records or unsettled_bytes"
        if len(shard.backlog) >= self._bounds.read_ahead_records:
            return f"{len(shard.backlog)} records are waiting for a handler"
        return (
            f"all shards together use {self.used_bytes} bytes of "
            f"read_ahead_bytes={self._bounds.read_ahead_bytes}"
        )

    def usage(self) -> dict[str, int]:
        reserved_bytes = sum(self._reserved.values())
        return {
            "backlog_bytes": self.used_bytes - reserved_bytes,
            "reserved_bytes": reserved_bytes,
            "blocked_readers": len(self._waiting),
        }

    def _fits(self, shard: ShardProgress, size_bytes: int) -> bool:
        """Check each limit, and arrange for another check when the one that blocks is lifted."""
        if len(shard.backlog) >= self._bounds.read_ahead_records:
            return False  # Every admission from the backlog calls refund.
        if shard.is_full(self._bounds):
            shard.watched = True
            return False
        # An empty budget always allows one read, however large.
        max_used_bytes = max(0, self._bounds.read_ahead_bytes - size_bytes)
        if self.used_bytes > max_used_bytes:
            self._retry_at_bytes = max(self._retry_at_bytes, max_used_bytes)
            return False
        return True
