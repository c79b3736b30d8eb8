"""Pauses handlers that would otherwise keep the event loop from renewing the leases.

A renewal needs several iterations of the loop, and must acquire the GIL many times. If each of 32
workers blocks for 0.3 seconds, one iteration outlasts a lease. Handlers therefore pass a gate,
which a heartbeat on the loop keeps open for a short time. When the heartbeat is late, the gate
closes, and it opens again once no lease is stale (at risk of expiring). A renewal then waits for
one blocking call instead of one for each worker.

Threads pass the gate before each call, and a running thread cannot be paused. Tasks pass it
whenever they resume, because a handler may block after an ``await``. A pause can make a handler's
own timeout expire, and it costs throughput, so the gate closes only while a lease is stale.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Generator
from math import inf
from typing import Any, Protocol, TypeVar
from weakref import WeakValueDictionary

from shardlane.consumer.supervision.blocking_calls import BlockingCallReporter
from shardlane.consumer.supervision.task_factory import wrap_new_tasks
from shardlane.consumer.threads import get_loop_clock

T = TypeVar("T")

_HEARTBEAT_INTERVAL_S = 0.1
_MAX_HEARTBEAT_DELAY_S = 0.05
_RENEWAL_CHECK_INTERVAL_S = 0.005
_MAX_RENEWAL_CHECKS = 600
"""The maximum number of times that the heartbeat task polls for an urgent lease renewal to finish.
The task then assumes that the lease table is slow, and lets handlers continue. The limit is a count
rather than a duration, so that a renewal gets more time while busy threads slow down the event
loop."""


class Leases(Protocol):
    @property
    def renewal_needed_at_s(self) -> float:
        """The time after which a lease could expire if another handler call blocked the loop."""

    def renew_stale(self) -> None:
        """Start renewing the leases that are at risk of expiring."""


_gates: WeakValueDictionary[asyncio.AbstractEventLoop, Gate] = WeakValueDictionary()


def get_loop_gate() -> Gate:
    """Return the running event loop's ``Gate``, which pauses handlers for lease renewals.

    All subscriptions on a loop share one ``Gate``, because the handlers of one subscription can
    delay the renewals of the others.
    """
    return _gates.setdefault(asyncio.get_running_loop(), Gate())


class Gate:
    """Pauses handlers while a lease renewal needs the event loop.

    Handlers may run while the gate is *open*. It is always open unless ``protect`` is running.
    Threads other than the event loop's may only call ``wait`` and read attributes.
    """

    def __init__(self) -> None:
        self.open_until_s = inf
        self._late_s = inf
        """The deadline for the next run of the heartbeat task. If the task misses it, the event
        loop counts as blocked."""
        self.clock_s = get_loop_clock()
        self.worker: object = None
        """The worker whose task is running now, or None. A task that a worker created counts as
        that worker's task."""
        self._loop = asyncio.get_running_loop()
        self._protected: list[Leases] = []
        self._opened = threading.Condition()
        self._paused: list[asyncio.Future[None]] = []
        self._has_tasks = False
        self._heartbeat: asyncio.Task[None]
        self._restore_factory: Callable[[], None] | None = None
        self._reporter: BlockingCallReporter

    def wrap_coroutine(
        self, coroutine: Coroutine[Any, Any, T], worker: object
    ) -> Coroutine[Any, Any, T]:
        """Wrap a worker's coroutine so that it does not resume while handlers are paused.

        Call this method before ``protect``. Tasks that the coroutine creates are wrapped too.
        """
        self._has_tasks = True
        return _GatedCoroutine(coroutine, self, worker)

    def wait(self) -> None:
        """Block the calling thread while handlers are paused for a lease renewal."""
        with self._opened:
            while self.clock_s() >= self.open_until_s:
                self._opened.wait()
            # Wake only one waiting thread at a time, so that handlers can be paused again before
            # all threads have started a call.
            self._opened.notify()

    def pause(self) -> asyncio.Future[None]:
        """Return a future that completes when paused handlers may continue."""
        self._paused.append(self._loop.create_future())
        return self._paused[-1]

    async def protect(self, leases: Leases) -> None:
        """Pause handlers when the event loop is delayed and ``leases`` urgently need a renewal.

        This method runs until it is cancelled.
        """
        self._protected.append(leases)
        if len(self._protected) == 1:
            # Create the heartbeat task without the task factory, which could pause it along with
            # the handlers.
            self._heartbeat = asyncio.Task(self._run_heartbeat())
        if self._has_tasks and self._restore_factory is None:
            self._watch_tasks()
        try:
            await asyncio.shield(self._heartbeat)
        finally:
            self._protected.remove(leases)
            if not self._protected:
                self._heartbeat.cancel()
                self._open(inf)
                self._stop_watching_tasks()

    async def _run_heartbeat(self) -> None:
        while True:
            self._open(self.clock_s() + _HEARTBEAT_INTERVAL_S + _MAX_HEARTBEAT_DELAY_S)
            await asyncio.sleep(_HEARTBEAT_INTERVAL_S)
            if (now_s := self.clock_s()) < self._late_s:
                continue
            for _ in range(_MAX_RENEWAL_CHECKS):
                if self._find_next_renewal_deadline_s() > now_s:
                    break
                for leases in self._protected:
                    leases.renew_stale()
                await asyncio.sleep(_RENEWAL_CHECK_INTERVAL_S)

    def _find_next_renewal_deadline_s(self) -> float:
        return min((leases.renewal_needed_at_s for leases in self._protected), default=inf)

    def _open(self, until_s: float) -> None:
        with self._opened:
            self._late_s, self.open_until_s = (
                until_s,
                max(until_s, self._find_next_renewal_deadline_s()),
            )
            self._opened.notify()
        paused, self._paused = self._paused, []
        for future in paused:
            if not future.done():
                future.set_result(None)

    def _watch_tasks(self) -> None:
        """Make the tasks that handlers create pausable too, and start reporting blocking calls.

        This is needed because ``gather`` and ``wait_for`` run parts of a handler in separate tasks.
        """
        self._restore_factory = wrap_new_tasks(self._loop, self._wrap_if_in_worker)
        self._reporter = BlockingCallReporter(
            lambda: self.clock_s() >= self._late_s, _GatedCoroutine.send.__code__
        )

    def _stop_watching_tasks(self) -> None:
        if self._restore_factory is not None:
            self._reporter.stop()
            self._restore_factory()
            self._restore_factory = None

    def _wrap_if_in_worker(self, coroutine: Any) -> Any:
        if self.worker is None or not asyncio.iscoroutine(coroutine):
            return coroutine
        return _GatedCoroutine(coroutine, self, self.worker)


class _GatedCoroutine(Coroutine[Any, Any, T]):
    """A task's coroutine that does not resume while handlers are paused for a lease renewal."""

    __slots__ = ("_coroutine", "_error", "_gate", "_worker")

    def __init__(self, coroutine: Coroutine[Any, Any, T], gate: Gate, worker: object) -> None:
        self._coroutine = coroutine
        self._gate = gate
        self._worker = worker
        self._error: BaseException | None = None
        """The exception to raise in the coroutine when it resumes, such as a cancellation."""

    def send(self, value: None = None) -> Any:
        gate = self._gate
        if gate.clock_s() >= gate.open_until_s:
            return next(gate.pause().__await__())
        before, gate.worker = gate.worker, self._worker
        try:
            if self._error is None:
                return self._coroutine.send(value)
            return self._coroutine.throw(self._error)
        finally:
            gate.worker, self._error = before, None

    __next__ = send

    def throw(self, error: Any, value: Any = None, traceback: Any = None) -> Any:
        self._error = error if value is None else value
        del error, value, traceback  # The error's traceback can refer to this frame.
        return self.send()

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, T]:
        return self

    def __getattr__(self, name: str) -> Any:
        """Forward other attributes to the wrapped coroutine.

        For example, debuggers and AnyIO read ``cr_frame``.
        """
        return getattr(self._coroutine, name)
