"""The stream of a simulation, which remembers what happened to each record.

The local Kinesis handles only the control operations, and this module stores the records itself.
Validating records and enforcing limits in the local Kinesis would take more time than the processor
under test does, and no incident reaches those limits.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from random import Random
from typing import Any

from shardlane_lab.kinesis.client import InProcessKinesis
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.kinesis.shard import hash_key
from shardlane_lab.virtual_time import EPOCH_MS, wall_ms

RECORDS_PER_READ = 10_000
_NUMBER_PREFIX = "49".ljust(44, "0")
"""The first 44 digits of every sequence number. The record's index supplies the other 12, which
gives the usual 56 digits of a Kinesis sequence number."""


@dataclass(eq=False, slots=True)
class SentRecord:
    """A record and what happened to it. Times are seconds since the start of the simulation."""

    index: int
    key: str
    arrival_s: float
    done_s: float | None = None
    """The time of the handler's first success."""
    calls: int = 0
    effects: int = 0
    """The number of successful handler calls."""
    discarded: bool = False
    """Whether the mapping sent it to the on-failure destination."""
    earlier: SentRecord | None = field(default=None, repr=False)
    """The previous record with the same key. ``is_next`` moves this link past handled records."""

    def is_next(self) -> bool:
        """Return whether every earlier record of the key has been handled."""
        while self.earlier is not None and self.earlier.done_s is not None:
            self.earlier = self.earlier.earlier
        return self.earlier is None


class SimulatedStream(InProcessKinesis):
    """A stream for a polling mapping that starts at ``TRIM_HORIZON``.

    Each record's payload is its index. With ``stagger``, each shard is polled at its own random
    offset within the second.
    """

    def __init__(self, shards: int, stagger: Random | None = None) -> None:
        super().__init__(Kinesis(), wall_ms)
        self.records: list[SentRecord] = []
        self._shards: list[list[SentRecord]] = [[] for _ in range(shards)]
        self._newest: dict[str, SentRecord] = {}
        self._stagger = stagger

    def put(self, keys: Sequence[str], now_s: float, shard: int | None = None) -> None:
        records, shards, newest_by_key = self.records, self._shards, self._newest
        for index, key in enumerate(keys, len(records)):
            record = SentRecord(index, key, now_s)
            record.earlier, newest_by_key[key] = newest_by_key.get(key), record
            records.append(record)
            shards[hash_key(key) * len(shards) >> 128 if shard is None else shard].append(record)

    def discard(self, batch: Mapping[str, Any]) -> None:
        """Mark the records in an on-failure message's ``KinesisBatchInfo`` as discarded."""
        shard = self._shards[_parse_shard_number(batch["shardId"])]
        start, end = (
            _find_index_after(shard, batch[f"{bound}SequenceNumber"]) for bound in ("start", "end")
        )
        for record in shard[start - 1 : end]:
            record.discarded = True

    def oldest_waiting_s(self, checkpoints: Mapping[str, Mapping[str, Any]]) -> float | None:
        """Return the arrival time of the oldest record that is not checkpointed yet, or None."""
        starts = [0] * len(self._shards)
        for shard_id, position in checkpoints.items():
            number = _parse_shard_number(shard_id)
            starts[number] = _find_index_after(self._shards[number], position["SequenceNumber"])
        shard_starts = zip(self._shards, starts, strict=True)
        return min(
            (shard[index].arrival_s for shard, index in shard_starts if index < len(shard)),
            default=None,
        )

    async def call(self, operation: str, request: Mapping[str, Any]) -> dict[str, Any]:
        if operation == "GetShardIterator":
            if self._stagger is not None:
                await asyncio.sleep(self._stagger.random())
            return {"ShardIterator": f"{_parse_shard_number(request['ShardId'])}/0"}
        if operation == "GetRecords":
            return self._read(*map(int, request["ShardIterator"].split("/")))
        return await super().call(operation, request)

    def _read(self, number: int, start: int) -> dict[str, Any]:
        shard, epoch_s = self._shards[number], EPOCH_MS / 1_000
        end = min(len(shard), start + RECORDS_PER_READ)
        now_s = asyncio.get_running_loop().time()
        behind_s = now_s - shard[end].arrival_s if end < len(shard) else 0
        return {
            "Records": [
                {
                    "SequenceNumber": _NUMBER_PREFIX + str(record.index).zfill(12),
                    "PartitionKey": record.key,
                    "Data": b"%d" % record.index,
                    "ApproximateArrivalTimestamp": epoch_s + record.arrival_s,
                }
                for record in shard[start:end]
            ],
            "NextShardIterator": f"{number}/{end}",
            "MillisBehindLatest": round(behind_s * 1_000),
        }


def _parse_shard_number(shard_id: str) -> int:
    return int(shard_id.removeprefix("shardId-"))


def _find_index_after(shard: Sequence[SentRecord], sequence_number: str) -> int:
    index = int(sequence_number.removeprefix(_NUMBER_PREFIX))
    return bisect_right(shard, index, key=attrgetter("index"))
