"""Reads one shard for an event source mapping, by polling or by enhanced fan-out."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, Protocol

from shardlane_lab.aws.mapping_config import MappingIdentity
from shardlane_lab.kinesis.client import InProcessKinesis
from shardlane_lab.kinesis.errors import ServiceError

BETWEEN_SUBSCRIPTIONS_S = 5.0
"""A new subscription is rejected within five seconds of the last."""
RESUBSCRIBE_DELAY_S = 1.0
"""Fixed: backing off further would only add to the delay of what waits in the shard."""
SILENCE_S = 35.0
"""An idle subscription gets an event every few seconds: one that is silent for so long is dead."""
TRANSIENT_ERRORS = frozenset(
    {
        "ProvisionedThroughputExceededException",
        "LimitExceededException",
        "KMSThrottlingException",
        "InternalFailureException",
        "ServiceUnavailable",
    }
)

log = logging.getLogger(__name__)

Position = Mapping[str, Any]
"""A ``StartingPosition`` of ``SubscribeToShard``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PollTiming:
    """When a standard mapping polls a shard: durations in seconds. Source of the base rate:
    "Polling and batching streams", Lambda Developer Guide: once a second a shard, and on at once
    while there is more."""

    interval_s: float = 1.0
    jitter_s: float = 0.0
    """Standard deviation of the interval."""
    hiccup_probability: float = 0.0
    """Of a poll that comes late, by ``hiccup_mean_s`` on average (exponential)."""
    hiccup_mean_s: float = 0.0
    before_invoke_s: float = 0.0
    """Between the poll's response and the invocation."""
    catch_up_s: float = 0.2
    """Between two polls while there is more: the shard's 5 calls a second."""

    @classmethod
    def exact(cls) -> PollTiming:
        """As documented, without noise."""
        return cls()

    @classmethod
    def measured(cls) -> PollTiming:
        """Fitted to a published measurement of one mapping on one shard (Tokyo, 5 records/s)."""
        return cls(
            interval_s=0.995,
            jitter_s=0.045,
            hiccup_probability=0.02,
            hiccup_mean_s=0.85,
            before_invoke_s=0.012,
        )

    def next_s(self, behind: bool, rng: random.Random) -> float:
        """From the start of one poll to the start of the next."""
        if behind:
            return self.catch_up_s
        pause_s = self.interval_s
        if self.jitter_s:
            pause_s += rng.gauss(0.0, self.jitter_s)
        if self.hiccup_probability and rng.random() < self.hiccup_probability:
            pause_s += rng.expovariate(1.0 / self.hiccup_mean_s)
        return max(self.catch_up_s, pause_s)


class Backlog(Protocol):
    """Receives a shard's records, and makes the reader wait while it has enough of them."""

    shard_id: str
    closed: bool
    last_read: str | None

    def add(self, values: Sequence[Mapping[str, Any]], now_s: float) -> None: ...
    def close(self) -> None: ...
    async def wait_wanted(self) -> None: ...
    async def wait_room(self) -> None: ...


@dataclass(frozen=True, slots=True)
class EventSource:
    """The stream or stream consumer of a mapping, shared by the readers of its shards."""

    kinesis: InProcessKinesis
    identity: MappingIdentity
    timing: PollTiming
    rng: random.Random

    async def call(self, operation: str, request: Mapping[str, Any]) -> dict[str, Any]:
        """Retry transient errors and broken connections. Other errors raise ``ServiceError``."""
        ceiling_s = 0.2
        while True:
            try:
                return await self.kinesis.call(operation, request)
            except ServiceError as error:
                if error.code not in TRANSIENT_ERRORS:
                    raise
            except ConnectionError as broken:
                log.debug("%s got no response: %r", operation, broken)
            await asyncio.sleep(self.rng.uniform(0.0, ceiling_s))
            ceiling_s = min(5.0, ceiling_s * 2)


class Poller:
    """Reads one shard by polling: a mapping on the stream itself. ``again`` is where reading starts
    anew should the first iterator expire before it brought a record."""

    def __init__(self, source: EventSource, shard: Backlog, again: Position) -> None:
        self._source = source
        self._shard = shard
        self._again = again
        self.positioned = asyncio.Event()

    async def read(self, start: Position) -> None:
        """Until the end of the shard."""
        iterator: str | None = await self._open(start)
        self.positioned.set()
        clock = asyncio.get_running_loop().time
        while iterator is not None:
            await self._shard.wait_wanted()
            started_s = clock()
            response = await self._poll(iterator)
            self._shard.add(response["Records"], clock())
            iterator = response.get("NextShardIterator")
            behind = response["MillisBehindLatest"] > 0
            if iterator is not None:
                due_s = started_s + self._source.timing.next_s(behind, self._source.rng)
                await asyncio.sleep(max(0.0, due_s - clock()))
        self._shard.close()

    async def _poll(self, iterator: str) -> dict[str, Any]:
        """Keeps the iterator through throttling; opens a new one after the last record read when
        it has expired."""
        try:
            return await self._source.call("GetRecords", {"ShardIterator": iterator})
        except ServiceError as error:
            if error.code != "ExpiredIteratorException":
                raise
        last = self._shard.last_read
        after = {"Type": "AFTER_SEQUENCE_NUMBER", "SequenceNumber": last}
        return await self._poll(await self._open(after if last else self._again))

    async def _open(self, position: Position) -> str:
        request = {
            "StreamARN": self._source.identity.stream_arn,
            "ShardId": self._shard.shard_id,
            "ShardIteratorType": position["Type"],
        }
        if "SequenceNumber" in position:
            request["StartingSequenceNumber"] = position["SequenceNumber"]
        if "Timestamp" in position:
            request["Timestamp"] = position["Timestamp"]
        response = await self._source.call("GetShardIterator", request)
        return str(response["ShardIterator"])


class Subscriber:
    """Reads one shard by enhanced fan-out: a mapping on a registered stream consumer. ``again`` is
    where the next subscription starts should the first bring no event.

    Source: ``SubscribeToShard``, Kinesis API reference: a subscription ends after five minutes.
    """

    def __init__(self, source: EventSource, shard: Backlog, again: Position) -> None:
        self._kinesis = source.kinesis
        self._place = {"ConsumerARN": source.identity.consumer_arn, "ShardId": shard.shard_id}
        self._shard = shard
        self._next = again
        self._subscribed_s = float("-inf")
        self.positioned = asyncio.Event()

    async def read(self, start: Position) -> None:
        """Until the end of the shard, through as many subscriptions as it takes."""
        await self._drain(await self._subscribe(start))
        while not self._shard.closed:
            await self._drain(await self._subscribe(self._next))

    async def _drain(self, events: AsyncGenerator[dict[str, Any], None]) -> None:
        """Takes the events of one subscription until it ends or breaks. Raises ``ServiceError``
        for a permanent error."""
        clock = asyncio.get_running_loop().time
        self.positioned.set()
        async with aclosing(events):
            while True:
                try:
                    async with asyncio.timeout(SILENCE_S):
                        event = await anext(events)
                except StopAsyncIteration:
                    return
                except (ConnectionError, TimeoutError) as broken:
                    log.debug("a subscription failed: %r", broken)
                    return
                except ServiceError as error:
                    _raise_unless_transient(error)
                    return
                await self._shard.wait_room()
                self._shard.add(event["Records"], clock())
                continuation = event.get("ContinuationSequenceNumber")
                if continuation is None:  # the last event of a closed shard
                    self._shard.close()
                else:
                    self._next = {"Type": "AFTER_SEQUENCE_NUMBER", "SequenceNumber": continuation}

    async def _subscribe(self, position: Position) -> AsyncGenerator[dict[str, Any], None]:
        clock = asyncio.get_running_loop().time
        while True:
            await asyncio.sleep(max(0.0, self._subscribed_s + BETWEEN_SUBSCRIPTIONS_S - clock()))
            request = self._place | {"StartingPosition": dict(position)}
            try:
                events = self._kinesis.subscribe(request)
            except ServiceError as error:
                _raise_unless_transient(error)
                await asyncio.sleep(RESUBSCRIBE_DELAY_S)
                continue
            self._subscribed_s = clock()
            return events


def _raise_unless_transient(error: ServiceError) -> None:
    if error.code not in TRANSIENT_ERRORS | {"ResourceInUseException"}:
        raise error
