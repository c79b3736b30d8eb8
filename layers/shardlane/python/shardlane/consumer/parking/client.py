"""Gives the event loop non-blocking access to the parking lot."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from itertools import count, islice
from math import inf
from typing import Any, ParamSpec, TypeVar

from shardlane.backoff import Backoff
from shardlane.consumer.channel.progress import ShardProgress
from shardlane.consumer.config import Environment
from shardlane.consumer.leases.access import LeaseAccess
from shardlane.consumer.parking.group_commit import GroupCommit
from shardlane.consumer.parking.parked_keys import MAX_LISTED_KEYS, PAGE_KEYS, ParkedKeyCache
from shardlane.consumer.threads import DaemonPool
from shardlane.errors import ParkingError, StoreUnavailable
from shardlane.parking.lookup import estimate_listing_units
from shardlane.parking.lot import LostOwnership, OpenLot
from shardlane.parking.stores import OwnerCheck
from shardlane.parking.transactions import SharedOwnerCheck
from shardlane.policy import ParkingLotLike
from shardlane.support.aws_errors import is_permanent_error

_log = logging.getLogger("shardlane.consumer.lot_client")

P = ParamSpec("P")
T = TypeVar("T")

_MAX_THREADS = 128
"""The maximum number of threads for parking table calls. Most of them only wait for a transaction
that combines their writes."""
_MAX_CONCURRENT_TRANSACTIONS = 32
_MAX_KEYS_PER_LOOKUP = 100
"""The maximum number of keys in one ``BatchGetItem`` request."""
_BACKOFF = Backoff(first_ms=100.0, factor=2.0, most_ms=5_000.0)


class _LoopClock:
    def __init__(self, environment: Environment) -> None:
        self.wall_ms = environment.wall_ms
        self.monotonic_s = asyncio.get_running_loop().time

    def sleep_s(self, seconds: float) -> None:
        raise RuntimeError("the worker schedules its retries on the event loop and never sleeps")


class LotClient:
    """Makes each table call once, in a thread. Callers retry after ``StoreUnavailable``.

    Args:
        owner_check: Returns the transaction condition that this process still owns a shard.
        access: Keeps the transactions from conflicting with this process's lease writes.
    """

    def __init__(
        self,
        lot: ParkingLotLike,
        environment: Environment,
        *,
        owner_check: Callable[[str], OwnerCheck | None] = lambda shard_id: None,
        access: LeaseAccess | None = None,
    ) -> None:
        self.lot = lot
        self.clock = _LoopClock(environment)
        self.draw = environment.random.random
        self.keys = ParkedKeyCache()
        self.owner_check = owner_check
        senders = DaemonPool("shardlane-transaction", _MAX_CONCURRENT_TRANSACTIONS)
        self.transactions = GroupCommit(senders, access or LeaseAccess())
        self._loop = asyncio.get_running_loop()
        self._thread = threading.local()
        self._has_threads = environment.has_threads
        self._pool = DaemonPool("shardlane-parking", _MAX_THREADS)
        self.opened: OpenLot | None = None
        self._read_lock = asyncio.Lock()
        self._tickets = count()
        self._refreshed_ticket = -1
        self._lookups_left = inf
        """How many more keys may be looked up individually before the worker lists the parked keys
        instead. At zero, the lookups have cost as much as one listing."""

    async def open(self) -> OpenLot:
        if self.opened is None:
            async with self._read_lock:
                # Open the lot under the lock, because creating a boto3 client is slow and not
                # thread-safe.
                self.opened = self.opened or await self.call(
                    OpenLot,
                    self.lot,
                    clock=self.clock,
                    until_s=None,
                    draw=self.draw,
                    owner_check=self._build_owner_check,
                )
        assert self.opened is not None
        return self.opened

    async def open_when_available(self) -> OpenLot:
        """Open the parking lot, and retry while it is unavailable.

        Opening can fail temporarily, because creating the DynamoDB client may fetch container
        credentials from an agent that is down.
        """
        failures = 0
        while True:
            try:
                return await self.open()
            except StoreUnavailable as error:
                failures += 1
                _log.warning("Cannot open the parking table, retrying: %s", error)
                await asyncio.sleep(_BACKOFF.wait_ms(failures, self.draw()) / 1000)

    async def call(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        if self._has_threads if self.opened is None else self.opened.blocking:
            return await self._pool.run(self._run_in_pool, partial(function, *args, **kwargs))
        return function(*args, **kwargs)

    async def call_for(
        self, shard: ShardProgress, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a function that may park records of ``shard``.

        Raise ``LostOwnership`` if the shard is closed before the function starts, or while its
        write is queued. The table's ownership check would pass if this process regains the lease.
        """

        def call_unless_closed() -> T:
            if shard.closed:
                raise LostOwnership("the record's lease has ended, or a seek has replaced it")
            self._thread.shard = shard
            try:
                return function(*args, **kwargs)
            finally:
                self._thread.shard = None

        return await self.call(call_unless_closed)

    async def refresh(self) -> None:
        """Reload the cache of parked keys from the table.

        The result comes from a request that is sent after this method is called. Concurrent callers
        share one request. It is retried while the table is unavailable.
        """
        opened, ticket, failures = await self.open(), next(self._tickets), 0
        async with self._read_lock:
            while self._refreshed_ticket < ticket:
                sent_ticket = next(self._tickets)
                try:
                    await self._list_keys(opened, PAGE_KEYS)
                    self._refreshed_ticket = sent_ticket
                except ParkingError as error:
                    if not (isinstance(error, StoreUnavailable) or _may_be_transient(error)):
                        raise
                    failures += 1
                    _log.warning("Cannot read the parked keys, retrying: %s", error)
                    await asyncio.sleep(_BACKOFF.wait_ms(failures, self.draw()) / 1000)

    async def is_parked(self, key: str, upcoming: Iterable[str]) -> bool:
        """Return whether a key may be parked.

        If the key is not cached, look it up together with the ``upcoming`` keys.
        """
        opened = await self.open()
        while (status := self.keys.status(key)) is None:
            async with self._read_lock:
                if self._lookups_left <= 0:
                    await self._list_keys(opened, MAX_LISTED_KEYS)
                if self.keys.status(key) is None:
                    unknown = (
                        upcoming_key
                        for upcoming_key in upcoming
                        if self.keys.status(upcoming_key) is None
                    )
                    keys = list(dict.fromkeys((key, *islice(unknown, _MAX_KEYS_PER_LOOKUP - 1))))
                    with self.keys.track_read():
                        self.keys.update(keys, await self.call(opened.find, keys))
                    self._lookups_left -= len(keys)
        return status

    async def _list_keys(self, opened: OpenLot, limit: int) -> None:
        self._lookups_left = inf
        with self.keys.track_read():
            page = await self.call(opened.first_page, limit)
            self.keys.replace(page.keys, truncated=page.truncated)
        self._lookups_left = estimate_listing_units(page, MAX_LISTED_KEYS)

    def close(self) -> None:
        self._pool.close()
        self.transactions.close()

    def _run_in_pool(self, call: Callable[[], T]) -> T:
        self._thread.is_pooled = True
        return call()

    def _build_owner_check(self, shard_id: str) -> OwnerCheck | None:
        """Return the transaction condition that this process owns the shard, or None if not needed.

        A caller in this client's thread pool gets a ``SharedOwnerCheck``, which combines concurrent
        writes through ``GroupCommit``. Other callers get the plain condition, because they must not
        wait for the event loop.
        """
        check = self.owner_check(shard_id)
        if check is None or not getattr(self._thread, "is_pooled", False):
            return check
        shard = getattr(self._thread, "shard", None)
        write = partial(self.transactions.write, shard_id, check, shard=shard)
        return SharedOwnerCheck(check, lambda *args: wait_in_thread(write(*args), self._loop))


def _may_be_transient(error: ParkingError) -> bool:
    """Return whether an AWS error may be temporary, so that the request should be retried.

    Only a definite rejection ends the run. Unknown error codes and expired sign-ins are retried.
    """
    if (cause := error.__cause__) is None:
        return False
    from botocore.exceptions import BotoCoreError, ClientError

    return isinstance(cause, BotoCoreError | ClientError) and not is_permanent_error(cause)


def wait_in_thread(call: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop) -> T:
    try:
        future = asyncio.run_coroutine_threadsafe(call, loop)
    except RuntimeError:  # The loop is closed.
        call.close()
        raise StoreUnavailable("the worker has stopped") from None
    return future.result()
