"""A Lambda execution environment that runs synchronous code in virtual time.

Each invocation runs on a thread, but only while the event loop waits for it. When the invocation
has used a slice of virtual time, it pauses until the loop catches up. Batches and scheduled
redrives therefore overlap as they do in Lambda, and a run is still deterministic.
"""

from __future__ import annotations

import asyncio
import heapq
import selectors
import threading
from bisect import insort
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from operator import itemgetter
from queue import SimpleQueue
from typing import Any, NoReturn

from shardlane.batch.deadline.watchdog import compute_lead_s
from shardlane.batch.host import Host
from shardlane.batch.recovery.note_stores import MemoryNotes
from shardlane.clock import Clock
from shardlane_lab.virtual_time import EPOCH_MS, Deadlock

SLICE_S = 0.05


class ProcessKilled(BaseException):
    """Raised inside a simulated function to stop its code when its process has ended."""


class _SleepingSelector(selectors.SelectSelector):
    def __init__(self, clock: Clock) -> None:
        super().__init__()
        self._clock = clock

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None:
            raise Deadlock("deadlock: every task is waiting and no timer is set")
        if timeout > 0:
            self._clock.sleep_s(timeout)
        return []


class _EnvironmentLoop(asyncio.SelectorEventLoop):
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        super().__init__(_SleepingSelector(clock))

    def time(self) -> float:
        return self._clock.monotonic_s()


class ExecutionEnvironment:
    """One simulated process of a Lambda function. The function's code also uses this object as its
    ``Clock`` and its Lambda context."""

    def __init__(self, timeout_s: float) -> None:
        self.is_alive = True
        self._timeout_s = timeout_s
        self._is_overlapping = False
        self._cpu_s = 0.0
        self._watches: list[tuple[float, Callable[[], None]]] = []
        self._now_s = self._resumed_s = self._deadline_s = asyncio.get_running_loop().time()
        self._paused: SimpleQueue[None] = SimpleQueue()
        self._resumed: SimpleQueue[None] = SimpleQueue()

    def monotonic_s(self) -> float:
        return self._now_s

    def wall_ms(self) -> float:
        return EPOCH_MS + self._now_s * 1_000

    def get_remaining_time_in_millis(self) -> int:
        return int((self._deadline_s - self._now_s) * 1_000)

    def sleep_s(self, seconds: float) -> None:
        """Advance this process's virtual time, and run the watchdog callbacks that become due.

        Raises ``ProcessKilled`` if the process has ended. Every simulated action sleeps first, so a
        dead process has no side effects.
        """
        end_s = self._now_s + seconds
        while self._watches and self._watches[0][0] <= end_s:
            due_s, report = self._watches.pop(0)
            self._sleep_until(due_s)
            report()
        self._sleep_until(end_s)

    @contextmanager
    def watch(self, left_s: float, report: Callable[[], None], **_: object) -> Iterator[None]:
        """Call ``report`` shortly before the timeout, as the processor's watchdog does."""
        watch = (self._now_s + left_s - compute_lead_s(left_s), report)
        insort(self._watches, watch, key=itemgetter(0))
        try:
            yield
        finally:
            self._watches = [entry for entry in self._watches if entry is not watch]

    def host(self) -> Host:
        """Return the ``Host`` that runs a processor in this environment, with Lambda's timeout
        handling."""
        return Host(self.run, self.watch, MemoryNotes(), self.overlap, has_runtime=lambda: True)

    def wait_for_turn(self) -> None:
        """Pause until the virtual time of every other process has caught up with this process."""
        self._sleep_until(self._now_s, slice_s=0.0)

    def _sleep_until(self, end_s: float, slice_s: float = SLICE_S) -> None:
        if not self.is_alive:
            self.kill()
        if end_s > self._now_s:
            self._now_s = end_s if end_s < self._deadline_s else self._deadline_s
        if self._now_s - self._resumed_s >= slice_s and not self._is_overlapping:
            self._paused.put(None)
            self._resumed.get()
            self._resumed_s = self._now_s
        if not self.is_alive or self._now_s >= self._deadline_s:
            self.kill()

    def compute(self, seconds: float) -> None:
        """Advance the time by ``seconds`` of CPU work, which threads cannot do in parallel."""
        self._cpu_s += seconds
        self.sleep_s(seconds)

    def overlap(self, steps: Sequence[Callable[[], object]], threads: int) -> None:
        """Run the steps one at a time, but advance virtual time as if they ran on ``threads``
        threads.

        Other processes see the effects of all steps at once.
        """
        thread_free_at_s, self._is_overlapping = [self._now_s] * threads, True
        start_s, self._cpu_s = self._now_s, 0.0
        try:
            for step in steps:
                self._now_s = max(thread_free_at_s[0], start_s + self._cpu_s)
                step()
                heapq.heapreplace(thread_free_at_s, self._now_s)
        finally:
            self._now_s, self._is_overlapping = max(self._now_s, *thread_free_at_s), False
        self.sleep_s(0)

    def run(self, main: Coroutine[Any, Any, Any]) -> Any:
        """Run async handlers on an event loop that uses this environment's time."""
        with asyncio.Runner(loop_factory=lambda: _EnvironmentLoop(self)) as runner:
            return runner.run(main)

    def kill(self) -> NoReturn:
        """End the process, as running out of memory or time does."""
        self.is_alive = False
        raise ProcessKilled

    async def invoke(self, call: Callable[[], Any]) -> Any:
        """Return the result of ``call``, or raise its exception or ``ProcessKilled``."""
        loop, result = asyncio.get_running_loop(), Future[Any]()
        self._now_s = self._resumed_s = loop.time()
        self._deadline_s = self._now_s + self._timeout_s
        thread = threading.Thread(target=self._run, args=(call, result), daemon=True)
        thread.start()
        try:
            while True:
                self._paused.get()
                await asyncio.sleep(self._now_s - loop.time())
                if result.done():
                    return result.result()
                self._resumed.put(None)
        finally:
            if not result.done():  # Cancelled by the timeout or by the end of the simulation.
                self.is_alive = False
                self._resumed.put(None)
            thread.join()

    def _run(self, call: Callable[[], Any], result: Future[Any]) -> None:
        try:
            result.set_result(call())
        except BaseException as error:
            result.set_exception(error)
        self._paused.put(None)
