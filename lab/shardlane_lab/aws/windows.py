"""Tumbling windows, which carry state between the batches of one shard.

A record belongs to the window in which it arrived, and a batch never spans two windows. Each window
ends with a final invocation, which must succeed before processing continues.

Source: "Implementing stateful Kinesis Data Streams processing in Lambda", Lambda Developer Guide.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from shardlane_lab.aws.batches import Record

MAX_STATE_BYTES = 1024 * 1024
LATE_MS = 2000.0
"""How long a window stays open after its end for records that have not been read yet. This is the
polling interval plus a margin."""


class Window:
    """The window of one slice of a shard, which survives a restart of the mapping. ``start_ms`` is
    ``None`` while no window is open."""

    def __init__(self, length_s: int) -> None:
        self._length_ms = length_s * 1000.0
        self.start_ms: float | None = None
        self.state: Mapping[str, Any] = {}
        """The state that the function last returned."""

    @property
    def state_too_large(self) -> bool:
        return len(json.dumps(self.state, separators=(",", ":"))) > MAX_STATE_BYTES

    def together(self, first: Record, other: Record) -> bool:
        return self._compute_start_ms(first) == self._compute_start_ms(other)

    def due_ms(self, upcoming: Record | None, now_ms: float) -> float:
        """Returns when to close the open window: now if the next record belongs to another window,
        or shortly after its end if there is no next record."""
        if self.start_ms is None:
            return float("inf")
        if upcoming is None:
            return self.start_ms + self._length_ms + LATE_MS
        return float("inf") if self._compute_start_ms(upcoming) == self.start_ms else now_ms

    def enter(self, record: Record) -> None:
        """Opens the record's window with an empty state, unless a window is already open."""
        if self.start_ms is None:
            self.start_ms, self.state = self._compute_start_ms(record), {}

    def close(self) -> None:
        self.start_ms = None

    def members(
        self, shard_id: str, source_arn: str, *, final: bool = False, early: bool = False
    ) -> dict[str, Any]:
        """Returns the window's fields for an event."""
        assert self.start_ms is not None
        return {
            "window": {
                "start": _format_iso(self.start_ms),
                "end": _format_iso(self.start_ms + self._length_ms),
            },
            "state": self.state,
            "shardId": shard_id,
            "eventSourceARN": source_arn,
            "isFinalInvokeForWindow": final,
            "isWindowTerminatedEarly": early,
        }

    def _compute_start_ms(self, record: Record) -> float:
        return record.arrival_ms // self._length_ms * self._length_ms


def _format_iso(epoch_ms: float) -> str:
    return datetime.fromtimestamp(epoch_ms / 1000.0, tz=UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
