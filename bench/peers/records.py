"""Writes the benchmark's records, and checks that a reader received them all in order."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

KEYS = 200
RECORD_BYTES = 256
PER_PUT = 500


@dataclass(frozen=True, slots=True)
class Put:
    number: int
    key: str
    sequence_number: str
    sent_ms: float


@dataclass
class Stream:
    """A stream that is written through boto3, with the list of its records in order."""

    client: Any
    name: str
    keys: int = KEYS
    puts: list[Put] = field(default_factory=list)

    @staticmethod
    def create(client: Any, name: str, shards: int, *, keys: int = KEYS) -> Stream:
        client.create_stream(StreamName=name, ShardCount=shards)
        client.get_waiter("stream_exists").wait(StreamName=name, WaiterConfig={"Delay": 1})
        return Stream(client, name, keys)

    def put(self, count: int, *, per_s: float | None = None, per_put: int = PER_PUT) -> None:
        """Puts ``count`` records in calls of ``per_put``. Raises ``RuntimeError`` if an entry is
        rejected, because retrying it would change the order."""
        started_s, first = time.monotonic(), len(self.puts)
        while (sent_count := len(self.puts) - first) < count:
            if per_s is not None:
                time.sleep(max(0.0, started_s + sent_count / per_s - time.monotonic()))
            self._put_some(min(per_put, count - sent_count))

    def _put_some(self, count: int) -> None:
        numbered_keys = [
            (index, f"key-{index % self.keys}")
            for index in range(len(self.puts), len(self.puts) + count)
        ]
        entries = [
            {"Data": payload(index, key), "PartitionKey": key} for index, key in numbered_keys
        ]
        sent_ms = time.time() * 1000
        response = self.client.put_records(StreamName=self.name, Records=entries)
        if response["FailedRecordCount"]:
            raise RuntimeError(f"{response['FailedRecordCount']} of {count} records were refused")
        for (number, key), entry in zip(numbered_keys, response["Records"], strict=True):
            self.puts.append(Put(number, key, entry["SequenceNumber"], sent_ms))

    def put_one_into_each_shard(self) -> None:
        """Puts one record into each shard, using the shard's first hash key."""
        shards = self.client.list_shards(StreamName=self.name)["Shards"]
        for number, shard in enumerate(shards):
            self.client.put_record(
                StreamName=self.name,
                Data=payload(number, "key-0"),
                PartitionKey="key-0",
                ExplicitHashKey=shard["HashKeyRange"]["StartingHashKey"],
            )

    def split(self, shard_id: str) -> None:
        """Splits a shard in the middle of its hash key range."""
        shards = self.client.list_shards(StreamName=self.name)["Shards"]
        (shard,) = [candidate for candidate in shards if candidate["ShardId"] == shard_id]
        first, last = (
            int(shard["HashKeyRange"][f"{end}HashKey"]) for end in ("Starting", "Ending")
        )
        self.client.split_shard(
            StreamName=self.name,
            ShardToSplit=shard_id,
            NewStartingHashKey=str((first + last) // 2 + 1),
        )


def payload(number: int, key: str) -> bytes:
    """Returns a payload that starts with the record's number, for readers that print payloads."""
    return f"{number} {key} ".encode().ljust(RECORD_BYTES, b".")


@dataclass(frozen=True)
class Verdict:
    """The result of checking the lines that a reader printed."""

    records: int
    different: int
    missing: int
    out_of_order: int
    """The number of records that first appeared after a later record of their key."""
    strangers: int
    """The number of lines that match no record."""

    @property
    def holds(self) -> bool:
        return not (self.missing or self.out_of_order or self.strangers)

    def __str__(self) -> str:
        duplicates = self.records - self.different
        return (
            f"{self.different} records, {duplicates} twice, {self.missing} missing, "
            f"{self.out_of_order} out of their key's order"
            + (f", {self.strangers} unknown" if self.strangers else "")
        )


def judged(puts: Iterable[Put], lines: Iterable[str]) -> Verdict:
    """Checks ``lines``, each of which starts with a record's sequence number or its payload."""
    by_name = dict(_index_puts(puts))
    seen: set[int] = set()
    latest_by_key: defaultdict[str, int] = defaultdict(lambda: -1)
    records = unknown_lines = out_of_order = 0
    for line in lines:
        put = by_name.get(line.split(" ", 1)[0])
        if put is None:
            unknown_lines += 1
            continue
        records += 1
        if put.number in seen:
            continue
        seen.add(put.number)
        out_of_order += put.number < latest_by_key[put.key]
        latest_by_key[put.key] = max(latest_by_key[put.key], put.number)
    missing = len(by_name) // 2 - len(seen)
    return Verdict(records, len(seen), missing, out_of_order, unknown_lines)


def _index_puts(puts: Iterable[Put]) -> Iterator[tuple[str, Put]]:
    for put in puts:
        yield put.sequence_number, put
        yield str(put.number), put
