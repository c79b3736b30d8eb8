"""Decides when a drain stops starting queued records, so that its calls end within ``drain_s``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from shardlane.consumer.leases import LeaseTimings

_CALL_MARGIN = 1.5
"""The next call may take this many times as long as the recent ones."""
_RECHECK_S = 0.25


def last_start_s(timings: LeaseTimings, long_call_s: float) -> float:
    """Return how long after the beginning of a drain a call may still start."""
    return min(timings.queued_drain_s, timings.drain_s - _CALL_MARGIN * long_call_s)


class CutOffTimer:
    """Calls ``cut_off`` once, when the drain that begins now can start no more calls.

    It checks ``long_call_s`` repeatedly, because calls can become slow during the drain.
    """

    def __init__(
        self, timings: LeaseTimings, long_call_s: Callable[[], float], cut_off: Callable[[], None]
    ) -> None:
        self._timings = timings
        self._long_call_s = long_call_s
        self._cut_off = cut_off
        self._loop = asyncio.get_running_loop()
        self._began_s = self._loop.time()
        self._timer = self._loop.call_soon(self._check)

    def cancel(self) -> None:
        self._timer.cancel()

    def _check(self) -> None:
        due_s = self._began_s + last_start_s(self._timings, self._long_call_s())
        if (left_s := due_s - self._loop.time()) <= 0:
            self._cut_off()
        elif left_s <= _RECHECK_S:
            self._timer = self._loop.call_at(due_s, self._cut_off)
        else:
            self._timer = self._loop.call_later(_RECHECK_S, self._check)
