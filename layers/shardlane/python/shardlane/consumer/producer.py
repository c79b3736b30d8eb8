"""Writes to a stream with PutRecords: in full requests, and in the order of each key.

PutRecords takes and refuses its entries one by one, and promises no order among them. So of each
key one record is on its way at a time, and the next one follows when it is acknowledged.
"""

from __future__ import annotations

import asyncio
import uuid
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from random import Random
from typing import Any

from shardlane.consumer.control_plane import stream_request
from shardlane.consumer.errors import KinesisRefused, KinesisUnreachable, Refusal, meaning_of
from shardlane.consumer.kinesis import Boto3Kinesis, KinesisPort
from shardlane.errors import BadRecord, SettingsError
from shardlane.policy import Backoff

MIB = 1024 * 1024
MOST_ENTRIES, MOST_BYTES = 500, 10 * MIB
"""Of one request (PutRecords, API Reference)."""
MOST_KEY_CHARACTERS = 256

NO_ANSWER = "NoAnswer"
BEHIND_UNSENT = "BehindUnsent"

_BACKOFF = Backoff(first_ms=100, most_ms=5_000)
_CURABLE = (Refusal.THROTTLED, Refusal.PASSING, Refusal.IN_USE)


@dataclass(frozen=True, slots=True)
class Outgoing:
    """A record to send. Without a key it gets a random one, so that such records spread evenly
    over the shards and have no order."""

    data: bytes
    key: str | None = None
    explicit_hash_key: str | None = None
    """Decimal, 0 to 2^128 − 1: chooses the shard instead of the key."""

    def __repr__(self) -> str:
        """Neither data nor key: a traceback must not leak them."""
        return f"Outgoing({len(self.data)} bytes)"


@dataclass(frozen=True, slots=True)
class Acknowledged:
    """The stream has it."""

    shard_id: str
    sequence_number: str


@dataclass(frozen=True, slots=True)
class Unsent:
    """A record that was given up on."""

    index: int
    """Its place among the records of the call."""
    attempts: int
    """0 if it was never tried, because an earlier record of its key was given up on."""
    code: str
    """The service's, e.g. ``ProvisionedThroughputExceededException``; ``NoAnswer``: the stream may
    have it all the same; ``BehindUnsent``: it would have overtaken one that was given up on."""
    message: str


@dataclass(frozen=True, slots=True)
class Report:
    """What became of the records of one ``send``; places are those of the call."""

    acknowledged: Mapping[int, Acknowledged]
    unsent: tuple[Unsent, ...]
    retries: int
    """Entries that were sent once more."""

    @property
    def is_complete(self) -> bool:
        return not self.unsent


class _Entry:
    """One record of a call, and how often it has failed."""

    __slots__ = ("failures", "index", "request", "size_bytes")

    def __init__(self, index: int, outgoing: Outgoing, most_bytes: int) -> None:
        """Raises ``BadRecord`` for what no stream takes; it names the place, never data or key."""
        key = uuid.uuid4().hex if outgoing.key is None else outgoing.key
        hash_key = outgoing.explicit_hash_key
        self.index, self.failures = index, 0
        self.request: dict[str, Any] = {"Data": outgoing.data, "PartitionKey": key}
        if not 1 <= len(key) <= MOST_KEY_CHARACTERS:
            raise BadRecord(
                f"record {index}: its partition key has {len(key)} characters; allowed are 1 to "
                f"{MOST_KEY_CHARACTERS}"
            )
        try:
            self.size_bytes = len(outgoing.data) + len(key.encode())
        except UnicodeEncodeError as error:
            raise BadRecord(f"record {index}: its partition key is not Unicode text") from error
        if self.size_bytes > most_bytes:
            raise BadRecord(
                f"record {index}: data and key have {self.size_bytes} bytes; allowed are "
                f"{most_bytes} (max_record_bytes)"
            )
        if hash_key is not None:
            if not (hash_key.isascii() and hash_key.isdigit() and int(hash_key) < 2**128):
                raise BadRecord(
                    f"record {index}: explicit_hash_key={hash_key!r}; allowed are the decimal "
                    "digits of 0 to 2^128 − 1"
                )
            self.request["ExplicitHashKey"] = hash_key


class Producer:
    """Keeps the order of each key, also through retries, within a ``send``; between two of them
    the caller keeps it, by waiting for the first.

    Only the entries that failed are sent again. What was given up on is reported, with all that
    follows of its key: so sending those again, in this order, breaks no order. A request without an
    answer may have arrived: a record may be in the stream twice.
    """

    def __init__(
        self,
        stream: str,
        *,
        kinesis: KinesisPort | None = None,
        attempts: int = 10,
        max_record_bytes: int = MIB,
        random: Random | None = None,
    ) -> None:
        """``stream``: name or ARN. ``kinesis``: the port to the service, which the caller closes;
        default boto3 as the environment configures it. ``max_record_bytes``: what the stream takes,
        data and key. Raises ``SettingsError``."""
        if not stream:
            raise SettingsError("a producer needs the name or the ARN of a stream")
        for name, value, most in (
            ("attempts", attempts, 1_000),
            ("max_record_bytes", max_record_bytes, MOST_BYTES),
        ):
            if not 1 <= value <= most:
                raise SettingsError(f"{name}={value!r}: allowed are 1 to {most}")
        self._stream = stream_request(stream)
        self._kinesis = kinesis if kinesis is not None else Boto3Kinesis()
        self._closes = kinesis is None
        self._attempts = attempts
        self._most_bytes = max_record_bytes
        self._random = random if random is not None else Random()

    async def send(self, records: Iterable[Outgoing]) -> Report:
        """Returns once each is acknowledged or given up on. Raises ``BadRecord``, before anything
        is sent, if one of them is no record that a stream takes."""
        by_key: dict[str, deque[_Entry]] = {}
        for index, each in enumerate(records):
            entry = _Entry(index, each, self._most_bytes)
            by_key.setdefault(entry.request["PartitionKey"], deque()).append(entry)
        # When a key's first record may go, its place, and the key's records.
        waiting = [(0.0, queue[0].index, queue) for queue in by_key.values()]
        heapify(waiting)
        acknowledged: dict[int, Acknowledged] = {}
        unsent: list[Unsent] = []
        retries, clock_s = 0, asyncio.get_running_loop().time
        while waiting:
            await asyncio.sleep(max(0.0, waiting[0][0] - clock_s()))
            batch = _next_request(waiting, clock_s())
            retries += sum(queue[0].failures > 0 for queue in batch)
            answers = await self._put([queue[0].request for queue in batch])
            draw = self._random.random()  # one for all: what failed together goes together again
            for queue, answer in zip(batch, answers, strict=True):
                entry, due_s = queue[0], 0.0
                if isinstance(answer, Acknowledged):
                    acknowledged[entry.index] = answer
                    queue.popleft()
                else:
                    code, message, is_curable = answer
                    entry.failures += 1
                    due_s = clock_s() + _BACKOFF.wait_ms(entry.failures, draw) / 1000
                    if not is_curable or entry.failures >= self._attempts:
                        unsent += _given_up(queue, code, message)
                if queue:
                    heappush(waiting, (due_s, queue[0].index, queue))
        return Report(acknowledged, tuple(sorted(unsent, key=lambda each: each.index)), retries)

    async def close(self) -> None:
        """Frees connections and threads, if no port was given."""
        if self._closes:
            await self._kinesis.close()

    async def _put(self, records: list[dict[str, Any]]) -> list[Acknowledged | _Failure]:
        """What came of each: its place in the stream, or why not."""
        try:
            answer = await self._kinesis.call("PutRecords", {**self._stream, "Records": records})
        except KinesisRefused as refusal:
            failure = (refusal.code, str(refusal), meaning_of(refusal) in _CURABLE)
            return [failure] * len(records)
        except KinesisUnreachable as error:
            return [(NO_ANSWER, str(error), True)] * len(records)
        return [
            (str(each["ErrorCode"]), str(each.get("ErrorMessage", "")), True)
            if each.get("ErrorCode")
            else Acknowledged(each["ShardId"], each["SequenceNumber"])
            for each in answer["Records"]
        ]


_Failure = tuple[str, str, bool]
"""Code, message, and whether another attempt may help."""


def _next_request(
    waiting: list[tuple[float, int, deque[_Entry]]], now_s: float
) -> list[deque[_Entry]]:
    """The keys whose first records go now: those that are due, as many as fit."""
    batch: list[deque[_Entry]] = []
    room_bytes = MOST_BYTES
    while waiting and len(batch) < MOST_ENTRIES:
        due_s, _, queue = waiting[0]
        room_bytes -= queue[0].size_bytes
        if batch and (due_s > now_s or room_bytes < 0):
            break
        batch.append(queue)
        heappop(waiting)
    return batch


def _given_up(queue: deque[_Entry], code: str, message: str) -> list[Unsent]:
    """A key's first record, and what follows of it, which would overtake it."""
    first = queue.popleft()
    why = f"record {first.index} of the same key was not sent"
    behind = [Unsent(each.index, each.failures, BEHIND_UNSENT, why) for each in queue]
    queue.clear()
    return [Unsent(first.index, first.failures, code, message), *behind]
