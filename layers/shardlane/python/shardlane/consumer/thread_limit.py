"""Limits the number of running handler threads while they compete for the GIL.

Each thread that computes delays every step of a lease renewal, and adds no throughput. The limit is
halved when the event loop has to wait for the GIL, and it grows again otherwise.
Calls that compute after some I/O look harmless at first, so a large pool starts gradually.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from math import inf
from typing import Any, Protocol
from weakref import WeakSet

_MIN_CALLS = 4
_INITIAL_CALLS = 16
_MANY_STARTS = 100
"""With this many starts per heartbeat, the calls are too short to endanger a lease."""
_MAX_GIL_WAIT_S = 0.025
"""Five of Python's switch intervals."""
_IDLE_CPU_S = 0.02
"""Less CPU time than this cannot have made a heartbeat late."""
_MIN_CONTENDED_CPU_S = 0.002
_UNUSED_GROWTH = 0.05
"""A limit that is not reached grows slowly, so that it still applies to the next burst."""


class ThreadPool(Protocol):
    @property
    def slots(self) -> Sequence[Any]:
        """For each thread, an object whose ``call`` is true while it runs a handler."""


class ThreadLimit:
    """Used only under the gate's lock."""

    def __init__(self) -> None:
        self.pools: WeakSet[ThreadPool] = WeakSet()
        self.max_calls: float = _INITIAL_CALLS
        self.starts = 0
        """How often a thread has passed the limit since the last heartbeat."""
        self._was_reduced = False
        self.heartbeat_cpu_s = time.process_time()

    @property
    def is_idle(self) -> bool:
        """Whether the process has hardly computed since the last heartbeat."""
        return time.process_time() - self.heartbeat_cpu_s < _IDLE_CPU_S

    @property
    def is_reached(self) -> bool:
        return self.max_calls < inf and self._running() + 1 > self.max_calls

    def on_start(self) -> None:
        """Checking the limit is slow, so the initial one ends as soon as calls prove short."""
        self.starts += 1
        if self.starts >= _MANY_STARTS and not self._was_reduced:
            self.max_calls = inf

    def on_late_loop(self) -> None:
        """A loop can be late for other reasons, so measure the wait for the GIL itself."""
        if self.is_idle:
            self.on_punctual_loop()
        elif (running := self._running()) > _MIN_CALLS and gil_wait_s() > _MAX_GIL_WAIT_S:
            self.max_calls = max(_MIN_CALLS, min(self.max_calls, running) / 2)
            self._was_reduced, self.starts = True, 0
        else:
            self._grow(is_probing=False)

    def on_punctual_loop(self) -> None:
        self._grow(is_probing=not self._was_reduced)

    def _grow(self, *, is_probing: bool) -> None:
        if self.starts >= _MANY_STARTS or (self.is_reached and is_probing):
            self.max_calls *= 2
        else:
            self.max_calls += 1 if self.is_reached else _UNUSED_GROWTH
        self.starts = 0
        if self.max_calls >= sum(len(pool.slots) for pool in self.pools):
            self.max_calls = inf

    def _running(self) -> int:
        return sum(bool(slot.call) for pool in self.pools for slot in pool.slots)


def gil_wait_s() -> float:
    """Return 0 if no thread ran meanwhile, because the host then caused the wait."""
    began_s, cpu_s = time.monotonic(), time.process_time()
    time.sleep(0.0005)  # Long enough for a waiting thread to take the GIL.
    return time.monotonic() - began_s if time.process_time() - cpu_s > _MIN_CONTENDED_CPU_S else 0.0
