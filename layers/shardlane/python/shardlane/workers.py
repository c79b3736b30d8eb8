"""Who calls the handlers of a batch: the caller's own thread, several threads, or an event loop.

All three do the same with a ``Batch``: take a record, start it, call its handler, finish it.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
import weakref
from collections.abc import Callable, Coroutine
from math import isinf
from typing import TYPE_CHECKING, Any, Final, TypeVar

from shardlane.calls import (  # noqa: F401
    Call,
    Handler,
    attempt,
    attempt_async,
    bound_to,
    failure,
    finished,
    is_async,
)
from shardlane.errors import ShardlaneError

if TYPE_CHECKING:
    from shardlane.batch import Batch

T = TypeVar("T")

MOST_WORKERS: Final = 256
"""A Lambda sandbox may have 1,024 threads; beyond a few hundred they only wait for one another."""
CANCEL_WAIT_S = 0.1
"""For a cancelled handler to clean up; it comes out of the margin."""

# --- in turn ----------------------------------------------------------------------------------


def run_in_turn(batch: Batch, call: Call) -> None:
    """One record after the other in stream order, with waits in place between attempts."""
    if not batch.settlement.parked_keys and _run_to_first_failure(batch, call):
        return
    while (position := _after_retry_wait(batch)) is not None:
        if batch.start(position):
            batch.finish(position, attempt(call, batch.records.record(position), batch.results))


def _after_retry_wait(batch: Batch) -> int | None:
    due_s = batch.schedule.next_due_s()
    if due_s is not None:
        batch.clock.sleep_s(max(0.0, due_s - batch.clock.monotonic_s()))
        batch.schedule.wake(due_s)
    return batch.take()


def _run_to_first_failure(batch: Batch, call: Call) -> bool:
    """The short cut for a batch that goes well: one at a time in stream order no key can get ahead
    of itself, so the schedule need not be asked. Returns whether all that there was time for is
    done."""
    record_at, now_s, stop_s = batch.records.record, batch.clock.monotonic_s, batch.deadline.stop_s
    count, results = len(batch.records.keys), batch.results
    for position in range(count):
        error = attempt(call, record_at(position), results)
        if error is not None:
            batch.schedule.settle_first(position)
            batch.schedule.take()
            batch.finish(position, error)
            return False
        if now_s() >= stop_s:
            count = position + 1
            break
    batch.schedule.settle_first(count)
    return True


# --- on threads -------------------------------------------------------------------------------


def run_on_threads(batch: Batch, call: Call, workers: int) -> None:
    """Up to ``workers`` handlers at once; leaves those behind that overrun.

    Raises what a handler raised that was meant for the process.
    """
    threads = _Threads(batch, call)
    threads.run(workers)
    if threads.crash is not None:
        raise threads.crash
    batch.finish_overrun()


class _Threads:
    """The threads that call handlers, and the caller, who waits for them until it has to leave."""

    def __init__(self, batch: Batch, call: Call) -> None:
        self._batch = batch
        self._call = call
        self._changed = threading.Condition(batch.lock)
        """For these threads: a record was finished, so that others may start."""
        self._over = threading.Condition(batch.lock)
        """For the caller: a thread has nothing more to do."""
        self.crash: BaseException | None = None

    def run(self, workers: int) -> None:
        batch = self._batch
        with batch.lock:
            first = batch.take()  # here, so that one record starts however late it is
        if first is None:
            return
        try:
            self._hire(min(workers, len(set(batch.records.keys))), first)
            with batch.lock:
                while not batch.finished and (left_s := self._seconds_left()) > 0:
                    self._over.wait(None if isinf(left_s) else left_s)
        finally:
            # Whatever ended the wait: a thread that is left behind must not start another record,
            # when the next invocation has the batch already.
            with batch.lock:
                batch.closed = True
                self._changed.notify_all()

    def _seconds_left(self) -> float:
        return self._batch.deadline.leave_s - self._batch.clock.monotonic_s()

    def _hire(self, count: int, first: int) -> None:
        """Raises ``RuntimeError`` if the process can have no thread more; with fewer than
        ``count`` the batch only takes longer."""
        for number in range(count):
            thread = threading.Thread(
                target=contextvars.copy_context().run,
                args=(self._work, first if number == 0 else None),
                name=f"shardlane-{number}",
                daemon=True,  # a handler that hangs must not keep the process alive
            )
            try:
                thread.start()
            except RuntimeError:  # handlers that hang in earlier invocations have taken them all
                if number == 0:
                    raise
                return

    def _work(self, position: int | None) -> None:
        batch, call = self._batch, self._call
        try:
            if position is None:
                position = self._next()
            while position is not None:
                if batch.start(position):
                    batch.finish(
                        position, attempt(call, batch.records.record(position), batch.results)
                    )
                position = self._next()
        except BaseException as crash:  # raised again on the caller's thread
            self.crash = crash
            batch.close()
        with batch.lock:
            self._over.notify()

    def _next(self) -> int | None:
        """The next record's position, as soon as one may start."""
        batch = self._batch
        with batch.lock:
            self._changed.notify_all()
            while (position := batch.take()) is None and not batch.finished:
                self._changed.wait(batch.seconds_to_retry())
        return position


# --- on an event loop -------------------------------------------------------------------------


async def run_on_loop(batch: Batch, call: Call, workers: int) -> None:
    """Up to ``workers`` async handlers at once; cancels those that overrun."""
    first = batch.take()
    if first is None:
        return
    tasks = _Tasks(batch, call)
    count = min(workers, len(set(batch.records.keys)))
    working = [asyncio.create_task(tasks.work(None if each else first)) for each in range(count)]
    left_s = batch.deadline.leave_s - batch.clock.monotonic_s()
    done, late = await asyncio.wait(
        working, timeout=None if isinf(left_s) else left_s, return_when=asyncio.FIRST_EXCEPTION
    )
    batch.close()
    for task in late:
        task.cancel()
    if late:
        # A handler may refuse to be cancelled; it is left behind, and can settle nothing.
        await asyncio.wait(late, timeout=CANCEL_WAIT_S)
    for task in done:
        task.result()
    if tasks.crash is not None:
        raise tasks.crash
    await tasks.aside(True, batch.finish_overrun)


class _Tasks:
    """The tasks that call a batch's async handlers."""

    def __init__(self, batch: Batch, call: Call) -> None:
        self._batch = batch
        self._call = call
        self._changed = asyncio.Event()
        self.crash: BaseException | None = None
        """An interrupt: raised in a task it would tear down the loop, which outlives the batch."""

    async def work(self, position: int | None) -> None:
        batch = self._batch
        try:
            if position is None:
                position = await self._next()
            while position is not None:
                if await self.aside(batch.is_parked(position), batch.start, position):
                    error = await attempt_async(
                        self._call, batch.records.record(position), batch.results
                    )
                    await self.aside(error is not None, batch.finish, position, error)
                self._changed.set()
                position = await self._next()
        except (KeyboardInterrupt, SystemExit) as crash:
            self.crash = crash
            batch.close()
        self._changed.set()

    async def aside(self, asks: bool, step: Callable[..., T], *details: Any) -> T:
        """``step``, on a thread if it may ask a parking store that takes its time."""
        lot = self._batch.settlement.lot
        if not asks or lot is None or not lot.blocking:
            return step(*details)
        return await asyncio.to_thread(step, *details)

    async def _next(self) -> int | None:
        """The next record's position, as soon as one may start."""
        batch = self._batch
        while True:
            with batch.lock:
                position = batch.take()
            if position is not None or batch.finished:
                return position
            self._changed.clear()
            try:
                async with asyncio.timeout(batch.seconds_to_retry()):
                    await self._changed.wait()
            except TimeoutError:
                pass


class KeptLoop:
    """One event loop for all invocations of a thread: what a handler keeps, a client say, is bound
    to the loop on which it was first used, and a sandbox that was frozen goes on with it.

    A loop is made when it is first needed, and closed with this object or with the process.
    """

    def __init__(self) -> None:
        self._local = threading.local()

    def run(self, main: Coroutine[Any, Any, T]) -> T:
        """Raises ``ShardlaneError`` on a thread whose event loop is running."""
        if asyncio._get_running_loop() is not None:
            main.close()
            raise ShardlaneError(
                "an async handler needs an event loop of its own, and this thread runs one "
                "already: call the function on another thread, as asyncio.to_thread does"
            )
        loop: asyncio.AbstractEventLoop | None = getattr(self._local, "loop", None)
        if loop is None:
            loop = self._local.loop = asyncio.new_event_loop()
            # Not a Runner: its close() runs the loop once more, and a collector may call this
            # while another loop is running.
            weakref.finalize(self, loop.close)
        return loop.run_until_complete(main)
