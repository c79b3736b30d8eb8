"""The state of one account: its streams with their shards, consumers and settings.

A change takes time, during which the status is CREATING, UPDATING or DELETING. Each change is
stored with its due time. Every operation first calls ``settle(now)`` to apply the changes that are
due, so no timer is needed.
"""

from __future__ import annotations

import base64
import re
import zlib
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any, Protocol

import orjson

from shardlane_lab.kinesis import errors
from shardlane_lab.kinesis.faults import FaultPlan, Site
from shardlane_lab.kinesis.limiters import TokenBucket, limiter
from shardlane_lab.kinesis.limits import Caller, Delays, Limits
from shardlane_lab.kinesis.shard import HashKeyRange, Shard, even_ranges
from shardlane_lab.metric import Datum, Observer, dimensions

LOCAL_REGION = "us-east-1"
LOCAL_ACCOUNT = "000000000000"
"""The ID of the local account. No real account has this ID."""


MS_PER_HOUR = 3_600_000.0
_SHARD_ID = re.compile(r"shardId-0*(\d{1,12})", re.ASCII)


def full_shard_id(shard_id: str) -> str:
    """Expands an abbreviated ID such as ``shardId-0`` to ``shardId-000000000000``."""
    match = _SHARD_ID.fullmatch(shard_id)
    return shard_id if match is None else f"shardId-{int(match[1]):012d}"


# --- consumers --------------------------------------------------------------------------------


class OpenSubscription(Protocol):
    """A subscription that the account can end."""

    def supersede(self) -> None: ...


@dataclass(slots=True)
class ShardAccess:
    """A consumer's rate limits and current subscription on one shard."""

    calls: TokenBucket
    push_bytes: TokenBucket
    subscribed_ms: float = float("-inf")
    """The time of the last successful subscription."""
    subscription: OpenSubscription | None = None


@dataclass(slots=True)
class StreamConsumer:
    """A registered consumer (enhanced fan-out)."""

    name: str
    arn: str
    created_ms: float
    active_ms: float
    """When the consumer becomes ACTIVE."""
    tags: dict[str, str] = field(default_factory=dict)
    gone_ms: float | None = None
    """When the deletion completes, if the consumer is being deleted."""
    access: dict[int, ShardAccess] = field(default_factory=dict)
    """The consumer's state on each shard, by shard number."""

    def status(self, now_ms: float) -> str:
        if self.gone_ms is not None:
            return "DELETING"
        return "ACTIVE" if now_ms >= self.active_ms else "CREATING"

    def as_dict(self, now_ms: float) -> dict[str, Any]:
        return {
            "ConsumerName": self.name,
            "ConsumerARN": self.arn,
            "ConsumerStatus": self.status(now_ms),
            "ConsumerCreationTimestamp": int(self.created_ms) / 1000.0,
        }


# --- resharding -------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReshardStep:
    """A split of one parent into two children, or a merge of two adjacent parents into one."""

    parents: tuple[HashKeyRange, ...]
    children: tuple[HashKeyRange, ...]


def split(parent: HashKeyRange, at: int) -> ReshardStep:
    """Returns the step that splits ``parent``. The second child starts at the hash key ``at``."""
    return ReshardStep(
        (parent,), (HashKeyRange(parent.start, at - 1), HashKeyRange(at, parent.end))
    )


def merge(low: HashKeyRange, high: HashKeyRange) -> ReshardStep:
    return ReshardStep((low, high), (HashKeyRange(low.start, high.end),))


def steps_to(current: Iterable[HashKeyRange], count: int) -> list[ReshardStep]:
    """Returns the splits and merges, in order, that produce ``count`` shards of equal size.

    The service works in the same way, and also creates short-lived shards (UpdateShardCount, API
    Reference). ``current`` must be sorted and cover all hash keys.
    """
    starts = [target.start for target in even_ranges(count)]
    steps: list[ReshardStep] = []
    pieces: list[HashKeyRange] = []
    for key_range in current:
        remaining_range = key_range
        for split_key in starts[
            bisect_right(starts, key_range.start) : bisect_right(starts, key_range.end)
        ]:
            steps.append(split(remaining_range, split_key))
            piece, remaining_range = steps[-1].children
            pieces.append(piece)
        pieces.append(remaining_range)
    target_starts, merged_range = set(starts), pieces[0]
    for piece in pieces[1:]:
        if piece.start in target_starts:
            merged_range = piece
        else:
            steps.append(merge(merged_range, piece))
            (merged_range,) = steps[-1].children
    return steps


# --- the stream -------------------------------------------------------------------------------


@dataclass(slots=True)
class StreamSettings:
    """A stream's configuration. Encryption, monitoring and mode are reported but not modeled."""

    retention_h: int = 24
    mode: str = "PROVISIONED"
    max_record_kib: int = 1024
    distribution: str = "USER_PARTITION_KEY"
    encryption: str = "NONE"
    key_id: str | None = None
    shard_metrics: list[str] = field(default_factory=list)
    tags: dict[str, str] = field(default_factory=dict)
    policy: str | None = None
    warm_mibps: int | None = None


@dataclass(slots=True)
class Change:
    """A pending change. The stream has ``status`` until the change takes effect at ``due_ms``."""

    due_ms: float
    status: str
    apply: Callable[[float], None]


class Stream:
    def __init__(
        self,
        name: str,
        arn: str,
        generation: int,
        created_ms: float,
        settings: StreamSettings,
        limits: Limits,
        random: Random,
    ) -> None:
        self.name = name
        self.arn = arn
        self.generation = generation
        self.created_ms = created_ms
        self.settings = settings
        self.shards: list[Shard] = []
        """All shards, including closed ones, indexed by shard number."""
        self.open_shards: list[Shard] = []
        """The open shards, sorted by hash key."""
        self.consumers: dict[str, StreamConsumer] = {}
        self.scaled_ms: deque[float] = deque()
        """When UpdateShardCount was called in the last 24 hours."""
        self.list_shards = limiter(limits.list_shards_per_s)
        self.deleted_ms = float("inf")
        """When DeleteStream was called."""
        self.gone = False
        self._round_robin = 0
        self._limits = limits
        self._random = random
        self._changes: list[Change] = []
        self._leaving: list[float] = []
        """When each pending consumer deletion completes."""
        self._open_starts: list[int] = []

    # --- changes that take time -------------------------------------------------------------

    def change(self, change: Change) -> None:
        self._changes.append(change)

    def delete(self, change: Change, now_ms: float) -> None:
        """Schedules the deletion, discards all other pending changes, and wakes the readers."""
        self._changes = [change]
        self.deleted_ms = now_ms
        for shard in self.shards:
            shard.notify()

    def settle(self, now_ms: float) -> None:
        """Applies the changes that are due at ``now_ms``."""
        while self._changes and self._changes[0].due_ms <= now_ms:
            change = self._changes.pop(0)
            change.apply(change.due_ms)
        if self._leaving and min(self._leaving) <= now_ms:
            for name, consumer in list(self.consumers.items()):
                if consumer.gone_ms is not None and consumer.gone_ms <= now_ms:
                    self._leaving.remove(consumer.gone_ms)
                    del self.consumers[name]

    def deregister(self, consumer: StreamConsumer, gone_ms: float) -> None:
        """Marks the consumer as DELETING until ``gone_ms``."""
        if consumer.gone_ms is None:
            consumer.gone_ms = gone_ms
            self._leaving.append(gone_ms)

    @property
    def next_change_ms(self) -> float:
        return self._changes[0].due_ms if self._changes else float("inf")

    @property
    def status(self) -> str:
        return self._changes[0].status if self._changes else "ACTIVE"

    @property
    def usable(self) -> bool:
        """Whether records can be written and read."""
        return self.status in ("ACTIVE", "UPDATING")

    # --- shards -----------------------------------------------------------------------------

    def add_even_shards(self, count: int, now_ms: float) -> None:
        for key_range in even_ranges(count):
            self._add_shard(key_range, int(now_ms), ())
        self._index_open_shards()

    def reshard(self, steps: Sequence[ReshardStep], now_ms: float) -> None:
        """Closes the parent shards, opens their children, and wakes the readers of the parents."""
        previous_shards = self.open_shards
        shards_by_range = {shard.keys: shard for shard in previous_shards}
        for step in steps:
            parents = tuple(shards_by_range[key_range] for key_range in step.parents)
            born_ms = max(int(now_ms), *(parent.born_ms + 1 for parent in parents))
            children = [self._add_shard(key_range, born_ms, parents) for key_range in step.children]
            for parent in parents:
                parent.close(now_ms, children)
            shards_by_range.update((child.keys, child) for child in children)
        self._index_open_shards()
        for shard in previous_shards:
            if not shard.open:
                shard.notify()

    def _add_shard(
        self, key_range: HashKeyRange, born_ms: int, parents: tuple[Shard, ...]
    ) -> Shard:
        shard = Shard(len(self.shards), key_range, born_ms, self._limits, self._random, parents)
        self.shards.append(shard)
        return shard

    def _index_open_shards(self) -> None:
        self.open_shards = sorted(
            (shard for shard in self.shards if shard.open), key=lambda shard: shard.keys.start
        )
        self._open_starts = [shard.keys.start for shard in self.open_shards]

    def next_shard(self) -> Shard:
        """Chooses the next shard in rotation, for the distribution strategy AUTO."""
        self._round_robin += 1
        return self.open_shards[self._round_robin % len(self.open_shards)]

    def shard_for(self, key: int) -> Shard:
        return self.open_shards[bisect_right(self._open_starts, key) - 1]

    def shard_named(self, shard_id: str) -> Shard | None:
        match = _SHARD_ID.fullmatch(shard_id)
        if match is None or int(match[1]) >= len(self.shards):
            return None
        return self.shards[int(match[1])]

    def horizon_ms(self, now_ms: float) -> float:
        """Returns the trim horizon. Records that were written before it have expired."""
        return now_ms - self.settings.retention_h * MS_PER_HOUR

    def expired(self, shard: Shard, now_ms: float) -> bool:
        """Whether the shard closed before the trim horizon, and so cannot be listed or read."""
        return shard.closed_ms is not None and shard.closed_ms < self.horizon_ms(now_ms)

    def listed(self, now_ms: float, after: str = "") -> list[Shard]:
        """Returns the unexpired shards that follow the shard ID ``after``."""
        after_id = full_shard_id(after)
        return [
            shard
            for shard in self.shards
            if shard.shard_id > after_id and not self.expired(shard, now_ms)
        ]

    def trim(self, now_ms: float) -> None:
        """Removes the expired records from every shard."""
        for shard in self.shards:
            shard.trim(self.horizon_ms(now_ms))

    @property
    def held_bytes(self) -> int:
        return sum(shard.held_bytes for shard in self.shards)

    def described(self) -> dict[str, Any]:
        """Returns the fields that DescribeStream and DescribeStreamSummary have in common.

        ``StreamId`` is omitted. SDKs derive an endpoint from a well-formed one, and would call AWS
        instead of the configured URL.
        """
        settings = self.settings
        description: dict[str, Any] = {
            "StreamName": self.name,
            "StreamARN": self.arn,
            "StreamStatus": self.status,
            "StreamModeDetails": {"StreamMode": settings.mode},
            "RetentionPeriodHours": settings.retention_h,
            "StreamCreationTimestamp": int(self.created_ms / 1000.0),
            "EnhancedMonitoring": [{"ShardLevelMetrics": list(settings.shard_metrics)}],
            "EncryptionType": settings.encryption,
        }
        return description if settings.key_id is None else description | {"KeyId": settings.key_id}


_ARN = re.compile(r"(arn:[^:]+:kinesis:[^:]*:\d{12}:stream/([^/]+))(?:/consumer/([^:/]+):(\d+))?")

_UNITS = {
    "Bytes": "Bytes",
    "Latency": "Milliseconds",
    "Milliseconds": "Milliseconds",
    "MillisBehindLatest": "Milliseconds",
}
"""Maps the suffix of a metric's name to its unit."""

Request = Mapping[str, Any]


# --- tokens -----------------------------------------------------------------------------------


def _encode_token(*values: Any) -> str:
    """Encodes the values as an opaque token with a checksum."""
    payload = orjson.dumps(values)
    return base64.b64encode(zlib.crc32(payload).to_bytes(4, "big") + payload).decode("ascii")


def _decode_token(text: str) -> list[Any]:
    """Decodes a token. Returns an empty list if ``_encode_token`` did not create it."""
    try:
        token_bytes = base64.b64decode(text, validate=True)
    except ValueError:
        return []
    if len(token_bytes) < 5 or zlib.crc32(token_bytes[4:]).to_bytes(4, "big") != token_bytes[:4]:
        return []
    values: list[Any] = orjson.loads(token_bytes[4:])
    return values


@dataclass(frozen=True, slots=True)
class ShardIterator:
    """A position in a shard, after its first ``index`` records.

    ``generation`` identifies the stream, so that an iterator of a deleted stream is not valid for a
    new stream with the same name.
    """

    generation: int
    shard: int
    index: int
    issued_ms: float
    serial: int = 0
    """Makes the iterator in each response unique, as it is on AWS."""

    def text(self) -> str:
        return _encode_token(self.generation, self.shard, self.index, self.issued_ms, self.serial)


def shard_iterator(text: str) -> ShardIterator:
    """Decodes an iterator. Like the service, it ignores surrounding quotes.

    Raises ``InvalidArgumentException`` for an iterator that this model did not issue.
    """
    values = _decode_token(text.strip('"'))
    if not values or not isinstance(values[0], int):
        raise errors.invalid_argument("Invalid ShardIterator.")
    return ShardIterator(*values)


@dataclass(frozen=True, slots=True)
class Page:
    """The content of a ``NextToken``: the last item returned (``after``) and the ``options`` of the
    first call."""

    operation: str
    generation: int
    after: str
    issued_ms: float
    options: dict[str, Any]

    def text(self) -> str:
        return _encode_token(
            self.operation, self.generation, self.after, self.issued_ms, self.options
        )


def page(text: str, operation: str) -> Page:
    """Decodes a ``NextToken``. Raises ``InvalidArgumentException`` if it is malformed or belongs to
    another operation."""
    values = _decode_token(text)
    if not values or not isinstance(values[0], str):
        raise errors.invalid_argument("The NextToken is invalid.")
    if values[0] != operation:
        raise errors.invalid_argument(f"The NextToken belongs to {values[0]}, not to {operation}.")
    return Page(*values)


# --- the account ------------------------------------------------------------------------------


class Account:
    def __init__(
        self,
        limits: Limits,
        delays: Delays,
        seed: int,
        observer: Observer | None,
        faults: FaultPlan,
        region: str = LOCAL_REGION,
        account: str = LOCAL_ACCOUNT,
    ) -> None:
        self.region = region
        self.account = account
        self.limits = limits
        self.delays = delays
        self.faults = faults
        self.streams: dict[str, Stream] = {}
        self.generations: dict[int, Stream] = {}
        """All streams, including deleted ones, by the generation number that tokens contain."""
        self.held_bytes = 0
        """The payload bytes of all records that retention has not removed yet. See ``room_for``."""
        self.serial = 0
        self._seed = seed
        self._observer = observer
        self._calls: dict[str, TokenBucket] = {}
        self.visibility = self.random("visibility")

    def random(self, purpose: str) -> Random:
        """Returns a separate generator for each purpose, so that an additional draw for one purpose
        does not change the others."""
        return Random(f"{self._seed}/{purpose}")

    # --- lookups ----------------------------------------------------------------------------

    def no_stream(self, name: str) -> errors.ServiceError:
        return errors.not_found(f"Stream {name} under account {self.account} not found.")

    def stream(self, request: Request, now_ms: float) -> Stream:
        """Returns the stream that the request names, after applying its due changes.

        Raises ``ResourceNotFoundException`` if it does not exist, and ``InvalidArgumentException``
        if ``StreamName`` and ``StreamARN`` are both missing or name different streams.
        """
        name, arn = request.get("StreamName"), request.get("StreamARN")
        if arn is not None:
            match = _ARN.fullmatch(arn)
            if match is None or match[3] is not None:
                raise errors.invalid_argument(f"{arn} is not the ARN of a stream.")
            if name is not None and name != match[2]:
                raise errors.invalid_argument(
                    f"StreamName {name} does not match the stream of StreamARN {arn}."
                )
            name = match[2]
        if name is None:
            raise errors.invalid_argument("Either StreamName or StreamARN should be provided.")
        stream = self.existing(name, now_ms)
        if stream is None or (arn is not None and arn != stream.arn):
            raise self.no_stream(name)
        return stream

    def existing(self, name: str, now_ms: float) -> Stream | None:
        stream = self.streams.get(name)
        if stream is None:
            return None
        stream.settle(now_ms)
        return None if stream.gone else stream

    def usable_stream(self, request: Request, now_ms: float) -> Stream:
        """Returns the stream for a read or write. Raises ``ResourceNotFoundException`` if it is
        missing, CREATING or DELETING."""
        stream = self.stream(request, now_ms)
        if not stream.usable:
            raise self.no_stream(stream.name)
        return stream

    def active_stream(self, request: Request, now_ms: float) -> Stream:
        """Returns the stream for a change. Raises ``ResourceInUseException`` unless it is
        ACTIVE."""
        stream = self.stream(request, now_ms)
        if stream.status != "ACTIVE":
            raise errors.in_use(
                f"Stream {stream.name} under account {self.account} not ACTIVE, "
                f"instead in state {stream.status}"
            )
        return stream

    def settled_streams(self, now_ms: float) -> list[Stream]:
        """Returns the existing streams, sorted by name as in ListStreams."""
        streams = (self.existing(name, now_ms) for name in sorted(self.streams))
        return [stream for stream in streams if stream is not None]

    def shard(self, stream: Stream, shard_id: str, now_ms: float) -> Shard:
        """Returns the shard. Raises ``ResourceNotFoundException`` if it does not exist or has
        expired."""
        shard = stream.shard_named(shard_id)
        if shard is None or stream.expired(shard, now_ms):
            raise errors.not_found(
                f"Shard {shard_id} in stream {stream.name} under account {self.account} does not "
                f"exist"
            )
        return shard

    def consumer(self, request: Request, now_ms: float) -> tuple[Stream, StreamConsumer]:
        """Finds a consumer by ``ConsumerARN``, or by ``StreamARN`` and ``ConsumerName``."""
        arn, name, stream_arn = (
            request.get(member) for member in ("ConsumerARN", "ConsumerName", "StreamARN")
        )
        if arn is not None:
            match = _ARN.fullmatch(arn)
            if match is None or match[3] is None:
                raise errors.invalid_argument(f"{arn} is not the ARN of a consumer.")
            stream_arn, name = match[1], match[3]
        elif name is None or stream_arn is None:
            raise errors.invalid_argument(
                "Either ConsumerARN, or both StreamARN and ConsumerName should be provided."
            )
        stream = self.stream({"StreamARN": stream_arn}, now_ms)
        consumer = stream.consumers.get(name)
        if consumer is None or arn not in (None, consumer.arn):
            raise errors.not_found(f"Consumer {arn or name}, account {self.account} not found.")
        return stream, consumer

    def site(self, operation: str, request: object) -> Site:
        """Returns the target of an unvalidated request, for matching fault rules. A malformed
        request yields a site without a stream instead of an error."""
        if isinstance(request, bytes):
            with suppress(ValueError):
                request = orjson.loads(request)
        if not isinstance(request, Mapping):
            return Site(operation)
        string_fields = {name: value for name, value in request.items() if isinstance(value, str)}
        if "ShardIterator" in string_fields:
            return self._find_iterator_site(operation, string_fields["ShardIterator"])
        arns = (string_fields.get(name, "") for name in ("ConsumerARN", "ResourceARN", "StreamARN"))
        match = _ARN.fullmatch(next(filter(None, arns), ""))
        stream, consumer = (match[2], match[3]) if match else (None, None)
        shard_ids = (
            string_fields.get(name) for name in ("ShardId", "ShardToSplit", "ShardToMerge")
        )
        return Site(
            operation,
            stream or string_fields.get("StreamName"),
            next(filter(None, shard_ids), None),
            consumer or string_fields.get("ConsumerName"),
        )

    def _find_iterator_site(self, operation: str, text: str) -> Site:
        try:
            iterator = shard_iterator(text)
        except errors.ServiceError:
            return Site(operation)
        stream = self.generations.get(iterator.generation)
        if stream is None:
            return Site(operation)
        return Site(operation, stream.name, f"shardId-{iterator.shard:012d}")

    # --- limits -----------------------------------------------------------------------------

    def admit(self, operation: str, now_ms: float) -> None:
        """Counts a control plane call. Raises ``LimitExceededException`` if it exceeds the
        account's rate."""
        rates = self.limits.calls_per_s
        if rates is None or operation not in rates:
            return
        bucket = self._calls.get(operation)
        if bucket is None:
            bucket = self._calls[operation] = limiter(rates[operation])
        if not bucket.allows(now_ms, 1):
            raise errors.limit_exceeded(f"Rate exceeded for {operation} of account {self.account}.")
        bucket.charge(now_ms, 1)

    def room_for(self, size_bytes: int, now_ms: float) -> None:
        """Raises ``LocalKinesisMemoryFull`` if ``size_bytes`` more would exceed the memory cap,
        even after expired records are removed from all streams."""
        max_bytes = self.limits.memory_bytes
        if max_bytes is None or self.held_bytes + size_bytes <= max_bytes:
            return
        for stream in self.streams.values():
            stream.trim(now_ms)
        self.held_bytes = sum(stream.held_bytes for stream in self.streams.values())
        if self.held_bytes + size_bytes > max_bytes:
            raise errors.memory_full(self.held_bytes, max_bytes)

    def check_shard_room(self, more: int) -> None:
        """Raises ``LimitExceededException`` if ``more`` additional open shards would exceed the
        account's limit."""
        limit, count = self.limits.shards_per_account, self.open_shard_count
        if limit is not None and count + more > limit:
            raise errors.limit_exceeded(
                f"This request would exceed the shard limit for the account {self.account} in "
                f"{self.region}. Current shard count for the account: {count}. Limit: {limit}. "
                f"Number of additional shards that would have resulted from this request: {more}. "
                f"Refer to the AWS Service Limits page "
                f"(https://docs.aws.amazon.com/general/latest/gr/aws_service_limits.html) for "
                f"current limits and how to request higher limits."
            )

    @property
    def open_shard_count(self) -> int:
        return sum(len(stream.open_shards) for stream in self.streams.values())

    # --- metrics ----------------------------------------------------------------------------

    def emit(self, now_ms: float, values: Mapping[str, float], **names: str) -> None:
        """Publishes metrics in the namespace ``AWS/Kinesis``, with ``names`` as dimensions."""
        if self._observer is not None:
            for name, value in values.items():
                unit = next(
                    (unit for suffix, unit in _UNITS.items() if name.endswith(suffix)), "Count"
                )
                datum = Datum("AWS/Kinesis", name, dimensions(**names), value, now_ms, unit)
                self._observer(datum)


@dataclass(frozen=True, slots=True)
class Call:
    """A request and its context, as an operation receives them."""

    account: Account
    operation: str
    request: dict[str, Any]
    """The parameters, validated by ``shape.checked``."""
    now_ms: float
    caller: Caller = Caller.API
    took_ms: float = 0.0
    """How long the client waits for the response. The latency metrics report this value."""

    def next_page(self) -> Page:
        """Decodes the request's ``NextToken``. Raises ``ExpiredNextTokenException`` if it is older
        than ``token_life_s``."""
        token = page(self.request["NextToken"], self.operation)
        lifetime_s, age_s = self.account.limits.token_life_s, (self.now_ms - token.issued_ms) / 1000
        if lifetime_s is not None and age_s > lifetime_s:
            raise errors.expired_token(
                f"The NextToken was issued {int(age_s)} s ago and expired after {lifetime_s:g} s. "
                "Restart the listing."
            )
        return token

    def check_dry_run(self) -> None:
        """Raises ``DryRunOperationException`` if the request sets ``DryRun``. Call this after all
        other checks have passed."""
        if self.request.get("DryRun", False):
            raise errors.dry_run()
