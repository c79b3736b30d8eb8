"""Gives the event loop non-blocking access to the parking lot."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from itertools import count, islice
from typing import ParamSpec, TypeVar

from shardlane.backoff import Backoff
from shardlane.consumer.config import Environment
from shardlane.consumer.parked_keys import PAGE_KEYS, ParkedKeyCache
from shardlane.consumer.threads import DaemonPool
from shardlane.errors import StoreUnavailable
from shardlane.parking.lot import OpenLot, ParkingLot
from shardlane.parking.stores import OwnerCheck

_log = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")

_THREADS = 16
_MAX_LOOKUP_KEYS = 100
"""The size of one ``BatchGetItem`` request."""
_BACKOFF = Backoff(first_ms=100.0, factor=2.0, most_ms=5_000.0)


class _LoopClock:
    def __init__(self, environment: Environment) -> None:
        self.wall_ms = environment.wall_ms
        self.monotonic_s = asyncio.get_running_loop().time

    def sleep_s(self, seconds: float) -> None:
        raise RuntimeError("the worker schedules its retries on the event loop and never sleeps")


class LotClient:
    """Makes each table call once, in a thread. Callers retry after ``StoreUnavailable``."""

    def __init__(self, lot: ParkingLot, environment: Environment) -> None:
        self.lot = lot
        self.clock = _LoopClock(environment)
        self.draw = environment.random.random
        self.keys = ParkedKeyCache()
        self.owner_check: Callable[[str], OwnerCheck | None] = lambda shard_id: None
        """Returns the transaction condition that this process still holds a shard's lease."""
        self._has_threads = environment.has_threads
        self._pool = DaemonPool("shardlane-parking", _THREADS)
        self.opened: OpenLot | None = None
        self._reading = asyncio.Lock()
        self._tickets = count()
        self._refreshed_ticket = -1

    async def open(self) -> OpenLot:
        if self.opened is None:
            async with self._reading:  # Creating a boto3 client is slow and not thread-safe.
                self.opened = self.opened or await self.call(
                    OpenLot,
                    self.lot,
                    clock=self.clock,
                    until_s=None,
                    draw=self.draw,
                    owner_check=lambda shard_id: self.owner_check(shard_id),  # noqa: PLW0108
                )
        assert self.opened is not None
        return self.opened

    async def call(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        if self._has_threads if self.opened is None else self.opened.blocking:
            return await self._pool.run(function, *args, **kwargs)
        return function(*args, **kwargs)

    async def refresh(self) -> None:
        """Reload the parked keys with a request that is sent after this call.

        Retries while the table is unavailable. Concurrent callers share one request.
        """
        opened, ticket, failures = await self.open(), next(self._tickets), 0
        async with self._reading:
            while self._refreshed_ticket < ticket:
                sent_ticket = next(self._tickets)
                try:
                    with self.keys.reading():
                        page = await self.call(opened.first_page, PAGE_KEYS)
                        self.keys.replace(page.keys, truncated=page.truncated)
                    self._refreshed_ticket = sent_ticket
                except StoreUnavailable as error:
                    failures += 1
                    _log.warning("Cannot read the parked keys, retrying: %s", error)
                    await asyncio.sleep(_BACKOFF.wait_ms(failures, self.draw()) / 1000)

    async def is_parked(self, key: str, upcoming: Iterable[str]) -> bool:
        """Return whether a key may be parked. A lookup also fetches the ``upcoming`` keys."""
        opened = await self.open()
        while (status := self.keys.status(key)) is None:
            async with self._reading:
                if self.keys.status(key) is None:
                    unknown = (each for each in upcoming if self.keys.status(each) is None)
                    keys = list(dict.fromkeys((key, *islice(unknown, _MAX_LOOKUP_KEYS - 1))))
                    with self.keys.reading():
                        self.keys.update(keys, await self.call(opened.find, keys))
        return status

    def close(self) -> None:
        self._pool.close()
