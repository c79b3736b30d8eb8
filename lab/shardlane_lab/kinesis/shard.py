"""The model of a shard: its hash keys, sequence numbers, records and shared rate limits."""

from __future__ import annotations

import re
from base64 import b64encode
from binascii import a2b_base64
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from hashlib import md5
from itertools import pairwise
from operator import attrgetter
from random import Random
from typing import Any

import orjson

from shardlane_lab.kinesis.limiters import limiter
from shardlane_lab.kinesis.limits import Limits

# --- hash keys --------------------------------------------------------------------------------

SPACE = 1 << 128
"""The number of hash keys, which start at 0."""


def hash_key(partition_key: str) -> int:
    """Returns the key's MD5 digest as a 128-bit integer (PutRecord, API Reference)."""
    digest = md5(partition_key.encode(), usedforsecurity=False).digest()
    return int.from_bytes(digest, "big")


@dataclass(frozen=True, slots=True)
class HashKeyRange:
    """The hash keys from ``start`` to ``end``, inclusive."""

    start: int
    end: int

    def as_dict(self) -> dict[str, str]:
        return {"StartingHashKey": str(self.start), "EndingHashKey": str(self.end)}


def even_ranges(count: int) -> list[HashKeyRange]:
    """Divides the hash keys into ``count`` ranges whose sizes differ by at most one."""
    bounds = [SPACE * part // count for part in range(count + 1)]
    return [HashKeyRange(low, high - 1) for low, high in pairwise(bounds)]


# --- sequence numbers -------------------------------------------------------------------------

_NUMBER = re.compile(r"49(\d{16})(\d{32})(\d{6})")
_LARGEST = 10**32 - 1


class SequenceNumbers:
    """Generates a shard's sequence numbers, which have 56 digits and increase with gaps.

    A number consists of ``49``, the shard's creation time in milliseconds (16 digits), a counter
    (32 digits) and the shard's number (6 digits). A child is created after its parents, so its
    numbers are larger than theirs, as on AWS.
    """

    def __init__(self, born_ms: int, shard: int, random: Random) -> None:
        self._prefix = f"49{born_ms:016d}"
        self._suffix = f"{shard:06d}"
        self._draw = random.getrandbits
        self.counter = 0
        """The counter of the most recently issued number."""

    def at(self, counter: int) -> str:
        return self._prefix + str(counter).zfill(32) + self._suffix

    def following(self) -> str:
        """Issues the next record's number. It skips at least one number, which can then represent
        the position between two records."""
        self.counter += 2 + self._draw(6)
        return self.at(self.counter)

    @property
    def largest(self) -> str:
        return self.at(_LARGEST)

    def counter_of(self, number: str) -> int | None:
        """Returns the counter in ``number``, or None if the number belongs to another shard."""
        match = _NUMBER.fullmatch(number)
        if match is None or not number.startswith(self._prefix) or match[3] != self._suffix:
            return None
        return int(match[2])


# --- records ----------------------------------------------------------------------------------


def payload_bytes(partition_key: str | None, data: bytes | str) -> int:
    """Returns the size that limits and metrics count: the data plus the partition key. Data of type
    ``str`` is base64."""
    size_bytes = len(data)
    if isinstance(data, str):
        size_bytes = size_bytes // 4 * 3 - data.count("=", -2)
    if partition_key is None:
        return size_bytes
    return size_bytes + len(partition_key if partition_key.isascii() else partition_key.encode())


class StoredRecord:
    """A record in a shard. It uses slots because a stream can hold millions of records."""

    __slots__ = (
        "_data",
        "_json",
        "arrival_ms",
        "end_bytes",
        "partition_key",
        "sequence_number",
        "size_bytes",
        "visible_ms",
        "written_ms",
    )

    def __init__(
        self,
        sequence_number: str,
        partition_key: str | None,
        data: bytes | str,
        size_bytes: int,
        arrival_ms: int,
        written_ms: float,
        visible_ms: float,
        end_bytes: int,
    ) -> None:
        self.sequence_number = sequence_number
        self.partition_key = partition_key
        """The partition key, or None if the stream has the distribution strategy AUTO and the
        producer gave no key."""
        self._data = data
        """The data as it was received: bytes or base64 text."""
        self.size_bytes = size_bytes
        self.arrival_ms = arrival_ms
        """The ``ApproximateArrivalTimestamp`` in whole milliseconds. With clock skew, it can differ
        from ``written_ms`` and can decrease."""
        self.written_ms = written_ms
        self.visible_ms = visible_ms
        """When GetRecords can first return the record."""
        self.end_bytes = end_bytes
        """The shard's cumulative payload size, including this record. It lets a read apply its size
        limit with a binary search."""
        self._json: bytes | None = None

    @property
    def data(self) -> bytes:
        return self._data if isinstance(self._data, bytes) else a2b_base64(self._data)

    @property
    def data_bytes(self) -> int:
        """The size without the partition key. It is computed without decoding the data."""
        return self.size_bytes - len((self.partition_key or "").encode())

    def as_dict(self) -> dict[str, Any]:
        """Returns the record in boto3's format, but with the timestamp in seconds."""
        record: dict[str, Any] = {
            "SequenceNumber": self.sequence_number,
            "ApproximateArrivalTimestamp": self.arrival_ms / 1000.0,
            "Data": self.data,
        }
        if self.partition_key is not None:
            record["PartitionKey"] = self.partition_key
        return record

    def as_json(self) -> bytes:
        """Returns the record as JSON, which is cached for the shard's other readers."""
        if self._json is None:
            key, data = self.partition_key, self._data
            self._json = (
                b'{"SequenceNumber":"%b","ApproximateArrivalTimestamp":%.3f,"Data":"%b"%b}'
                % (
                    self.sequence_number.encode("ascii"),
                    self.arrival_ms / 1000.0,
                    data.encode("ascii") if isinstance(data, str) else b64encode(data),
                    b"" if key is None else b',"PartitionKey":' + orjson.dumps(key),
                )
            )
        return self._json


# --- the shard --------------------------------------------------------------------------------

_WRITTEN = attrgetter("written_ms")
_VISIBLE = attrgetter("visible_ms")
_ARRIVAL = attrgetter("arrival_ms")
_END_BYTES = attrgetter("end_bytes")
_SEQUENCE = attrgetter("sequence_number")

_COMPACT_FROM = 4096
"""Trimmed records are deleted in bulk, once they exceed this number and half of the list."""


class Shard:
    """A shard. A position in it is an index: the number of records that were written before."""

    def __init__(
        self,
        number: int,
        keys: HashKeyRange,
        born_ms: int,
        limits: Limits,
        random: Random,
        parents: tuple[Shard, ...] = (),
    ) -> None:
        self.number = number
        self.shard_id = f"shardId-{number:012d}"
        self.keys = keys
        self.born_ms = born_ms
        self.closed_ms: float | None = None
        self.parents = parents
        self.children: list[Shard] = []
        self.numbers = SequenceNumbers(born_ms, number, random)
        self.watchers: set[Callable[[], None]] = set()
        """Callbacks that run when a record is written or the shard closes."""
        self.read_calls = limits.get_records_limiter()
        self.read_bytes = limiter(limits.read_bytes_per_s)
        self.write_bytes = limiter(limits.write_bytes_per_s)
        self.write_records = limiter(limits.write_records_per_s)
        self.iterator_calls = limiter(limits.get_shard_iterator_per_s)
        self._read_blocked_until_ms = float("-inf")
        self._records: list[StoredRecord] = []
        self._base = 0
        """The position of ``_records[0]`` among all records ever written to the shard."""
        self.first_index = 0
        """The index of the oldest record that has not expired."""
        self._written_bytes = 0
        self._trimmed_bytes = 0
        self._arrivals_in_order = True

    @property
    def open(self) -> bool:
        return self.closed_ms is None

    @property
    def end_index(self) -> int:
        return self._base + len(self._records)

    @property
    def held_bytes(self) -> int:
        return self._written_bytes - self._trimmed_bytes

    def close(self, now_ms: float, children: list[Shard]) -> None:
        self.closed_ms = now_ms
        self.children = children

    def notify(self) -> None:
        for watcher in tuple(self.watchers):
            watcher()

    # --- rates ------------------------------------------------------------------------------

    def takes_write(self, now_ms: float, size_bytes: int) -> bool:
        """Returns whether the write limits allow a record, and if so, charges it to them."""
        if not self.write_records.allows(now_ms, 1):
            return False
        if not self.write_bytes.allows(now_ms, size_bytes):
            return False
        self.write_records.charge(now_ms, 1)
        self.write_bytes.charge(now_ms, size_bytes)
        return True

    def allows_read(self, now_ms: float) -> bool:
        return (
            self.read_calls.allows(now_ms, 1)
            and self.read_bytes.allows(now_ms, 1)
            and now_ms >= self._read_blocked_until_ms
        )

    def charge_read(self, now_ms: float, size_bytes: int, rate: float | None) -> None:
        """Charges a read. After a response above one second's quota, reads are throttled until the
        quota covers it: five seconds for 10 MiB (GetRecords, API Reference)."""
        self.read_bytes.charge(now_ms, size_bytes)
        if rate is not None and size_bytes > rate:
            until_ms = now_ms + size_bytes / rate * 1000
            self._read_blocked_until_ms = max(until_ms, self._read_blocked_until_ms)

    # --- the log ----------------------------------------------------------------------------

    def append(
        self,
        partition_key: str | None,
        data: bytes | str,
        size_bytes: int,
        now_ms: float,
        skew_ms: float,
        visibility_ms: float,
    ) -> StoredRecord:
        """Appends a record. ``written_ms`` never decreases, even if the caller's clock does."""
        last_record = self._records[-1] if self._records else None
        if last_record is not None and last_record.written_ms > now_ms:
            now_ms = last_record.written_ms
        visible_ms = now_ms + visibility_ms
        arrival_ms = int(now_ms + skew_ms)
        if last_record is not None:
            if last_record.visible_ms > visible_ms:
                visible_ms = last_record.visible_ms
            if last_record.arrival_ms > arrival_ms:
                self._arrivals_in_order = False
        self._written_bytes += size_bytes
        record = StoredRecord(
            self.numbers.following(),
            partition_key,
            data,
            size_bytes,
            arrival_ms,
            now_ms,
            visible_ms,
            self._written_bytes,
        )
        self._records.append(record)
        return record

    def trim(self, horizon_ms: float) -> None:
        """Removes the records that were written before ``horizon_ms``."""
        first_index = self.first_index
        if first_index == self.end_index or self.record(first_index).written_ms >= horizon_ms:
            return
        stop = bisect_left(self._records, horizon_ms, lo=first_index - self._base, key=_WRITTEN)
        self._trimmed_bytes = self._records[stop - 1].end_bytes
        self.first_index = self._base + stop
        if stop == len(self._records) or (stop > _COMPACT_FROM and stop * 2 > len(self._records)):
            del self._records[:stop]
            self._base = self.first_index

    def record(self, index: int) -> StoredRecord:
        return self._records[index - self._base]

    def visible(
        self, index: int, now_ms: float, count: int, byte_cap: int
    ) -> Sequence[StoredRecord]:
        """Returns the records that a poll at ``now_ms`` reads, starting at ``index``. ``count`` and
        ``byte_cap`` limit the result, but the first record is returned whatever its size."""
        start = max(index, self.first_index) - self._base
        stop = min(start + count, len(self._records))
        if stop > start and self._records[stop - 1].visible_ms > now_ms:
            stop = bisect_right(self._records, now_ms, lo=start, hi=stop, key=_VISIBLE)
        if stop <= start:
            return ()
        start_bytes = self._records[start].end_bytes - self._records[start].size_bytes
        if self._records[stop - 1].end_bytes - start_bytes > byte_cap:
            limit_index = bisect_right(
                self._records, start_bytes + byte_cap, lo=start, hi=stop, key=_END_BYTES
            )
            stop = max(limit_index, start + 1)
        return self._records[start:stop]

    def index_at_time(self, at_ms: float) -> int:
        """Returns the index of the first record that arrived at ``at_ms`` or later."""
        start = self.first_index - self._base
        if self._arrivals_in_order:
            return self._base + bisect_left(self._records, at_ms, lo=start, key=_ARRIVAL)
        for offset in range(start, len(self._records)):
            if self._records[offset].arrival_ms >= at_ms:
                return self._base + offset
        return self.end_index

    def index_of(self, sequence_number: str, after: bool) -> int | None:
        """Returns the index at or after a sequence number, or that of the oldest record if the
        number has expired. Returns None if this shard has not issued the number."""
        counter = self.numbers.counter_of(sequence_number)
        if counter is None:
            return None
        if counter > self.numbers.counter + 1 and (self.open or counter != _LARGEST):
            return None  # counter + 1 is valid, because it is the position of an idle subscription.
        search = bisect_right if after else bisect_left
        start = self.first_index - self._base
        return self._base + search(self._records, sequence_number, lo=start, key=_SEQUENCE)

    def position_number(self, index: int) -> str:
        """Returns a sequence number between the records at ``index - 1`` and ``index``."""
        if index > self._base:
            return self.numbers.at(self._get_counter_at(index - 1) + 1)
        if index == self.end_index:
            return self.numbers.at(self.numbers.counter + 1)
        return self.numbers.at(self._get_counter_at(index) - 1)

    def _get_counter_at(self, index: int) -> int:
        counter = self.numbers.counter_of(self.record(index).sequence_number)
        assert counter is not None  # The record belongs to this shard.
        return counter

    # --- API responses ----------------------------------------------------------------------

    def as_dict(self) -> dict[str, Any]:
        numbers = {"StartingSequenceNumber": self.numbers.at(0)}
        if not self.open:
            numbers["EndingSequenceNumber"] = self.numbers.largest
        description: dict[str, Any] = {"ShardId": self.shard_id}
        names = ("ParentShardId", "AdjacentParentShardId")
        description |= {
            name: parent.shard_id for name, parent in zip(names, self.parents, strict=False)
        }
        return description | {"HashKeyRange": self.keys.as_dict(), "SequenceNumberRange": numbers}

    def child_shards(self) -> list[dict[str, Any]]:
        """Returns the ``ChildShards`` field for the last response from a closed shard."""
        return [
            {
                "ShardId": child.shard_id,
                "ParentShards": [parent.shard_id for parent in child.parents],
                "HashKeyRange": child.keys.as_dict(),
            }
            for child in self.children
        ]
