"""Tracks the room below a limit on the parking lot, which all processes fill at the same time."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable

RECOUNT_S = 1.0
"""The longest time for which a count is used."""
SHARES = 300
"""Between two counts, a process takes one such share of the room, and at least one key."""
MAX_KEYS_PER_S = 10_000
"""DynamoDB's default quota for a table parks no more. A share ends before the room can be gone."""


class LotSizeQuota:
    """The share of one batch or subscription. Several threads may use it."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._lock = threading.Lock()
        self._full_until_s = self._share_until_s = -math.inf
        self._share = 0
        self._reserved = self._written = 0

    def reserve(self, count_free: Callable[[], float]) -> bool:
        """Return whether one more key fits. If so, ``release`` must follow.

        ``count_free`` asks the table how many more keys fit. It may block.
        """
        with self._lock:
            started_s, written = self._now_s(), self._written
            if started_s < self._full_until_s:
                return False
            if started_s < self._share_until_s and self._share > 0:
                self._share, self._reserved = self._share - 1, self._reserved + 1
                return True
        free = count_free()
        with self._lock:
            if free <= 0:
                self._full_until_s = self._now_s() + RECOUNT_S
            free -= self._reserved - written  # The count may lack the keys of other threads.
            self._share = int(free // SHARES) - 1
            self._share_until_s = started_s + min(RECOUNT_S, free / MAX_KEYS_PER_S)
            self._reserved += free > 0
            return free > 0

    def release(self, *, is_used: bool) -> None:
        """End a reservation. ``is_used`` means that the key may have been written."""
        with self._lock:
            if is_used:
                self._written += 1
            else:
                self._share, self._reserved = self._share + 1, self._reserved - 1
