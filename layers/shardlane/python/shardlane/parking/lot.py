"""The parking lot that a failure policy parks in, and what a processor asks of it."""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from typing import ClassVar, NamedTuple, TypeVar
from weakref import WeakSet

from shardlane.clock import Clock
from shardlane.errors import SettingsError, StoreUnavailable
from shardlane.parking.stores import (
    MOST_BEHIND_BYTES,
    First,
    MemoryParkingStore,
    OwnerCheck,
    Parked,
    ParkedKey,
    ParkingStore,
    parked_of,
    place_of,
)
from shardlane.policy import Backoff
from shardlane.record import Record

T = TypeVar("T")

_CONSUMER = re.compile(r"[A-Za-z0-9._-]{1,100}")
_OPENED: WeakSet[ParkingLot] = WeakSet()


class ParkingLot:
    """Which table, and whose part of it. Nothing is read before ``open``."""

    stand_ins: ClassVar[dict[ParkingLot, ParkingStore] | None] = None
    """What is behind the lots that name a table, while ``without_tables``."""

    def __init__(
        self,
        *,
        consumer: str,
        table: str | None = None,
        max_parked_keys: int = 100,
        store: ParkingStore | None = None,
    ) -> None:
        """``consumer`` is one id for each mapping or subscription: two functions that share it
        would park each other's keys. ``max_parked_keys``: with that many keys parked nothing new
        is, because an outage is not poison. ``store`` instead of ``table``: e.g. a
        ``MemoryParkingStore``.

        Raises ``SettingsError`` naming what is not allowed.
        """
        if not _CONSUMER.fullmatch(consumer):
            raise SettingsError(f"consumer={consumer!r}: allowed is 1 to 100 of A-Z a-z 0-9 . _ -")
        if (table is None) == (store is None):
            raise SettingsError("a ParkingLot needs table= or store=, and not both")
        if max_parked_keys < 1:
            raise SettingsError(f"max_parked_keys={max_parked_keys}: allowed is 1 or more")
        self.consumer = consumer
        self.max_parked_keys = max_parked_keys
        self._table = table
        self._store = store

    def open(self) -> ParkingStore:
        """The store behind the lot, made at the first call."""
        _OPENED.add(self)
        if self.stand_ins is not None and self._table is not None:
            return self.stand_ins.setdefault(self, MemoryParkingStore())
        if self._store is None and self._table is not None:
            # Not at the top: boto3 is imported only by a function that has a lot.
            from shardlane.parking.dynamodb_store import DynamoDBParkingStore

            self._store = DynamoDBParkingStore(self._table)
        assert self._store is not None  # one of the two is given: checked above
        return self._store


# --- patience ---------------------------------------------------------------------------------

PATIENCE = Backoff(first_ms=20, most_ms=1_000)
"""Between repetitions: a conflict with another transaction is over within milliseconds."""


class Patience(NamedTuple):
    """Calls a store again until it answers or the time is up."""

    clock: Clock
    draw: Callable[[], float]
    """Random in [0, 1), for the waits."""
    until_s: float | None
    """On the monotonic clock. None: one try, for a caller that comes again by itself."""

    def __call__(self, call: Callable[[], T], *, blocking: bool) -> T:
        """Raises ``StoreUnavailable`` in time, even if a ``blocking`` call does not come back."""
        if self.until_s is None:
            return call()
        failures = 0
        while True:
            left_s = self.until_s - self.clock.monotonic_s()
            try:
                return _within(call, left_s) if blocking else call()
            except StoreUnavailable:
                failures += 1
                wait_s = PATIENCE.wait_ms(failures, self.draw()) / 1000
                if self.clock.monotonic_s() + wait_s >= self.until_s:
                    raise
            self.clock.sleep_s(wait_s)


def _within(call: Callable[[], T], seconds: float) -> T:
    """On a thread of its own, which is left behind if it takes longer: what it writes after that
    is found by the next invocation, as every write is conditional."""
    future: Future[T] = Future()

    def answer() -> None:
        try:
            future.set_result(call())
        except BaseException as error:  # raised again by who waits for it
            future.set_exception(error)

    threading.Thread(target=answer, name="shardlane-parking", daemon=True).start()
    try:
        return future.result(max(0.0, min(seconds, threading.TIMEOUT_MAX)))
    except TimeoutError:
        raise StoreUnavailable("the parking lot did not answer in the time that is left") from None


# --- what a processor asks ----------------------------------------------------------------------

BEHIND = "its key is parked"
"""The reason of a record that was parked without having been tried."""


class Settled(NamedTuple):
    """What came of parking records behind their key."""

    indexes: tuple[int, ...]
    """Which of them are in the lot now."""
    lifted: bool
    """Whether the key is not parked any more: the others are to be handled, in order."""


class LostOwnership(StoreUnavailable):
    """The shard belongs to another owner now; nothing was written and nothing will be."""


@dataclass(eq=False, kw_only=True)
class OpenLot:
    """A parking lot for the time of an invocation, or of one question.

    Every method raises ``StoreUnavailable`` when the time is up, and ``ParkingError`` for a lot
    that is not set up. It keeps no state but the lot's, so several threads may use it.
    """

    lot: ParkingLot = field(kw_only=False)
    clock: Clock
    until_s: float | None
    """As ``draw``: see ``Patience``."""
    draw: Callable[[], float]
    owner: OwnerCheck | None = None
    oldest_ms: int | None = field(default=None, init=False)
    """Since when the oldest key is parked, as ``parked_keys`` found it."""

    def __post_init__(self) -> None:
        self._store = self.lot.open()
        self._patience = Patience(self.clock, self.draw, self.until_s)

    def until(self, until_s: float) -> OpenLot:
        """The same with another end of its patience."""
        return replace(self, until_s=until_s)

    @property
    def blocking(self) -> bool:
        return self._store.blocking

    def parked_keys(self) -> set[str]:
        """Must be known before anything starts: an earlier record of any key may be parked."""
        keys = self._ask(lambda: self._store.keys(self.lot.consumer))
        self.oldest_ms = min((key.since_ms for key in keys), default=None)
        return {key.key for key in keys}

    def park_first(self, record: Record, reason: str, attempts: int) -> First:
        """Parks a record that failed, and its key with it. The caller treats the key as parked
        whatever the answer: the record is in the lot, or the key was parked before."""
        parked = self._fitted(record, reason, attempts)
        key = ParkedKey(
            consumer=self.lot.consumer,
            key=parked.key,
            version=1,
            since_ms=parked.parked_ms,
            reason=reason,
        )
        answer = self._ask(lambda: self._store.park_first(key, parked, self.owner))
        if answer is First.NOT_OWNER:
            raise LostOwnership("the lease of this shard is no longer ours")
        return answer

    def park_behind(
        self, records: Sequence[Record], reason: str = BEHIND, attempts: int = 0
    ) -> Settled:
        """Parks records of one parked key, in order; takes as many from the first on as fit into
        one transaction, and says which they are. ``reason`` and ``attempts`` are the first one's.
        """
        fitted = self._taken(records, reason, attempts)
        left = dict(enumerate(fitted))
        while left:
            answer = self._ask(
                lambda: self._store.park_behind(
                    self.lot.consumer, fitted[0].key_hash, list(left.values()), self.owner
                )
            )
            if answer.not_owner:
                raise LostOwnership("the lease of this shard is no longer ours")
            if answer.lifted:
                return Settled(tuple(each for each in range(len(fitted)) if each not in left), True)
            if not answer.already_parked:
                break
            indexes = list(left)
            for each in answer.already_parked:
                del left[indexes[each]]  # a replay of a transaction that went through before
        return Settled(tuple(range(len(fitted))), False)

    def _taken(self, records: Sequence[Record], reason: str, attempts: int) -> list[Parked]:
        taken: list[Parked] = []
        places: set[str] = set()
        room_bytes = MOST_BEHIND_BYTES
        for record in records:
            place = place_of(record.sequence_number, record.sub_sequence_number)
            if place in places:
                break  # delivered twice: a transaction may write an item only once
            places.add(place)
            parked = self._fitted(record, reason, attempts)
            reason, attempts = BEHIND, 0
            room_bytes -= len(parked.data or b"")
            if taken and room_bytes < 0:
                break
            taken.append(parked)
        return taken

    def _fitted(self, record: Record, reason: str, attempts: int) -> Parked:
        parked = parked_of(
            record,
            consumer=self.lot.consumer,
            reason=reason,
            attempts=attempts,
            now_ms=self.clock.wall_ms(),
            rev=os.urandom(8).hex(),
        )
        return self._ask(lambda: self._store.fitted(parked))

    def _ask(self, call: Callable[[], T]) -> T:
        return self._patience(call, blocking=self._store.blocking)
