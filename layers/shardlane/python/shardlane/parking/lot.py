"""Defines ``ParkingLot``, which configures a lot, and ``OpenLot``, which looks up keys and parks
records."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, ClassVar, NamedTuple, TypeVar, cast
from weakref import WeakSet

from shardlane.clock import Clock
from shardlane.errors import ParkingError, SettingsError, StoreUnavailable
from shardlane.parking.keys import CLOCK_SKEW_MS, ParkedKey, key_hash
from shardlane.parking.lookup import Lookup as Lookup
from shardlane.parking.lookup import choose_next_page_size
from shardlane.parking.notes import (
    BEFORE_MARKERS,
    MAX_NAME_LENGTH,
    MAX_TEXT_BYTES,
    Marker,
    NoteStore,
)
from shardlane.parking.records import (
    MAX_ITEM_PAYLOAD_BYTES,
    Parked,
    count_inline_bytes,
    format_position,
    generate_token,
    to_parked,
)
from shardlane.parking.retries import StoreRetries
from shardlane.parking.stores import (
    MAX_LOOKUP_KEYS,
    MAX_TRANSACTION_BYTES,
    MOST_BEHIND,
    Behind,
    First,
    MemoryParkingStore,
    OwnerCheck,
    ParkingStore,
)
from shardlane.parking.stream_check import StreamCheck
from shardlane.policy import ParkingLotLike
from shardlane.record import Record
from shardlane.support.deprecation import (
    create_deprecated_property,
    resolve_renamed_argument,
    warn_deprecated,
)
from shardlane.support.validation import check_integer, invalid

T = TypeVar("T")

PARKED_BEHIND_REASON = "its key is parked"
"""The reason that is stored with a record that was parked without an attempt, because its key was
already parked."""
FIRST_PAGE_KEYS = 50
"""The number of parked keys in the first page of a lookup. The page costs less than 10 read units,
even if every key's failure reason has the maximum length."""
NOTE_PAGE_SIZE = 200
MIN_SPLIT_BYTES = 25_000
"""The payload size above which a failed transaction is retried with half of its records. A smaller
transaction is not throttled because of its size, so halving it would not help."""

_CONSUMER_PATTERN = re.compile(r"[A-Za-z0-9._-]{1,100}")
_OPENED_LOTS: WeakSet[ParkingLot] = WeakSet()


class ParkingLot:
    """The place where one consumer parks records. Creating it makes no AWS call.

    Args:
        consumer: A name that is unique to one event source mapping or subscription. Applications
            that share a table and a name park each other's keys, and redrive and delete each
            other's records.
        table: The name or ARN of a DynamoDB table with the string keys ``pk`` and ``sk``.
        max_parked_keys: While this many keys are parked, a failing record of another key blocks
            its shard instead of being parked, and uses the mapping's retries as under ``stop``.
            Lambda discards the record when they run out.
            Each concurrent invocation, or handler call of a worker, can exceed the limit by one
            key. By default there is no limit.
        store: A store to use instead of ``table``, such as a ``MemoryParkingStore``.

    Raises:
        SettingsError: An argument is invalid.

    Example:
        ``FailurePolicy.park(ParkingLot(table=table_name, consumer="billing"))``
    """

    stand_ins: ClassVar[dict[ParkingLot, ParkingStore] | None] = None
    """The stores that replace tables within ``shardlane.testing.without_tables``."""

    max_quarantined = create_deprecated_property("ParkingLot.max_quarantined", "max_parked_keys")

    def __init__(
        self,
        *,
        consumer: str,
        table: str | None = None,
        max_parked_keys: int | None = None,
        store: ParkingStore | None = None,
        bucket: str | None = None,
        max_quarantined: int | None = None,
    ) -> None:
        if bucket is not None:
            note = "large payloads are stored in the table, and those in S3 are still read"
            warn_deprecated("ParkingLot(bucket=)", note=note)
        max_parked_keys = resolve_renamed_argument(
            "ParkingLot(max_quarantined=)", max_quarantined, "max_parked_keys=", max_parked_keys
        )
        if not (isinstance(consumer, str) and _CONSUMER_PATTERN.fullmatch(consumer)):
            raise invalid("consumer", "1 to 100 of the characters A-Z a-z 0-9 . _ -", consumer)
        if (table is None) == (store is None):
            raise SettingsError("ParkingLot needs either table= or store=, and not both")
        if table is not None and not (isinstance(table, str) and table):
            raise invalid("table", "the name or ARN of a DynamoDB table", table)
        if max_parked_keys is not None:
            check_integer("max_parked_keys", max_parked_keys, 1)
        self.consumer = consumer
        self.max_parked_keys = max_parked_keys
        self._table = table
        self._store = store

    @property
    def location(self) -> tuple[str, object]:
        """The lot's identity: its consumer name and its table or store."""
        return self.consumer, self._table or self._store

    def open(self) -> ParkingStore:
        """Return the lot's store. The first call creates the DynamoDB client."""
        _OPENED_LOTS.add(self)
        if self.stand_ins is not None and self._table is not None:
            return self.stand_ins.setdefault(self, MemoryParkingStore())
        if self._store is None and self._table is not None:
            # This import is deferred, so that only a function with a table loads boto3.
            from shardlane.parking.dynamodb_store import DynamoDBParkingStore

            self._store = DynamoDBParkingStore(self._table)
        assert self._store is not None  # The constructor requires a table or a store.
        return self._store


class Settled(NamedTuple):
    """The result of parking further records of an already parked key."""

    indexes: tuple[int, ...]
    """The indexes of the records that are now in the lot."""
    lifted: bool
    """Whether the key is no longer parked. If so, the caller must handle the records that are not
    in ``indexes``, in order."""
    has_replays: bool = False
    """Whether any of the records was already in the lot."""


class LostOwnership(StoreUnavailable):
    """Another worker owns the shard now. Nothing was written."""


_LOST_LEASE_MESSAGE = "this worker no longer holds the shard's lease"


@dataclass(eq=False, kw_only=True)
class OpenLot:
    """A parking lot with a deadline for its calls. Several threads may share it.

    Every method raises ``StoreUnavailable`` at the deadline, and ``ParkingError`` if the lot is
    misconfigured.
    """

    lot: ParkingLotLike = field(kw_only=False)
    clock: Clock
    until_s: float | None
    """The deadline on the monotonic clock. None means that each call is attempted once."""
    draw: Callable[[], float]
    owner_check: Callable[[str], OwnerCheck | None] = lambda shard_id: None
    """A function that takes a shard ID and returns a transaction condition. The condition holds
    only if the caller has that shard's lease."""
    held: list[ParkedKey] = field(default_factory=list)
    """The parked keys on which the current Lambda batch has placed a hold."""
    streams: StreamCheck = field(default_factory=StreamCheck)

    def __post_init__(self) -> None:
        self.store: ParkingStore = self.lot.open()
        self.consumer = self.lot.consumer
        self._retries = StoreRetries(self.clock, self.draw, self.until_s)

    def until(self, until_s: float) -> OpenLot:
        """Return a copy of this lot with another deadline."""
        return replace(self, until_s=until_s)

    @property
    def blocking(self) -> bool:
        return self.store.blocking

    def call(self, method: Callable[..., T], *args: Any) -> T:
        """Call a method of the store, with retries."""
        return self._retries(lambda: method(*args), blocking=self.store.blocking)

    def look_up(self, keys: Iterable[str]) -> Lookup:
        """Return which of the order keys are parked, and which notes exist.

        The result may include other parked keys. ``keys`` is iterated only if the lot does not fit
        into one page.
        """
        lookup = Lookup({}, truncated=True)
        cursor = self._read_page(
            lookup, FIRST_PAGE_KEYS + 1, BEFORE_MARKERS if self.has_notes else ""
        )
        # Keep reading until the first page of parked keys is full. One request may not be enough,
        # because notes appear in the same listing and count toward its limit.
        while lookup.truncated and len(lookup.keys) <= FIRST_PAGE_KEYS:
            limit = FIRST_PAGE_KEYS + 1 - len(lookup.keys) if lookup.keys else NOTE_PAGE_SIZE
            cursor = self._read_page(lookup, limit, cursor)
        hashes = sorted(map(key_hash, set(keys))) if lookup.truncated else []
        while lookup.truncated and (hashes := [hash_ for hash_ in hashes if hash_ > cursor]):
            limit = choose_next_page_size(lookup.keys.values(), cursor, len(hashes))
            if not limit:
                lookup.keys.update((key.key, key) for key in self.find_hashes(hashes).values())
                break
            cursor = self._read_page(lookup, limit, cursor)
        self.streams.remember(lookup.keys.values())
        return lookup

    def _read_page(self, lookup: Lookup, limit: int, after: str) -> str:
        """Add one page of parked keys and note names to ``lookup``, and return the page's last sort
        key."""
        page = self.call(self._notes.keys, self.consumer, limit, after)
        lookup.truncated = len(page) >= limit
        for item in page:
            if isinstance(item, Marker):
                lookup.notes[item.name] = item.written_ms
            else:
                lookup.keys[item.key] = item
        if not page:
            return after
        return page[-1].sort_key if isinstance(page[-1], Marker) else page[-1].key_hash

    @property
    def has_notes(self) -> bool:
        """Whether the store supports notes. If it does not, writing or deleting a note has no
        effect."""
        return hasattr(self.store, "write_note")

    @property
    def _notes(self) -> NoteStore:
        return cast("NoteStore", self.store)

    def write_note(self, name: str, text: str) -> None:
        """Write or replace a note, in one request."""
        data = text.encode("utf-8", "surrogatepass")
        if not 0 < len(name) <= MAX_NAME_LENGTH:
            raise invalid("a note's name", f"1 to {MAX_NAME_LENGTH} characters", name)
        if len(data) > MAX_TEXT_BYTES:
            raise invalid("a note's size", f"at most {MAX_TEXT_BYTES} bytes", len(data))
        if self.has_notes:
            marker = Marker(name, round(self.clock.wall_ms()))
            self.call(self._notes.write_note, self.consumer, marker, data)

    def read_note(self, name: str) -> str:
        """Return a note's text, or an empty string if there is no such note."""
        data = self.call(self._notes.read_note, self.consumer, name) if self.has_notes else b""
        return data.decode("utf-8", "surrogatepass")

    def delete_note(self, name: str) -> None:
        if self.has_notes:
            self.call(self._notes.delete_note, self.consumer, name)

    def first_page(self, limit: int = FIRST_PAGE_KEYS) -> Lookup:
        """Return the first page of parked keys, marked as truncated if the lot has more than
        ``limit`` keys."""
        keys = self.call(self.store.keys, self.consumer, limit + 1)
        self.streams.remember(keys)
        return Lookup({key.key: key for key in keys}, len(keys) > limit)

    def find(self, keys: Iterable[str]) -> dict[str, ParkedKey]:
        """Look up the order keys, and return the parked keys by order key."""
        return {key.key: key for key in self.find_hashes(map(key_hash, keys)).values()}

    def find_hashes(self, hashes: Iterable[str]) -> dict[str, ParkedKey]:
        """Look up the key hashes, and return the parked keys by hash."""
        parked_keys: dict[str, ParkedKey] = {}
        distinct = list(dict.fromkeys(hashes))
        for start in range(0, len(distinct), MAX_LOOKUP_KEYS):
            unread = distinct[start : start + MAX_LOOKUP_KEYS]
            while unread:
                read = self.call(self.store.find_keys, self.consumer, unread)
                parked_keys.update((hash_, key) for hash_, key in read.items() if key is not None)
                unread = [hash_ for hash_ in unread if hash_ not in read]
        self.streams.remember(parked_keys.values())
        return parked_keys

    def count_keys(self, limit: int) -> int:
        return self.call(self.store.count_keys, self.consumer, limit)

    def count_attempt(self, record: Record) -> int:
        """Count an attempt of the record before it starts. Return the number of its attempts that
        have started and never ended."""
        return self.call(
            self.store.count_attempt, *self._build_attempt_id(record), generate_token()
        )

    def clear_attempts(self, record: Record) -> None:
        self.call(self.store.clear_attempts, *self._build_attempt_id(record))

    def count_blocked_delivery(self, shard: str, sequence_number: str) -> int:
        """Count a delivery in which a parking limit prevented a record from being parked. Return
        how many such deliveries of this shard have started at ``sequence_number``.

        The counter is never deleted, because only Lambda knows when the shard has advanced.
        """
        counter = self.consumer, key_hash(shard), f"blocked#{sequence_number}"
        return self.call(self.store.count_attempt, *counter, generate_token())

    def park_first(
        self,
        record: Record,
        reason: str,
        attempts: int,
        traceback: str = "",
        hold_ms: float = 0,
        holder: str = "",
    ) -> First:
        """Park a failed record and mark its key as parked.

        Whatever the result, the caller must treat the key as parked. After ``KEY_IS_PARKED``, the
        caller must also pass the record to ``park_behind``.

        If ``hold_ms`` is set, the key is also held, so no redrive can take it until that time has
        passed or the hold is released. ``holder`` is the hold's ID, by default a random token.
        """
        parked = self.call(self.store.fitted, self._to_parked(record, reason, attempts, traceback))
        key = ParkedKey(
            consumer=self.consumer,
            key=parked.key,
            version=1,
            since_ms=parked.parked_ms,
            reason=reason,
            derived=parked.key.startswith(f"{record.partition_key or ''}#"),
            stream=parked.stream,
        )
        if hold_ms:
            until_ms = round(key.since_ms + hold_ms + CLOCK_SKEW_MS)
            key = replace(key, holder=holder or generate_token(), hold_until_ms=until_ms)
            self.held.append(key)
        write = partial(self.store.park_first, key, parked, self.owner_check(parked.shard_id))
        result = self._write_with_cleanup(write, parked, First.PARKED)
        if result is First.PARKED:
            self.streams.remember([key])
        if result is First.NOT_OWNER:
            raise LostOwnership(_LOST_LEASE_MESSAGE)
        if result is First.ALREADY_PARKED and self._assign_free_position(parked) is not None:
            return First.KEY_IS_PARKED
        return result

    def park_behind(
        self,
        records: Sequence[Record],
        reason: str = PARKED_BEHIND_REASON,
        attempts: int = 0,
        traceback: str = "",
    ) -> Settled:
        """Park as many of ``records`` as fit into one transaction, starting with the first. Their
        key must already be parked. The other arguments describe the first record's failure."""
        first = self._to_parked(records[0], reason, attempts, traceback)
        if len(first.data or b"") > MAX_ITEM_PAYLOAD_BYTES:
            return self._park_large_record(first)
        pending = dict(enumerate(self._fill_transaction(first, records[1:])))
        replays: list[int] = []
        if len(records) >= MOST_BEHIND and records[-1].sequence_number == first.sequence_number:
            # Use one query to skip the records that are already parked. Lambda always redelivers an
            # aggregate from its start. If parking the aggregate takes several invocations, a later
            # invocation makes progress only if skipping records is faster than writing them.
            replays = self._remove_already_parked(pending, list(pending))
        while pending:
            result = self._write_pending_records(pending)
            if result.lifted:
                return Settled(tuple(sorted(replays)), lifted=True, has_replays=bool(replays))
            if not result.already_parked:
                break
            indexes = list(pending)
            occupied = [indexes[offset] for offset in result.already_parked]
            if len(occupied) > 1:
                replays += self._remove_already_parked(pending, occupied)
            for index in filter(pending.__contains__, occupied):
                if (moved := self._assign_free_position(pending[index])) is not None:
                    pending[index] = moved
                else:
                    replays.append(index)
                    del pending[index]
        return Settled(tuple(sorted([*replays, *pending])), lifted=False, has_replays=bool(replays))

    def _park_large_record(self, parked: Parked) -> Settled:
        # Check first whether the record is already parked, to avoid uploading its payload again.
        while (placed := self._assign_free_position(parked)) is not None:
            fitted = self.call(self.store.fitted, replace(placed, rev=generate_token()))
            result = self._write_pending_records({0: fitted})
            if result.lifted:
                return Settled((), lifted=True)
            if not result.already_parked:
                break
        return Settled((0,), lifted=False, has_replays=placed is None)

    def _write_pending_records(self, pending: dict[int, Parked]) -> Behind:
        """Write the pending records in one transaction. If a large transaction is throttled, remove
        the second half of the records from ``pending`` before the retry."""

        def write() -> Behind:
            records = list(pending.values())
            owner = self.owner_check(records[0].shard_id)
            try:
                return self.store.park_behind(self.consumer, records[0].key_hash, records, owner)
            except StoreUnavailable:
                if count_inline_bytes(records) > MIN_SPLIT_BYTES:
                    for _ in range(len(records) // 2):
                        pending.popitem()
                raise

        first = next(iter(pending.values()))
        result = self._write_with_cleanup(write, first, Behind())
        if result == Behind():
            self.streams.check_parked_behind(first)
        if result.not_owner:
            raise LostOwnership(_LOST_LEASE_MESSAGE)
        return result

    def _write_with_cleanup(self, write: Callable[[], T], parked: Parked, success: T) -> T:
        """Call ``write`` with retries to park a record, and return its result.

        If the write is rejected, delete the payload that was uploaded for the record. The payload
        is kept if an earlier attempt had no response, because that attempt may still store the
        record.
        """
        attempts = 0

        def attempt() -> T:
            nonlocal attempts
            attempts += 1
            return write()

        result = self.call(attempt)
        is_rejected = result != success and attempts == 1
        if parked.parts and is_rejected and hasattr(self.store, "delete_payload"):
            with suppress(ParkingError):
                # Check that the record is not stored before deleting its payload. The boto3 client
                # may have retried on its own after a first request that succeeded.
                occupant = self.call(self.store.occupant, parked)
                if occupant is None or occupant.rev != parked.rev:
                    self.call(self.store.delete_payload, parked)
        return result

    def _remove_already_parked(
        self, pending: dict[int, Parked], candidates: list[int]
    ) -> list[int]:
        """Remove already parked records from ``pending``, and return their indexes. This method
        sends only one query, so it can miss some of them."""
        first = pending[candidates[0]]
        start = format_position(first.sequence_number, first.sub_sequence_number)
        page = self.call(self.store.parked, self.consumer, first.key_hash, len(candidates), start)
        stored = {occupant.place: occupant for occupant in page}
        replays = [
            index
            for index, record in pending.items()
            if record.place in stored and record.is_replay_of(stored[record.place])
        ]
        for index in replays:
            del pending[index]
        return replays

    def _assign_free_position(self, parked: Parked) -> Parked | None:
        """Return the record with a sort key that is not in use, or None if it is already parked."""
        while (occupant := self.call(self.store.occupant, parked)) is not None:
            if parked.is_replay_of(occupant):
                return None
            self.streams.check_same_position(parked, occupant)
            parked = replace(parked, variant=parked.variant + 1)
        return parked

    def _fill_transaction(self, first: Parked, others: Sequence[Record]) -> list[Parked]:
        taken = {first.place: first}
        total_bytes = len(first.data or b"")
        for record in others:
            parked = self._to_parked(record, PARKED_BEHIND_REASON, 0, "")
            size_bytes = len(parked.data or b"")
            total_bytes += size_bytes
            is_too_large = (
                size_bytes > MAX_ITEM_PAYLOAD_BYTES or total_bytes > MAX_TRANSACTION_BYTES
            )
            # Stop at a record that is too large or repeated. A batch can contain a record twice,
            # but a transaction may write an item only once.
            if is_too_large or parked.place in taken:
                break
            taken[parked.place] = parked
        return list(taken.values())

    def _to_parked(self, record: Record, reason: str, attempts: int, traceback: str) -> Parked:
        return to_parked(
            record,
            consumer=self.consumer,
            reason=reason,
            attempts=attempts,
            traceback=traceback,
            now_ms=self.clock.wall_ms(),
            rev=generate_token(),
        )

    def _build_attempt_id(self, record: Record) -> tuple[str, str, str]:
        position = format_position(record.sequence_number, record.sub_sequence_number)
        return self.consumer, key_hash(record.order_key), position
