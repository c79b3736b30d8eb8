"""Runs the handlers of a batch on the caller's thread, on several threads or on an event loop.

Each executor takes a call from the batch, starts it, runs the handler and finishes the call. The
batch's ``TimeoutStrategy`` determines how long an executor waits for a call.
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
from typing import Any, Final, TypeVar

from shardlane.batch.calls.awaitables import Resume
from shardlane.batch.calls.dispatch import Dispatcher
from shardlane.batch.deadline.timer import HandlerInterrupted, Timer
from shardlane.batch.events.originals import is_unchanged
from shardlane.batch.state import Batch, FastPath
from shardlane.errors import BadRecord, ShardlaneError
from shardlane.handling.calls import Call, reject_deferred_result, to_handler_error
from shardlane.handling.contexts import TaskContext, capture_context
from shardlane.record import Record

T = TypeVar("T")

MAX_WORKERS: Final = 256
"""The upper limit of ``workers``. Lambda allows 1,024 threads, but more than a few hundred only
compete with each other."""
CANCEL_WAIT_S = 0.1
"""How long a cancelled handler may take to clean up. This time is part of the safety margin before
the timeout (``margin_ms``)."""


def _call_handler(
    dispatcher: Dispatcher, call: Call, position: int
) -> tuple[Exception | None, Any]:
    """Call the handler once, and return its error and its result."""
    try:
        result = call(dispatcher.get_argument(position))
        reject_deferred_result(result)
    except BaseException as error:
        return to_handler_error(error), None
    return None, result


async def _call_async_handler(
    dispatcher: Dispatcher, call: Call, position: int, coroutine: Any, resumed: dict[int, Resume]
) -> tuple[Exception | None, Any]:
    try:
        if position not in resumed:
            result = await call(dispatcher.get_argument(position, coroutine))
        else:
            dispatcher.batch.enter_call(position, coroutine)
            result = await resumed.pop(position)()
        reject_deferred_result(result)
    except BaseException as error:
        return to_handler_error(error), None
    return None, result


# --- on the caller's thread -------------------------------------------------------------------


def run_sequentially(dispatcher: Dispatcher, call: Call) -> None:
    """Run the batch's handler calls one at a time on the calling thread."""
    batch = dispatcher.batch
    with batch.budget.timeout_strategy.timer(is_armed=batch.can_settle_interrupted_calls) as timer:
        try:
            fast_path = batch.begin_fast_path()
            if not (fast_path and _run_to_first_failure(dispatcher, call, timer, fast_path)):
                _run_scheduled_calls(dispatcher, call, timer)
        except HandlerInterrupted:
            timer.in_handler = False
            if timer.interruption is None:
                # This processor is running inside another processor's handler, and the outer
                # processor's timer has fired.
                raise
    if timer.interruption is not None:
        batch.close(timer.interruption)
        timer.interruption = None  # Break the exception's reference cycle with this frame.
        dispatcher.finish_overrun()


def _run_scheduled_calls(dispatcher: Dispatcher, call: Call, timer: Timer) -> None:
    while (position := _sleep_and_take(dispatcher.batch)) is not None:
        if dispatcher.start(position):
            timer.in_handler = True
            ended = _call_handler(dispatcher, call, position)
            timer.in_handler = False
            if timer.interruption is not None:
                return  # The handler suppressed the interruption, so its work may be incomplete.
            dispatcher.finish(position, *ended)
            del ended  # Break the reference cycle between the error's traceback and this frame.


def _sleep_and_take(batch: Batch) -> int | None:
    due_s = batch.get_next_retry_time_s(only_if_blocking=True)
    while True:
        if due_s is not None:
            batch.clock.sleep_s(max(0.0, due_s - batch.clock.monotonic_s()))
        position = batch.take(waited_until_s=due_s)
        if position is not None or (due_s := batch.get_next_retry_time_s()) is None:
            return position


def _run_to_first_failure(
    dispatcher: Dispatcher, call: Call, timer: Timer, fast_path: FastPath
) -> bool:
    """Call the handler for each record in stream order, until a record fails or time runs short.

    This is the fast path for a healthy batch. It needs no ``Schedule``, because stream order also
    keeps each key in order. Return False if the caller must run the remaining records through the
    ``Schedule``.
    """
    batch = dispatcher.batch
    now_s, results = batch.clock.monotonic_s, fast_path.values
    created, from_event, passed = batch.records.created, Record.from_event, batch.originals.passed
    started_s, longest_s, last_start_s = now_s(), -1.0, batch.budget.last_start_s
    for position, entry in enumerate(batch.records.entries):
        record = created[position] if position in created else from_event(entry)
        try:
            _ = record.data
        except BadRecord:
            last_start_s = started_s
        if started_s >= last_start_s:
            batch.end_fast_path(position)
            return False
        passed[position] = record
        fast_path.call = position, started_s
        try:
            timer.in_handler = True
            result = call(record)
            timer.in_handler = False
            if timer.interruption is not None:
                raise timer.interruption
            if result is not None:
                reject_deferred_result(result)
                results[position] = result
        except BaseException as error:
            timer.in_handler = False
            created[position] = record
            batch.end_fast_path(position, next_started_s=started_s)
            if timer.interruption is not None:
                return True
            dispatcher.finish(position, to_handler_error(error))
            return False
        if record._copies is None or is_unchanged(record):
            del passed[position]
        ended_s = now_s()
        if ended_s - started_s > longest_s:
            batch.budget.record_duration(longest_s := ended_s - started_s)
            last_start_s = batch.budget.last_start_s
        started_s = ended_s
    batch.end_fast_path(len(results))
    return True


# --- on threads -------------------------------------------------------------------------------


def run_on_threads(dispatcher: Dispatcher, call: Call, workers: int) -> None:
    """Run up to ``workers`` handler calls concurrently on threads.

    If a handler raises an exception that ends the process, such as ``KeyboardInterrupt``, raise it
    again on the calling thread.
    """
    threads = _Threads(dispatcher, call)
    threads.run(workers)
    if threads.crash is not None:
        raise threads.crash
    if not dispatcher.batch.needs_loop:
        dispatcher.finish_overrun()


class _Threads:
    """The threads that call handlers, while the caller waits for them."""

    def __init__(self, dispatcher: Dispatcher, call: Call) -> None:
        self._dispatcher = dispatcher
        self._batch = dispatcher.batch
        self._call = call
        self._inherit_context = capture_context()
        self._thread_ended = threading.Event()
        """Set when a thread ends because the batch is finished, is closed or needs a loop."""
        self._threads: list[threading.Thread] = []
        self.crash: BaseException | None = None

    def run(self, workers: int) -> None:
        batch, strategy = self._batch, self._batch.budget.timeout_strategy
        # Take the first record before the threads start, so that it runs even if time is short.
        first = batch.take()
        if first is None:
            return
        moves_to_loop = is_idle = False
        try:
            self._start_threads(min(workers, len(set(batch.records.keys))), first)
            while not self._thread_ended.is_set() and (left_s := strategy.wait_s()) != 0:
                self._thread_ended.wait(left_s)
            moves_to_loop = batch.needs_loop and self._join_threads()
            is_idle = batch.is_finished and not batch.is_closed
        finally:
            if not moves_to_loop:
                # Close the batch even after an exception, so that no thread starts another record.
                batch.close()
                if is_idle or not strategy.abandons_calls:
                    self._join_threads()

    def _join_threads(self) -> bool:
        """Wait for the threads within the timeout strategy's limit. Return whether all have
        ended."""
        for thread in self._threads:
            thread.join(self._batch.budget.timeout_strategy.wait_s())
        return not any(thread.is_alive() for thread in self._threads)

    def _start_threads(self, count: int, first: int) -> None:
        """Start up to ``count`` threads. Raise ``RuntimeError`` only if no thread can start,
        because the batch can still finish with fewer threads."""
        for number in range(count):
            thread = threading.Thread(
                target=self._work,
                args=(first if number == 0 else None,),
                name=f"shardlane-{number}",
                daemon=True,  # A hung handler must not keep the process alive.
            )
            try:
                thread.start()
            except RuntimeError:  # The process has reached its thread limit.
                if number == 0:
                    raise
                return
            self._threads.append(thread)

    def _work(self, position: int | None) -> None:
        dispatcher, batch, call = self._dispatcher, self._batch, self._call
        try:
            self._inherit_context()
            if position is None:
                position = batch.wait_and_take()
            while position is not None:
                if dispatcher.start(position):
                    dispatcher.finish(position, *_call_handler(dispatcher, call, position))
                position = batch.wait_and_take()
        except BaseException as crash:  # The caller's thread raises this exception again.
            self.crash = crash
            batch.close()
        self._thread_ended.set()


# --- on an event loop -------------------------------------------------------------------------


async def run_on_loop(dispatcher: Dispatcher, call: Call, workers: int) -> None:
    """Run up to ``workers`` calls of an async handler concurrently."""
    batch, strategy = dispatcher.batch, dispatcher.batch.budget.timeout_strategy
    resumed = batch.resume_calls()
    firsts: list[int | None] = [*resumed] or [batch.take()]
    if firsts[0] is None:
        return
    tasks = _Tasks(dispatcher, call, resumed)
    firsts += [None] * (min(workers, len(set(batch.records.keys))) - len(firsts))
    working = [asyncio.create_task(tasks.work(first)) for first in firsts]
    done, late = await asyncio.wait(
        working,
        timeout=strategy.wait_s(),
        return_when=asyncio.FIRST_EXCEPTION if strategy.abandons_calls else asyncio.ALL_COMPLETED,
    )
    batch.close()
    for task in working:
        task.cancel()
    if late:
        # Give cancelled handlers time to clean up. A handler that ignores the cancellation is
        # abandoned, and its result is ignored.
        await asyncio.wait(late, timeout=CANCEL_WAIT_S)
    for task in done:
        task.result()
    if tasks.crash is not None:
        raise tasks.crash
    if late:
        await tasks.run_store_step(dispatcher.finish_overrun)
    else:
        dispatcher.finish_overrun()


class _Tasks:
    """The tasks that call a batch's async handlers."""

    def __init__(self, dispatcher: Dispatcher, call: Call, resumed: dict[int, Resume]) -> None:
        self._dispatcher = dispatcher
        self._call = call
        self._resumed = resumed
        """The calls that have started before the batch moved to the loop."""
        self._ended: dict[int, tuple[Exception | None, Any]] = {}
        """The error and the result of each call that waits for ``_finish``. A task must not keep
        the error itself, because another task can start the retry before it resumes."""
        self._changed = asyncio.Event()
        self.crash: BaseException | None = None
        """A ``KeyboardInterrupt`` or ``SystemExit`` to raise after the tasks have ended. Raising it
        in a task would stop the event loop, which later batches reuse."""

    async def work(self, position: int | None) -> None:
        context = TaskContext()
        await context.run(self._make_calls(position, context))

    async def _make_calls(self, position: int | None, context: TaskContext) -> None:
        dispatcher, batch, task = self._dispatcher, self._dispatcher.batch, asyncio.current_task()
        coroutine = task and task.get_coro()
        try:
            if position is None:
                position = await self._wait_and_take()
            while position is not None:
                is_resumed = position in self._resumed
                can_call_now = is_resumed or not batch.may_need_parking_store(position)
                if can_call_now or await self.run_store_step(dispatcher.start, position):
                    error, result = await _call_async_handler(
                        dispatcher, self._call, position, coroutine, self._resumed
                    )
                    if error is None and not batch.counts_attempts:
                        dispatcher.finish(position, None, result)
                    else:
                        self._ended[position] = error, result
                        del error
                        await self.run_store_step(self._finish, position)
                        await asyncio.sleep(0)  # A task keeps a future's error until it yields.
                self._changed.set()
                if context.has_changed():
                    await context.reset()
                position = await self._wait_and_take()
        except (KeyboardInterrupt, SystemExit) as crash:
            self.crash = crash
        except asyncio.CancelledError as cancelled:
            # Clear the traceback, which would form a reference cycle with this task.
            cancelled.__traceback__ = None
            raise
        finally:
            # Close the batch. Either the batch is finished, or this task has failed and the task's
            # record can never be settled.
            batch.close()
            self._changed.set()

    def _finish(self, position: int) -> None:
        self._dispatcher.finish(position, *self._ended.pop(position))

    async def run_store_step(self, step: Callable[..., T], *args: Any) -> T:
        """Run a step that may call the parking store. Use a thread if the store's requests
        block."""
        lot = self._dispatcher.batch.settlement.lot
        if lot is None or not lot.blocking:
            return step(*args)
        return await asyncio.to_thread(step, *args)

    async def _wait_and_take(self) -> int | None:
        """Wait until a record may start, and return its position. Return None if the batch is
        finished."""
        batch = self._dispatcher.batch
        while True:
            if (position := batch.take()) is not None or batch.is_finished:
                return position
            self._changed.clear()
            try:
                async with asyncio.timeout(batch.get_retry_delay_s()):
                    await self._changed.wait()
            except TimeoutError:
                pass


def _get_current_lambda_loop() -> asyncio.AbstractEventLoop | None:
    """In Lambda, return the thread's current event loop if it is open. Otherwise return None.

    Powertools uses that loop too. Connection pools that the function created during initialization
    are bound to it.
    """
    if "LAMBDA_TASK_ROOT" in os.environ:
        # If there is no current loop, ``get_event_loop`` warns in Python 3.12 and raises in 3.14.
        with suppress(RuntimeError), warnings.catch_warnings(action="ignore"):
            loop = asyncio.get_event_loop()
            return None if loop.is_closed() else loop
    return None


class ReusableLoop:
    """Keeps one event loop per thread, and reuses it for all invocations.

    An object that a handler keeps, such as a client, is bound to the loop on which it was first
    used. In Lambda, the thread's current loop is used if it has one. Otherwise a loop is created on
    first use, and closed when this object is collected or the process exits.
    """

    def __init__(self) -> None:
        self._local = threading.local()

    def run(self, main: Coroutine[Any, Any, T]) -> T:
        """Run ``main`` on this thread's loop, and return its result. Raise ``ShardlaneError`` if
        the thread is already running an event loop."""
        running = asyncio._get_running_loop()
        # Suspend the running loop if it can be suspended. Only the loop of the lab's pytest fixture
        # can.
        if suspended := getattr(running, "shardlane_suspended", None):
            with suspended():
                return self.run(main)
        if running is not None:
            main.close()
            raise ShardlaneError(
                "cannot run an async handler because this thread is already running an event loop; "
                "call the processor from synchronous code, outside asyncio.run. Handlers run on "
                "the processor's event loop, so create async clients and sessions in the handler "
                "on first use: those of another loop do not work there"
            )
        loop: asyncio.AbstractEventLoop | None = getattr(self._local, "loop", None)
        if loop is None or loop.is_closed():
            # Get the loop in an empty context. A new loop keeps a reference to the current context
            # variables, which would keep the first event in memory.
            loop = self._local.loop = contextvars.Context().run(_get_current_lambda_loop)
        if loop is None:
            loop = self._local.loop = contextvars.Context().run(asyncio.new_event_loop)
            # ``asyncio.Runner`` is not used, because its close() runs the loop again, and the
            # garbage collector may call this finalizer while another loop is running.
            weakref.finalize(self, loop.close)
        return loop.run_until_complete(main)
