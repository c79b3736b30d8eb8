"""Who runs the handlers: threads, tasks, or batches of either."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeVar

from shardlane.consumer.channel import Channel, HeldRecord, KeyOf, Reading
from shardlane.consumer.config import Bounds
from shardlane.consumer.failures import Failures
from shardlane.consumer.threads import DaemonPool, Signal
from shardlane.errors import SettingsError
from shardlane.record import Record
from shardlane.workers import Call, attempt, failure, finished, is_async

T = TypeVar("T")

Handler = Callable[[Record], Any]
"""``handler(record)``, plain or async."""
BatchHandler = Callable[[Sequence[Record]], Any]
"""``handler(records)``, plain or async."""
BatchCall = Callable[[Sequence[Record]], Awaitable[Exception | None]]
"""Runs a batch handler and returns what it failed with, or None."""


def batch_call(handler: BatchHandler, *, threads: bool) -> BatchCall:
    """An async handler runs on the loop, a plain one in a thread, if there are any."""
    if is_async(handler):
        return lambda records: _attempt_async(handler, records)
    if not threads:
        return lambda records: _attempt_here(handler, records)
    pool = DaemonPool("shardlane-batch", most=1)
    return lambda records: pool.run(_attempt, handler, records)


def _attempt(handler: BatchHandler, records: Sequence[Record]) -> Exception | None:
    try:
        finished(handler(records))
    except BaseException as error:
        return failure(error)
    return None


async def _attempt_here(handler: BatchHandler, records: Sequence[Record]) -> Exception | None:
    return _attempt(handler, records)


async def _attempt_async(handler: BatchHandler, records: Sequence[Record]) -> Exception | None:
    try:
        finished(await handler(records))
    except BaseException as error:
        return failure(error)
    return None


MOST_WORKERS = 4096
Key = Callable[[Record], str]


def by_key(record: Record) -> str:
    """The order that the delivery contract promises: that of the partition key."""
    return record.order_key


@dataclass(frozen=True, slots=True)
class WorkerPlan:
    """Made by ``workers``; the default is one loop in arrival order."""

    count: int = 1
    """Workers; for batches, what one may hold."""
    key: Key | None = by_key
    batches: bool = False

    def checked(self, handler: Handler) -> Handler:
        """``handler``, failing for a record whose key cannot be told: its policy decides then."""
        key = self.key
        if key is None or key is by_key:
            return handler

        if not is_async(handler):

            def handle(record: Record) -> Any:
                _checked_key(key(record))
                return handler(record)

            return handle

        async def handle_async(record: Record) -> Any:
            _checked_key(key(record))
            return await handler(record)

        return handle_async

    def channel(self, bounds: Bounds, clock_s: Callable[[], float]) -> Channel:
        """With as many lanes as workers if keys have an order, else with one for all of them."""
        key_of: KeyOf | None = None if self.key is by_key else self.key or _no_key
        if self.key is None or self.batches:
            return Channel(bounds, clock_s, key_of, width=self.count)
        return Channel(bounds, clock_s, key_of, lanes=self.count)


def _checked_key(found: Any) -> None:
    if not isinstance(found, str | None):
        kind = type(found).__name__
        raise TypeError(f"the key function returned an object of {kind}: allowed are str and None")


def _no_key(record: Record) -> None:
    """It has no order."""


ONE_LOOP = WorkerPlan()


def workers(count: int, key: Key | None = None) -> WorkerPlan:
    """Up to ``count`` handlers at once.

    Without a key no order is kept. With ``by_key`` there are ``count`` lanes, a partition key is
    always in the same one, and its records run in order and one at a time. Any other function
    from record to text keeps the order of what it returns instead.
    """
    if isinstance(count, bool) or not isinstance(count, int) or not 1 <= count <= MOST_WORKERS:
        raise SettingsError(f"workers({count!r}): allowed are 1 to {MOST_WORKERS}")
    return WorkerPlan(count, key)


def in_batches(size: int) -> WorkerPlan:
    """One lane, of which up to ``size`` records are taken together."""
    return WorkerPlan(size, by_key, batches=True)


SLICE_S = 0.005
"""How long handlers that never wait may keep the event loop from everything else: leases are
renewed on it."""


class WorkerPool(Protocol):
    """Started once, stopped once."""

    def start(self) -> None: ...

    async def failed(self) -> None:
        """Waits until a driver dies, and raises what it died of."""

    def abandon(self, reading: Reading) -> None:
        """The lease is lost: handlers that can be cancelled are."""

    async def stop(self) -> None:
        """No handler is started any more; one that still runs is cancelled, or left behind."""


class ThreadWorkers:
    """``count`` daemon threads: a handler that never returns must not keep the process alive."""

    def __init__(self, channel: Channel, failures: Failures, call: Call, count: int) -> None:
        self._channel = channel
        self._failures = failures
        self._call = call
        self._loop = asyncio.get_running_loop()
        self._failure: asyncio.Future[None] = self._loop.create_future()
        self._threads = [
            threading.Thread(target=self._run, name=f"shardlane-worker-{n}", daemon=True)
            for n in range(count)
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    async def failed(self) -> None:
        await self._failure

    def abandon(self, reading: Reading) -> None:
        """A plain handler cannot be cancelled: it may ask ``record.lease_lost``."""

    async def stop(self) -> None:
        self._channel.stop()

    # --- inside -----------------------------------------------------------------------------

    def _run(self) -> None:
        channel, call, failures = self._channel, self._call, self._failures
        work_to_do, done = threading.Semaphore(0), None
        try:
            while not channel.stopped:
                record, done = channel.take(done, work_to_do.release), None
                if record is None:
                    work_to_do.acquire()
                    continue
                is_parked = failures.is_watching and failures.is_parked(record)
                if is_parked and not self._on_loop(failures.start(record)):
                    continue
                error = attempt(call, record)
                if error is not None:
                    self._on_loop(failures.finish(record, error))
                    continue
                if failures.is_watching:
                    failures.handled(record)
                done = record
        except BaseException as error:  # a thread has nobody else to tell
            self._report(error)

    def _on_loop(self, call: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(call, self._loop).result()

    def _report(self, error: BaseException) -> None:
        def tell() -> None:
            if not self._failure.done():
                self._failure.set_exception(error)

        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(tell)


class TaskWorkers:
    """For async handlers."""

    def __init__(
        self, channel: Channel, failures: Failures, call: Callable[[Any], Any], count: int
    ) -> None:
        self._channel = channel
        self._failures = failures
        self._call = call
        self._count = count
        self._running: dict[asyncio.Task[None], HeldRecord] = {}
        """What each worker handles."""
        self._tasks: list[asyncio.Task[None]] = []
        self._slice_ends_s = 0.0
        self._abandoned: set[HeldRecord] = set()
        """Their handlers were cancelled because their lease is lost."""

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._work()) for _ in range(self._count)]

    async def failed(self) -> None:
        done, _ = await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()

    def abandon(self, reading: Reading) -> None:
        for task, record in self._running.items():
            if record.reading is reading and record not in self._abandoned:
                self._abandoned.add(record)
                task.cancel()

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # --- inside -----------------------------------------------------------------------------

    async def _work(self) -> None:
        loop, channel, failures = asyncio.get_running_loop(), self._channel, self._failures
        task, call = asyncio.current_task(), self._call
        work_to_do, done = Signal(), None
        assert task is not None
        while True:
            record, done = channel.take(done, work_to_do.set), None
            if record is None:
                await work_to_do.wait()
                continue
            is_parked = failures.is_watching and failures.is_parked(record)
            if is_parked and not await failures.start(record):
                continue
            self._running[task], error = record, None
            try:
                if (result := await call(record)) is not None:
                    finished(result)
            except BaseException as raised:
                if isinstance(raised, asyncio.CancelledError) and task.cancelling():
                    failures.forget(record)
                    if not self._was_abandoned(record, task):
                        raise  # it is the worker that is to end
                    continue
                error = failure(raised)
            finally:
                del self._running[task]
            if self._abandoned:
                self._was_abandoned(record, task)  # and did not mind
            if error is not None:
                await failures.finish(record, error)
                continue
            if failures.is_watching:
                failures.handled(record)
            if loop.time() < self._slice_ends_s:
                done = record
            else:
                channel.settle(record, handled=True)
                await asyncio.sleep(0)
                self._slice_ends_s = loop.time() + SLICE_S

    def _was_abandoned(self, record: HeldRecord, task: asyncio.Task[None]) -> bool:
        """Takes the cancellation of an abandoned handler back; says whether that was all."""
        if record not in self._abandoned:
            return False
        self._abandoned.discard(record)
        return not task.uncancel()


class BatchWorker(TaskWorkers):
    """One batch at a time, in arrival order.

    A batch that fails is halved until the record that fails is alone; the failure policy decides
    about that one, and what follows of its key waits behind it. So records before and beside it
    may be handled more than once.
    """

    def __init__(
        self, channel: Channel, failures: Failures, call: BatchCall, size: int, wait_s: float
    ) -> None:
        super().__init__(channel, failures, call, 1)
        self._size = size
        self._wait_s = wait_s
        self._signal = Signal()

    def abandon(self, reading: Reading) -> None:
        """A batch with records of a lost shard goes on: the others in it are still ours. Its
        records say so (``lease_lost``), and none of the shard is in the next one."""

    # --- inside -----------------------------------------------------------------------------

    async def _work(self) -> None:
        while True:
            await self._handle(await self._collect())
            await asyncio.sleep(0)  # leases are renewed on this loop, however busy the handler

    async def _collect(self) -> list[HeldRecord]:
        """Frees a place in the channel for each record that it takes."""
        loop, batch = asyncio.get_running_loop(), list[HeldRecord]()
        until_s: float | None = None
        while len(batch) < self._size:
            record = self._channel.take(wake=self._signal.set)
            if record is not None:
                batch.append(record)
                if until_s is None:
                    until_s = loop.time() + self._wait_s
            elif not await self._signal.wait(until_s) and until_s is not None:
                break
        return batch

    async def _handle(self, batch: Sequence[HeldRecord]) -> None:
        batch = await self._startable(batch)
        if not batch:
            return
        error = await self._call(batch)
        if error is None:
            if self._failures.is_watching:
                for each in batch:
                    self._failures.handled(each)
            self._channel.settle(*batch, handled=True)
        elif len(batch) == 1:
            await self._failures.finish(batch[0], error)
        else:
            for each in batch:
                each.undo_changes()
            half = len(batch) // 2
            await self._handle(batch[:half])
            await self._handle(batch[half:])

    async def _startable(self, batch: Sequence[HeldRecord]) -> list[HeldRecord]:
        """Without those whose lease has ended meanwhile, whose key has failed in this batch, or
        whose key is parked."""
        channel, failures, wanted = self._channel, self._failures, []
        for place, each in enumerate(batch):
            if not channel.may_start(each):
                failures.forget(each)
            elif not channel.joins_its_key(each) and (
                not failures.is_parked(each) or await failures.start(each, batch[place + 1 :])
            ):
                wanted.append(each)
        # Once more: parking takes a while.
        late = [each for each in wanted if not channel.may_start(each)]
        for each in late:
            failures.forget(each)
        return [each for each in wanted if each not in late]
