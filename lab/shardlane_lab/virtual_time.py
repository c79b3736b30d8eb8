"""An asyncio event loop with a virtual clock, which jumps to the next timer when all tasks wait.

The same coroutines run on this loop and on a real loop. Simulating ten minutes takes only as long
as the callbacks need to run. Code on this loop must use ``loop.time()`` and ``asyncio.sleep`` for
timing. It must not start threads or wait for sockets, because nothing outside the loop can wake it.
If no task is ready and no timer is set, the loop raises ``Deadlock`` instead of hanging.
"""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Coroutine
from contextvars import ContextVar
from typing import Any, TypeVar

T = TypeVar("T")

EPOCH_MS = 1_780_000_000_000.0
"""The wall-clock time at which a virtual run starts (28 May 2026). The date is arbitrary."""


class Deadlock(RuntimeError):
    """Every task is waiting and no timer is set, so virtual time cannot advance."""


class _JumpingSelector(selectors.SelectSelector):
    """A selector that advances the virtual clock by the timeout instead of waiting."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            raise Deadlock("deadlock: every task is waiting and no timer is set")
        if timeout > 0:
            self.now_s += timeout
        return []


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose ``time()`` starts at 0 and advances only when nothing is ready to run."""

    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)
        # Timers that are closer together than the resolution run in the same step. A resolution of
        # one nanosecond keeps distinct events apart.
        self._clock_resolution = 1e-9

    def time(self) -> float:
        return self._jumping.now_s


suspended_loop: ContextVar[VirtualTimeLoop | None] = ContextVar("suspended_loop", default=None)
"""The loop that a trial has suspended to call a handler. The processor's threads and the tasks of
the handler's own loop inherit the value."""


def run_virtual(main: Coroutine[Any, Any, T]) -> T:
    """Runs ``main`` to completion in virtual time and returns its result.

    Any remaining tasks are then cancelled, as in ``asyncio.run``.
    """
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(main)


async def end_task(task: asyncio.Task[Any]) -> None:
    """Cancels a task and waits until it ends, without raising the task's exception.

    This works on both real and virtual event loops.
    """
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def wall_ms() -> float:
    """Returns the virtual time in epoch milliseconds: ``EPOCH_MS`` plus the running loop's time.

    In a trial's handler, the trial's suspended loop is used unless another virtual loop is running.
    """
    loop = suspended_loop.get()
    if loop is None or isinstance(asyncio._get_running_loop(), VirtualTimeLoop):
        return EPOCH_MS + asyncio.get_running_loop().time() * 1000.0
    return EPOCH_MS + loop.time() * 1000.0
