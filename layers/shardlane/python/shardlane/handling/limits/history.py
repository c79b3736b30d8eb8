"""Counts the records that a process has handled, and those that have failed since the last one."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Hashable

MAX_SHORT_RUN = 10
"""This many bad records in a row do not suggest that the handler is broken."""


class HandlerHistory:
    """The history of one processor or subscription. Several threads may share it.

    Args:
        lock: The lock of the ``LimitState`` that owns this history.
    """

    def __init__(self, now_s: Callable[[], float], lock: threading.Lock) -> None:
        self._now_s, self._lock = now_s, lock
        self.successes = 0
        """The number of records that this process has handled."""
        self.succeeded_s = -math.inf
        """When it last handled one."""
        self._failing: set[Hashable] = set()

    def add_successes(self, count: int) -> None:
        """Count handled records, which end a run of failures. The caller holds the lock."""
        self.successes += count
        self.succeeded_s = self._now_s()
        self._failing.clear()

    def record_failure(self, record_id: Hashable) -> None:
        """Note a record's first failure, if a broken handler could have caused it."""
        with self._lock:
            if len(self._failing) <= MAX_SHORT_RUN:
                self._failing.add(record_id)

    @property
    def is_in_long_run(self) -> bool:
        """Whether more than ``MAX_SHORT_RUN`` records have failed that way since a success."""
        return len(self._failing) > MAX_SHORT_RUN
