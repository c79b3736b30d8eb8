"""Runs the handlers of a batch on the caller's thread, on several threads or on an event loop.

All three do the same with a ``Dispatcher``: take a call, start it, run the handler and finish it.
"""

from __future__ import annotations

import asyncio
import contextvars
import os
import threading
import warnings
import weakref
from collections.abc import Callable, Coroutine
from contextlib import suppress
from math import isinf
from typing import Any, Final, TypeVar

from shardlane.batch.dispatch import Dispatcher
from shardlane.batch.timer import HandlerInterrupted, Timer
from shardlane.calls import Call, current_trace, failure, finished
from shardlane.errors import BadRecord, ShardlaneError
from shardlane.record import Record

T = TypeVar("T")

MAX_WORKERS: Final = 256
"""Lambda allows 1,024 threads; more than a few hundred only compete with each other."""
CANCEL_WAIT_S = 0.1
"""The time a cancelled handler has for cleanup. It is taken from the margin."""


def _attempt(dispatcher: Dispatcher, call: Call, position: int) -> tuple[Exception | None, Any]:
    """Return the error and the result of one handler call."""
    try:
        result = call(dispatcher.argument(position))
        finished(result)
    except BaseException as error:
        return failure(error), None
    return None, result


async def _attempt_async(
    dispatcher: Dispatcher, call: Call, position: int
) -> tuple[Exception | None, Any]:
    try:
        result = await call(dispatcher.argument(position))
        finished(result)
    except BaseException as error:
        return failure(error), None
    return None, result


# --- on the caller's thread -------------------------------------------------------------------


def run_in_turn(dispatcher: Dispatcher, call: Call) -> None:
    """Call one handler at a time, and interrupt one that overruns if the policy can settle it."""
    deadline, delay_s = dispatcher.batch.deadline, None
    if dispatcher.settles_overruns and not isinf(deadline.leave_s):
        delay_s = deadline.leave_s - dispatcher.batch.clock.monotonic_s()
    with Timer(delay_s, (deadline.answer_s - deadline.leave_s) / 2) as timer:
        try:
            if not (dispatcher.is_plain and _run_to_first_failure(dispatcher, call, timer)):
                _run_scheduled(dispatcher, call, timer)
        except HandlerInterrupted:
            timer.in_handler = False
            if timer.interruption is None:
                raise  # from the timer of a processor whose handler called this one
    if timer.interruption is not None:
        dispatcher.batch.close()
        dispatcher.finish_overrun(timer.interruption)


def _run_scheduled(dispatcher: Dispatcher, call: Call, timer: Timer) -> None:
    while (position := _next_in_turn(dispatcher)) is not None:
        if dispatcher.start(position):
            timer.in_handler = True
            error, result = _attempt(dispatcher, call, position)
            timer.in_handler = False
            if timer.interruption is not None:
                return  # the handler suppressed the interruption, so its work may be incomplete
            dispatcher.finish(position, error, result)


def _next_in_turn(dispatcher: Dispatcher) -> int | None:
    if dispatcher.batch.continues_during_backoff and (position := dispatcher.take()) is not None:
        return position
    due_s = dispatcher.batch.schedule.next_due_s()
    if due_s is not None:
        dispatcher.batch.clock.sleep_s(max(0.0, due_s - dispatcher.batch.clock.monotonic_s()))
        dispatcher.batch.schedule.wake(due_s)
    return dispatcher.take()


def _run_to_first_failure(dispatcher: Dispatcher, call: Call, timer: Timer) -> bool:
    """The fast path for a healthy batch, where stream order already implies key order.

    Return False if the schedule has to take over.
    """
    now_s, stop_s, results = (
        dispatcher.batch.clock.monotonic_s,
        dispatcher.batch.deadline.stop_s,
        dispatcher.batch.results,
    )
    created, from_event = dispatcher.batch.records.created, Record.from_event
    for position, entry in enumerate(dispatcher.batch.records.entries):
        started_s = now_s()
        if started_s >= stop_s and position:
            dispatcher.handled_first(position)
            return True
        record = created[position] if position in created else from_event(entry)
        try:
            _ = record.data
        except BadRecord:
            dispatcher.handled_first(position)
            return False
        try:
            timer.in_handler = True
            result = call(record)
            timer.in_handler = False
            if timer.interruption is not None:
                raise timer.interruption
            if result is not None:
                finished(result)
                results[position] = result
        except BaseException as error:
            timer.in_handler = False
            created[position] = record
            dispatcher.handled_first(position, next_started_s=started_s)
            if timer.interruption is not None:
                return True
            dispatcher.finish(position, failure(error))
            return False
    dispatcher.handled_first(len(results))
    return True


# --- on threads -------------------------------------------------------------------------------


def run_on_threads(dispatcher: Dispatcher, call: Call, workers: int) -> None:
    """Up to ``workers`` handlers at once; leaves those behind that overrun.

    Raises what a handler raised that was meant for the process.
    """
    threads = _Threads(dispatcher, call)
    threads.run(workers)
    if threads.crash is not None:
        raise threads.crash
    dispatcher.finish_overrun()


class _Threads:
    """The threads that call handlers, and the caller, who waits for them until it has to leave."""

    def __init__(self, dispatcher: Dispatcher, call: Call) -> None:
        self._dispatcher = dispatcher
        self._call = call
        self._continue_trace = current_trace()
        self._changed = threading.Condition(dispatcher.batch.lock)
        """For these threads: a record was finished, so that others may start."""
        self._over = threading.Condition(dispatcher.batch.lock)
        """For the caller: a thread has nothing more to do."""
        self.crash: BaseException | None = None

    def run(self, workers: int) -> None:
        dispatcher = self._dispatcher
        with dispatcher.batch.lock:
            first = dispatcher.take()  # here, so that one record starts however late it is
        if first is None:
            return
        try:
            self._hire(min(workers, len(set(dispatcher.batch.records.keys))), first)
            with dispatcher.batch.lock:
                while not dispatcher.finished and (left_s := self._seconds_left()) > 0:
                    self._over.wait(None if isinf(left_s) else left_s)
        finally:
            # Whatever ended the wait: a thread that is left behind must not start another record,
            # when the next invocation has the batch already.
            with dispatcher.batch.lock:
                dispatcher.batch.closed = True
                self._changed.notify_all()

    def _seconds_left(self) -> float:
        return self._dispatcher.batch.deadline.leave_s - self._dispatcher.batch.clock.monotonic_s()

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
        dispatcher, call = self._dispatcher, self._call
        try:
            self._continue_trace()
            if position is None:
                position = self._next()
            while position is not None:
                if dispatcher.start(position):
                    dispatcher.finish(position, *_attempt(dispatcher, call, position))
                position = self._next()
        except BaseException as crash:  # raised again on the caller's thread
            self.crash = crash
            dispatcher.batch.close()
        with dispatcher.batch.lock:
            self._over.notify()

    def _next(self) -> int | None:
        """The next record's position, as soon as one may start."""
        dispatcher = self._dispatcher
        with dispatcher.batch.lock:
            self._changed.notify_all()
            while (position := dispatcher.take()) is None and not dispatcher.finished:
                self._changed.wait(dispatcher.seconds_to_retry())
        return position


# --- on an event loop -------------------------------------------------------------------------


async def run_on_loop(dispatcher: Dispatcher, call: Call, workers: int) -> None:
    """Up to ``workers`` async handlers at once; cancels those that overrun."""
    first = dispatcher.take()
    if first is None:
        return
    tasks = _Tasks(dispatcher, call)
    count = min(workers, len(set(dispatcher.batch.records.keys)))
    working = [asyncio.create_task(tasks.work(None if each else first)) for each in range(count)]
    left_s = dispatcher.batch.deadline.leave_s - dispatcher.batch.clock.monotonic_s()
    done, late = await asyncio.wait(
        working, timeout=None if isinf(left_s) else left_s, return_when=asyncio.FIRST_EXCEPTION
    )
    dispatcher.batch.close()
    for task in late:
        task.cancel()
    if late:
        # A handler may refuse to be cancelled; it is left behind, and can settle nothing.
        await asyncio.wait(late, timeout=CANCEL_WAIT_S)
    for task in done:
        task.result()
    if tasks.crash is not None:
        raise tasks.crash
    await tasks.aside(True, dispatcher.finish_overrun)


class _Tasks:
    """The tasks that call a batch's async handlers."""

    def __init__(self, dispatcher: Dispatcher, call: Call) -> None:
        self._dispatcher = dispatcher
        self._call = call
        self._changed = asyncio.Event()
        self.crash: BaseException | None = None
        """An interrupt: raised in a task it would tear down the loop, which outlives the batch."""

    async def work(self, position: int | None) -> None:
        dispatcher = self._dispatcher
        try:
            if position is None:
                position = await self._next()
            while position is not None:
                uses_store = (
                    dispatcher.batch.is_parked(position) or dispatcher.batch.counts_attempts
                )
                if await self.aside(uses_store, dispatcher.start, position):
                    error, result = await _attempt_async(dispatcher, self._call, position)
                    uses_store = error is not None or dispatcher.batch.counts_attempts
                    await self.aside(uses_store, dispatcher.finish, position, error, result)
                self._changed.set()
                position = await self._next()
        except (KeyboardInterrupt, SystemExit) as crash:
            self.crash = crash
            dispatcher.batch.close()
        self._changed.set()

    async def aside(self, asks: bool, step: Callable[..., T], *details: Any) -> T:
        """``step``, on a thread if it may ask a parking store that takes its time."""
        lot = self._dispatcher.batch.settlement.lot
        if not asks or lot is None or not lot.blocking:
            return step(*details)
        return await asyncio.to_thread(step, *details)

    async def _next(self) -> int | None:
        """The next record's position, as soon as one may start."""
        dispatcher = self._dispatcher
        while True:
            with dispatcher.batch.lock:
                position = dispatcher.take()
            if position is not None or dispatcher.finished:
                return position
            self._changed.clear()
            try:
                async with asyncio.timeout(dispatcher.seconds_to_retry()):
                    await self._changed.wait()
            except TimeoutError:
                pass


def _function_loop() -> asyncio.AbstractEventLoop | None:
    """In Lambda, return the thread's current event loop, as Powertools does: connection pools that
    the function created during initialization are bound to it."""
    if "LAMBDA_TASK_ROOT" in os.environ:
        # Without a current loop, Python 3.12 warns and Python 3.14 raises.
        with suppress(RuntimeError), warnings.catch_warnings(action="ignore"):
            loop = asyncio.get_event_loop()
            return None if loop.is_closed() else loop
    return None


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
                "cannot run an async handler because this thread is already running an event loop; "
                "call the function on another thread, for example with asyncio.to_thread"
            )
        loop: asyncio.AbstractEventLoop | None = getattr(self._local, "loop", None)
        if loop is None or loop.is_closed():
            loop = self._local.loop = _function_loop()
        if loop is None:
            loop = self._local.loop = asyncio.new_event_loop()
            # Not a Runner: its close() runs the loop once more, and a collector may call this
            # while another loop is running.
            weakref.finalize(self, loop.close)
        return loop.run_until_complete(main)
