"""Decides when a shard counts as stalled."""

from __future__ import annotations

STALLED_AFTER_S = 60.0


class StallGuard:
    """Tracks the time since a shard's last successful read, in monotonic seconds."""

    def __init__(self, now_s: float) -> None:
        self.read_s = now_s
        """When the last read succeeded, or else when the lease was taken."""
        self.error: str | None = None
        """The newest read error since then."""
        self._stalled_s = self.warning_due_s = now_s + STALLED_AFTER_S

    def read_succeeded(self, now_s: float) -> None:
        self.read_s, self.error = now_s, None
        self._stalled_s = self.warning_due_s = now_s + STALLED_AFTER_S

    def next_read_planned(self, due_s: float) -> None:
        """A long polling interval is not a stall: the planned read gets time to succeed."""
        self._stalled_s = self.warning_due_s = max(self._stalled_s, due_s + STALLED_AFTER_S / 2)

    def is_stalled(self, now_s: float) -> bool:
        return now_s >= self._stalled_s

    def take_warning(self, now_s: float) -> bool:
        """Returns True once a minute while the shard is stalled."""
        if now_s < self.warning_due_s:
            return False
        self.warning_due_s = now_s + STALLED_AFTER_S
        return True
