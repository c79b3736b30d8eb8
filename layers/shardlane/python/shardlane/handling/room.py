"""Tracks the room below a limit on the parking lot, which all processes fill at the same time."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable

RECOUNT_S = 1.0
"""The longest time for which a count is used."""
SHARES = 300
"""Between two counts, a process takes one such share of the room, and at least one key."""


class Room:
    """The share of one batch or subscription. Several threads may use it."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._lock = threading.Lock()
        self._recount_s = -math.inf
        self._is_full = False
        self._share = 0

    def is_full(self, count_free: Callable[[], float]) -> bool:
        """``count_free`` asks the table how many more keys fit. It may block."""
        with self._lock:
            if self._now_s() < self._recount_s and (self._is_full or self._share > 0):
                return self._is_full
        free = count_free()
        with self._lock:
            self._recount_s = self._now_s() + RECOUNT_S
            self._is_full, self._share = free <= 0, max(1, int(free // SHARES))
            return self._is_full

    def take(self) -> None:
        """Note that a key is about to be parked."""
        with self._lock:
            self._share -= 1
