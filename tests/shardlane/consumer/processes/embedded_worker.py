"""Runs a subscription in the test's own process, in real time."""

import asyncio
from contextlib import asynccontextmanager

from shardlane.consumer import Position, Subscription

HANG_S = 120


class Worker:
    def __init__(self, stream, **settings):
        self.handled = []
        self.subscription = Subscription(stream, **{"start": Position.horizon()} | settings)
        self.task = asyncio.create_task(self.subscription.run(self._handle))

    async def _handle(self, record):
        if record.text() == "poison":
            raise ValueError("invalid order")
        self.handled.append(record.text())

    async def until(self, condition):
        """Wait for the condition. If the run fails first, raise its error."""
        async with asyncio.timeout(HANG_S):
            while not condition():
                await asyncio.wait([self.task], timeout=0.02)
                if self.task.done():
                    self.task.result()


@asynccontextmanager
async def running(stream, **settings):
    worker = Worker(stream, **settings)
    try:
        yield worker
    finally:
        worker.subscription.stop()
        await asyncio.gather(worker.task, return_exceptions=True)
        await worker.subscription.leases.close()
