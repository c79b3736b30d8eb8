"""Runs the handlers in threads, in tasks or in batches.

Every worker follows the same steps: take a record from the channel, let ``Failures.start`` check it
if necessary, call the handler, and settle the record or pass its error to ``Failures.finish``.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Any, Protocol, TypeVar

from shardlane.calls import Call, attempt, attempt_async, bound_to, current_trace, is_async
from shardlane.consumer.channel import Channel
from shardlane.consumer.failures import Failures
from shardlane.consumer.held_record import HeldRecord
from shardlane.consumer.plan import ONE_LOOP, WorkerPlan, by_key, workers
from shardlane.consumer.progress import Delivery, ShardProgress
from shardlane.consumer.threads import DaemonPool, Signal, Turnstile, contained, loop_clock
from shardlane.record import Record

__all__ = ["ONE_LOOP", "WorkerPlan", "by_key", "workers"]  # Their released import path.

T = TypeVar("T")

Handler = Callable[[Record], Any]
"""``handler(record)``, synchronous or async."""
BatchHandler = Callable[[Sequence[Record]], Any]
"""``handler(records)``, synchronous or async."""

SLICE_S = 0.005
"""How long handlers that never await may occupy the event loop, which also renews the leases."""


class WorkerPool(Protocol):
    """A pool is started once and stopped once."""

    def start(self) -> None: ...

    async def failed(self) -> None:
        """Wait until a worker dies, and raise its error."""

    def abandon(self, shard: ShardProgress) -> None:
        """Cancel the handlers of a lost shard, where that is possible."""

    async def stop(self) -> None:
        """Start no more handlers. Running handlers are cancelled or left behind."""


def worker_pool(
    handler: Call, plan: WorkerPlan, channel: Channel, failures: Failures, *, has_threads: bool
) -> WorkerPool:
    """Return the pool that suits the handler and the plan."""
    call = bound_to(handler, keyword="records" if plan.batches else "record")
    in_threads = has_threads and not is_async(handler)

    async def call_on_loop(argument: Any) -> Any:
        return call(argument)

    chosen = call if in_threads or is_async(handler) else call_on_loop
    if plan.batches:
        return BatchWorker(channel, failures, chosen, plan, in_thread=in_threads)
    return (ThreadWorkers if in_threads else TaskWorkers)(channel, failures, chosen, plan.count)


class ThreadWorkers:
    """Uses daemon threads, so that a handler that never returns cannot keep the process alive."""

    def __init__(self, channel: Channel, failures: Failures, call: Call, count: int) -> None:
        self._channel = channel
        self._failures = failures
        self._call = call
        self._loop = asyncio.get_running_loop()
        self._failure: asyncio.Future[None] = self._loop.create_future()
        self._continue_trace = current_trace()
        self._turnstile = Turnstile()
        self._threads = [
            threading.Thread(
                target=contextvars.copy_context().run,
                args=(self._run,),
                name=f"shardlane-worker-{number}",
                daemon=True,
            )
            for number in range(count)
        ]

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    async def failed(self) -> None:
        await self._failure

    def abandon(self, shard: ShardProgress) -> None:
        """A synchronous handler cannot be cancelled. It can check ``record.lease_lost``."""

    async def stop(self) -> None:
        self._channel.stop()

    def _run(self) -> None:
        try:
            self._continue_trace()
            self._work()
        except BaseException as error:
            with contextlib.suppress(RuntimeError):  # The event loop may have closed.
                self._loop.call_soon_threadsafe(self._report, error)

    def _work(self) -> None:
        channel, call, failures = self._channel, self._call, self._failures
        wakeups, done = SimpleQueue[None](), None
        wake, turnstile = partial(wakeups.put, None), self._turnstile
        while True:
            if not turnstile.try_enter():
                turnstile.enter()
            try:
                delivery, done = channel.take(done, wake), None
            finally:
                turnstile.leave()
            if delivery is None:
                if channel.stopped:
                    return
                wakeups.get()
                continue
            checked = failures.is_watching and failures.needs_check(delivery)
            if checked and not self._on_loop(failures.start(delivery)):
                continue
            record = HeldRecord(delivery)
            try:
                error = attempt(call, record)
            except BaseException as raised:
                error = contained(raised)
            if error is None and not checked:
                done = delivery
            elif not channel.stopped:
                self._on_loop(failures.finish(delivery, error))

    def _on_loop(self, call: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(call, self._loop).result()

    def _report(self, error: BaseException) -> None:
        if not self._failure.done():
            self._failure.set_exception(error)


class TaskWorkers:
    """Runs async handlers on the event loop."""

    def __init__(self, channel: Channel, failures: Failures, call: Call, count: int) -> None:
        self._channel = channel
        self._failures = failures
        self._call = call
        self._count = count
        self._tasks: list[asyncio.Task[None]] = []
        self._running: dict[asyncio.Task[None], Delivery] = {}
        self._slice_ends_s = 0.0

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._work()) for _ in range(self._count)]

    async def failed(self) -> None:
        done, _ = await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()

    def abandon(self, shard: ShardProgress) -> None:
        for task, delivery in self._running.items():
            if delivery.shard is shard:
                task.cancel()

    async def stop(self) -> None:
        self._channel.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _work(self) -> None:
        channel, call, failures = self._channel, self._call, self._failures
        task, clock_s = asyncio.current_task(), loop_clock()
        work_to_do, done = Signal(), None
        wake = work_to_do.set
        assert task is not None
        while not channel.stopped:
            delivery, done = channel.take(done, wake), None
            if delivery is None:
                await work_to_do.wait()
                continue
            checked = failures.is_watching and failures.needs_check(delivery)
            if checked and not await failures.start(delivery):
                continue
            record = HeldRecord(delivery)
            self._running[task] = delivery
            try:
                error = await attempt_async(call, record)
            except BaseException as raised:
                error = _contained_in(task, raised)
            finally:
                del self._running[task]
            if task.cancelling():
                await self._absorb_cancellation(task)
                if error is not None and delivery.shard.lost:
                    failures.release(delivery)
                    continue
            if error is not None or checked:
                await failures.finish(delivery, error)
            else:
                done = delivery
            if clock_s() >= self._slice_ends_s:
                if done is not None:
                    channel.settle(done, handled=True)
                    done = None
                await asyncio.sleep(0)
                self._slice_ends_s = clock_s() + SLICE_S

    async def _absorb_cancellation(self, task: asyncio.Task[None]) -> None:
        """Survive a cancellation that was meant for a handler. Only ``stop`` ends a worker."""
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(0)  # Receive the cancellation if it is still pending.
        if self._channel.stopped:
            raise asyncio.CancelledError
        while task.uncancel():
            pass


def _contained_in(task: asyncio.Task[None], error: BaseException) -> Exception:
    if asyncio.current_task(task.get_loop()) is not task:
        raise error  # The garbage collector is closing the worker's coroutine.
    return contained(error)


class BatchWorker(TaskWorkers):
    """Runs one batch at a time, in arrival order.

    A batch that fails is halved until the failing record is alone, so the other records may reach
    the handler more than once. The failure policy then applies to that record.
    """

    def __init__(
        self, channel: Channel, failures: Failures, call: Call, plan: WorkerPlan, *, in_thread: bool
    ) -> None:
        super().__init__(channel, failures, call, 1)
        self._plan = plan
        self._thread = DaemonPool("shardlane-batch", most=1) if in_thread else None
        self._context = contextvars.copy_context()
        self._continue_trace = current_trace()
        self._signal = Signal()
        self._awaited: Sequence[Delivery] = ()
        """The batch of the running async handler."""

    def abandon(self, shard: ShardProgress) -> None:
        """Cancel a batch only if its redrive timed out. It may have records of other shards."""
        if shard.is_redrive and any(each.shard is shard for each in self._awaited):
            self._tasks[0].cancel()

    async def stop(self) -> None:
        await super().stop()
        if self._thread is not None:
            self._thread.close()

    async def _work(self) -> None:
        while not self._channel.stopped:
            await self._handle(await self._collect())

    async def _collect(self) -> list[Delivery]:
        loop, batch = asyncio.get_running_loop(), list[Delivery]()
        until_s: float | None = None
        while len(batch) < self._plan.count and not self._channel.stopped:
            if taken := self._channel.take_batch(self._plan.count - len(batch), self._signal.set):
                batch += taken
                if taken[0].shard.is_redrive or taken[0].parked:
                    until_s = loop.time()  # The next records of its key cannot come before it ends.
                elif until_s is None:
                    until_s = loop.time() + self._plan.wait_s
            elif not await self._signal.wait(until_s) and until_s is not None:
                break
        return batch

    async def _handle(self, batch: Sequence[Delivery]) -> None:
        failures = self._failures
        await asyncio.sleep(0)  # Let the event loop renew the leases, however busy the handler is.
        if len(batch) == 1:
            if await failures.start(batch[0]):
                await failures.finish(batch[0], await self._attempt(batch))
            return
        if not await failures.has_suspect(batch):
            batch = await failures.screen(batch)
            error = await self._attempt(batch) if batch else None
            if error is None:
                self._channel.settle(*batch, handled=True)
                return
            if len(batch) == 1:
                await failures.finish(batch[0], error)
                return
        half = len(batch) // 2
        await self._handle(batch[:half])
        await self._handle(batch[half:])

    async def _attempt(self, batch: Sequence[Delivery]) -> Exception | None:
        records, (task,) = [HeldRecord(each) for each in batch], self._tasks

        def call(_: Record) -> Any:
            return self._call(records)

        def attempt_in_thread() -> Exception | None:
            self._continue_trace()
            try:
                return self._context.run(attempt, call, records[0])
            except BaseException as raised:
                return contained(raised)

        if self._thread is not None:
            return await self._thread.run(attempt_in_thread)
        self._awaited = batch
        try:
            error = await attempt_async(call, records[0])
        except BaseException as raised:
            error = _contained_in(task, raised)
        finally:
            self._awaited = ()
        if task.cancelling():
            await self._absorb_cancellation(task)
        return error
