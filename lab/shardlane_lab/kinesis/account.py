"""What the service keeps: streams with their shards, consumers and settings, in one account.

Changes take time (CREATING, UPDATING, DELETING). They are kept with the moment at which they take
effect and applied by ``settle(now)``, which every operation calls first: no timer is needed.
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
from shardlane_lab.kinesis.errors import ServiceError
from shardlane_lab.kinesis.faults import FaultPlan, Site
from shardlane_lab.kinesis.limiters import TokenBucket, limiter
from shardlane_lab.kinesis.limits import Caller, Delays, Limits
from shardlane_lab.kinesis.shard import HashKeyRange, Shard, even_ranges
from shardlane_lab.metric import Datum, Observer, dimensions

LOCAL_REGION = "us-east-1"
LOCAL_ACCOUNT = "000000000000"
"""No real account has this ID."""


MS_PER_HOUR = 3_600_000.0
_SHARD_ID = re.compile(r"shardId-0*(\d{1,12})", re.ASCII)


def full_shard_id(shard_id: str) -> str:
    """``shardId-0`` names ``shardId-000000000000``."""
    match = _SHARD_ID.fullmatch(shard_id)
    return shard_id if match is None else f"shardId-{int(match[1]):012d}"


# --- consumers --------------------------------------------------------------------------------


class OpenSubscription(Protocol):
    """A subscription that the account can end."""

    def fail(self, error: ServiceError) -> None: ...

    def supersede(self) -> None: ...


@dataclass(slots=True)
class ShardAccess:
    """What a consumer did on one shard: its calls, its bytes, its current subscription."""

    calls: TokenBucket
    push_bytes: TokenBucket
    subscribed_ms: float = float("-inf")
    """When it last subscribed with success."""
    subscription: OpenSubscription | None = None


@dataclass(slots=True)
class StreamConsumer:
    """A registered consumer (enhanced fan-out)."""

    name: str
    arn: str
    created_ms: float
    active_ms: float
    """From when on it is ACTIVE."""
    tags: dict[str, str] = field(default_factory=dict)
    gone_ms: float | None = None
    """From when on a consumer that is being deleted is gone."""
    access: dict[int, ShardAccess] = field(default_factory=dict)
    """By shard number."""

    def status(self, now_ms: float) -> str:
        if self.gone_ms is not None:
            return "DELETING"
        return "ACTIVE" if now_ms >= self.active_ms else "CREATING"

    def end_subscriptions(self, error: ServiceError) -> None:
        for access in self.access.values():
            if access.subscription is not None:
                access.subscription.fail(error)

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
    """One parent becomes two children (a split), or two that touch become one (a merge)."""

    parents: tuple[HashKeyRange, ...]
    children: tuple[HashKeyRange, ...]


def split(parent: HashKeyRange, at: int) -> ReshardStep:
    """The second child starts at ``at``."""
    return ReshardStep(
        (parent,), (HashKeyRange(parent.start, at - 1), HashKeyRange(at, parent.end))
    )


def merge(low: HashKeyRange, high: HashKeyRange) -> ReshardStep:
    return ReshardStep((low, high), (HashKeyRange(low.start, high.end),))


def steps_to(current: Iterable[HashKeyRange], count: int) -> list[ReshardStep]:
    """How to get to an even partition by splits and merges only, in the order to take them: the
    service does it so too, short-lived shards included (UpdateShardCount, API Reference).

    ``current`` covers the space without gaps, in order.
    """
    starts = [target.start for target in even_ranges(count)]
    steps: list[ReshardStep] = []
    pieces: list[HashKeyRange] = []
    for keys in current:
        rest = keys
        for at in starts[bisect_right(starts, keys.start) : bisect_right(starts, keys.end)]:
            steps.append(split(rest, at))
            piece, rest = steps[-1].children
            pieces.append(piece)
        pieces.append(rest)
    wanted, grown = set(starts), pieces[0]
    for piece in pieces[1:]:
        if piece.start in wanted:
            grown = piece
        else:
            steps.append(merge(grown, piece))
            (grown,) = steps[-1].children
    return steps


# --- the stream -------------------------------------------------------------------------------


@dataclass(slots=True)
class StreamSettings:
    """What a caller may change, and what is only echoed (encryption, monitoring, mode)."""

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
    """Takes effect at ``due_ms``; until then the stream's status is ``status``."""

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
        """By number, also the closed ones."""
        self.open_shards: list[Shard] = []
        """In the order of their hash keys."""
        self.consumers: dict[str, StreamConsumer] = {}
        self.scaled_ms: deque[float] = deque()
        """When UpdateShardCount was called in the last 24 hours."""
        self.list_shards = limiter(limits.list_shards_per_s)
        self.gone = False
        self._round_robin = 0
        self._limits = limits
        self._random = random
        self._changes: list[Change] = []
        self._leaving: list[float] = []
        """When the consumers that are being deleted are gone."""
        self._open_starts: list[int] = []

    # --- changes that take time -------------------------------------------------------------

    def change(self, change: Change) -> None:
        self._changes.append(change)

    def delete(self, change: Change) -> None:
        """Whatever else was under way no longer matters."""
        self._changes = [change]

    def settle(self, now_ms: float) -> None:
        """Applies what has become due by ``now_ms``."""
        while self._changes and self._changes[0].due_ms <= now_ms:
            due = self._changes.pop(0)
            due.apply(due.due_ms)
        if self._leaving and min(self._leaving) <= now_ms:
            for name, consumer in list(self.consumers.items()):
                if consumer.gone_ms is not None and consumer.gone_ms <= now_ms:
                    self._leaving.remove(consumer.gone_ms)
                    del self.consumers[name]

    def deregister(self, consumer: StreamConsumer, gone_ms: float) -> None:
        """The consumer is DELETING until then."""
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
        """Whether records can be written and read: also while UPDATING."""
        return self.status in ("ACTIVE", "UPDATING")

    # --- shards -----------------------------------------------------------------------------

    def add_even_shards(self, count: int, now_ms: float) -> None:
        for keys in even_ranges(count):
            self._add(keys, int(now_ms), ())
        self._index_open()

    def reshard(self, steps: Sequence[ReshardStep], now_ms: float) -> None:
        """Closes parents, opens their children, and wakes the readers of those that closed."""
        before = self.open_shards
        by_keys = {shard.keys: shard for shard in before}
        for step in steps:
            parents = tuple(by_keys[keys] for keys in step.parents)
            born_ms = max(int(now_ms), *(parent.born_ms + 1 for parent in parents))
            children = [self._add(keys, born_ms, parents) for keys in step.children]
            for parent in parents:
                parent.close(now_ms, children)
            by_keys.update((child.keys, child) for child in children)
        self._index_open()
        for shard in before:
            if not shard.open:
                shard.notify()

    def _add(self, keys: HashKeyRange, born_ms: int, parents: tuple[Shard, ...]) -> Shard:
        shard = Shard(len(self.shards), keys, born_ms, self._limits, self._random, parents)
        self.shards.append(shard)
        return shard

    def _index_open(self) -> None:
        self.open_shards = sorted((s for s in self.shards if s.open), key=lambda s: s.keys.start)
        self._open_starts = [shard.keys.start for shard in self.open_shards]

    def next_shard(self) -> Shard:
        """Under the distribution strategy AUTO."""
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
        """What was written before it is gone."""
        return now_ms - self.settings.retention_h * MS_PER_HOUR

    def expired(self, shard: Shard, now_ms: float) -> bool:
        """A closed shard that retention has passed: no longer listed nor readable."""
        return shard.closed_ms is not None and shard.closed_ms < self.horizon_ms(now_ms)

    def listed(self, now_ms: float, after: str = "") -> list[Shard]:
        """From the one after the shard ``after`` on."""
        first = full_shard_id(after)
        return [s for s in self.shards if s.shard_id > first and not self.expired(s, now_ms)]

    def trim(self, now_ms: float) -> None:
        """Applies retention to every shard."""
        for shard in self.shards:
            shard.trim(self.horizon_ms(now_ms))

    @property
    def held_bytes(self) -> int:
        return sum(shard.held_bytes for shard in self.shards)

    def described(self) -> dict[str, Any]:
        """The part that DescribeStream and DescribeStreamSummary have in common.

        Never a ``StreamId``: SDKs derive the endpoint from a well-formed one and would call AWS
        instead of the configured URL.
        """
        settings = self.settings
        shown: dict[str, Any] = {
            "StreamName": self.name,
            "StreamARN": self.arn,
            "StreamStatus": self.status,
            "StreamModeDetails": {"StreamMode": settings.mode},
            "RetentionPeriodHours": settings.retention_h,
            "StreamCreationTimestamp": int(self.created_ms / 1000.0),
            "EnhancedMonitoring": [{"ShardLevelMetrics": list(settings.shard_metrics)}],
            "EncryptionType": settings.encryption,
        }
        return shown if settings.key_id is None else shown | {"KeyId": settings.key_id}


_ARN = re.compile(r"(arn:[^:]+:kinesis:[^:]*:\d{12}:stream/([^/]+))(?:/consumer/([^:/]+):(\d+))?")

_UNITS = {
    "Bytes": "Bytes",
    "Latency": "Milliseconds",
    "Milliseconds": "Milliseconds",
    "MillisBehindLatest": "Milliseconds",
}
"""By the end of a metric's name."""

Request = Mapping[str, Any]


# --- tokens -----------------------------------------------------------------------------------


def _sealed(*values: Any) -> str:
    """An opaque text with a checksum, which only its maker reads."""
    payload = orjson.dumps(values)
    return base64.b64encode(zlib.crc32(payload).to_bytes(4, "big") + payload).decode("ascii")


def _opened(text: str) -> list[Any]:
    """The values, or none if this is no token of ours."""
    try:
        raw = base64.b64decode(text, validate=True)
    except ValueError:
        return []
    if len(raw) < 5 or zlib.crc32(raw[4:]).to_bytes(4, "big") != raw[:4]:
        return []
    values: list[Any] = orjson.loads(raw[4:])
    return values


@dataclass(frozen=True, slots=True)
class ShardIterator:
    """A position in a shard: ``index`` records were written before it.

    Tokens name a stream by its number in this account, so that one of a deleted stream is not
    taken for one of its successor of the same name.
    """

    generation: int
    shard: int
    index: int
    issued_ms: float
    serial: int = 0
    """Makes every answer's iterator a new one, as the service's are."""

    def text(self) -> str:
        return _sealed(self.generation, self.shard, self.index, self.issued_ms, self.serial)


def shard_iterator(text: str) -> ShardIterator:
    """Quotes around it are tolerated, as the service does.

    Raises ``InvalidArgumentException`` for anything that GetShardIterator did not issue.
    """
    values = _opened(text.strip('"'))
    if not values or not isinstance(values[0], int):
        raise errors.invalid_argument("Invalid ShardIterator.")
    return ShardIterator(*values)


@dataclass(frozen=True, slots=True)
class Page:
    """Where a listing goes on: ``after`` is the last item shown, ``options`` what the first call
    asked for."""

    operation: str
    generation: int
    after: str
    issued_ms: float
    options: dict[str, Any]

    def text(self) -> str:
        return _sealed(self.operation, self.generation, self.after, self.issued_ms, self.options)


def page(text: str, operation: str) -> Page:
    """Raises ``InvalidArgumentException`` for a token of another operation, or of nobody."""
    values = _opened(text)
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
        """Every stream there ever was, as tokens name them."""
        self.held_bytes = 0
        """Payload of all records that retention has not removed yet; see ``room_for``."""
        self.serial = 0
        self._seed = seed
        self._observer = observer
        self._calls: dict[str, TokenBucket] = {}
        self.visibility = self.random("visibility")

    def random(self, purpose: str) -> Random:
        """A generator of its own for each purpose, so that one more draw here changes nothing
        there."""
        return Random(f"{self._seed}/{purpose}")

    # --- finding ----------------------------------------------------------------------------

    def no_stream(self, name: str) -> errors.ServiceError:
        return errors.not_found(f"Stream {name} under account {self.account} not found.")

    def stream(self, request: Request, now_ms: float) -> Stream:
        """The stream that ``StreamName``, ``StreamARN`` or both name, with its changes settled.

        Raises ``ResourceNotFoundException``, or ``InvalidArgumentException`` if the request names
        none, or two different ones.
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
        """For records: a stream that is CREATING or DELETING has none."""
        stream = self.stream(request, now_ms)
        if not stream.usable:
            raise self.no_stream(stream.name)
        return stream

    def active_stream(self, request: Request, now_ms: float) -> Stream:
        """For changes: they need the status ACTIVE (``ResourceInUseException`` otherwise)."""
        stream = self.stream(request, now_ms)
        if stream.status != "ACTIVE":
            raise errors.in_use(
                f"Stream {stream.name} under account {self.account} not ACTIVE, "
                f"instead in state {stream.status}"
            )
        return stream

    def settled_streams(self, now_ms: float) -> list[Stream]:
        """By name, as ListStreams shows them."""
        found = (self.existing(name, now_ms) for name in sorted(self.streams))
        return [stream for stream in found if stream is not None]

    def shard(self, stream: Stream, shard_id: str, now_ms: float) -> Shard:
        """Raises ``ResourceNotFoundException`` for a shard that never was or that is expired."""
        shard = stream.shard_named(shard_id)
        if shard is None or stream.expired(shard, now_ms):
            raise errors.not_found(
                f"Shard {shard_id} in stream {stream.name} under account {self.account} does not "
                f"exist"
            )
        return shard

    def consumer(self, request: Request, now_ms: float) -> tuple[Stream, StreamConsumer]:
        """By ``ConsumerARN``, or by ``StreamARN`` and ``ConsumerName``."""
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
        """Where a request goes, told from its raw members, for the fault plan. Never raises: a
        request that makes no sense is at no stream."""
        if isinstance(request, bytes):
            with suppress(ValueError):
                request = orjson.loads(request)
        if not isinstance(request, Mapping):
            return Site(operation)
        texts = {name: value for name, value in request.items() if isinstance(value, str)}
        if "ShardIterator" in texts:
            return self._iterator_site(operation, texts["ShardIterator"])
        arns = (texts.get(name, "") for name in ("ConsumerARN", "ResourceARN", "StreamARN"))
        match = _ARN.fullmatch(next(filter(None, arns), ""))
        stream, consumer = (match[2], match[3]) if match else (None, None)
        shards = (texts.get(name) for name in ("ShardId", "ShardToSplit", "ShardToMerge"))
        return Site(
            operation,
            stream or texts.get("StreamName"),
            next(filter(None, shards), None),
            consumer or texts.get("ConsumerName"),
        )

    def _iterator_site(self, operation: str, text: str) -> Site:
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
        """Counts a control call; raises ``LimitExceededException`` over the account's rate."""
        rates = self.limits.calls_per_s
        if rates is None or operation not in rates:
            return
        calls = self._calls.get(operation)
        if calls is None:
            calls = self._calls[operation] = limiter(rates[operation])
        if not calls.allows(now_ms, 1):
            raise errors.limit_exceeded(f"Rate exceeded for {operation} of account {self.account}.")
        calls.charge(now_ms, 1)

    def room_for(self, size_bytes: int, now_ms: float) -> None:
        """Raises ``LocalKinesisMemoryFull`` if the records would not fit the memory cap, after
        retention was applied everywhere."""
        cap = self.limits.memory_bytes
        if cap is None or self.held_bytes + size_bytes <= cap:
            return
        for stream in self.streams.values():
            stream.trim(now_ms)
        self.held_bytes = sum(stream.held_bytes for stream in self.streams.values())
        if self.held_bytes + size_bytes > cap:
            raise errors.memory_full(self.held_bytes, cap)

    def check_shard_room(self, more: int) -> None:
        """Raises ``LimitExceededException`` if ``more`` open shards are over the account's
        limit."""
        limit, present = self.limits.shards_per_account, self.open_shard_count
        if limit is not None and present + more > limit:
            raise errors.limit_exceeded(
                f"This request would exceed the shard limit for the account {self.account} in "
                f"{self.region}. Current shard count for the account: {present}. Limit: {limit}. "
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
        """Metrics in the namespace ``AWS/Kinesis``; ``names`` are their dimensions."""
        if self._observer is not None:
            for name, value in values.items():
                unit = next((unit for end, unit in _UNITS.items() if name.endswith(end)), "Count")
                datum = Datum("AWS/Kinesis", name, dimensions(**names), value, now_ms, unit)
                self._observer(datum)


@dataclass(frozen=True, slots=True)
class Call:
    """One request on its way through the model."""

    account: Account
    operation: str
    request: dict[str, Any]
    """Checked: see ``shape.checked``."""
    now_ms: float
    caller: Caller = Caller.API
    took_ms: float = 0.0
    """What the client waits for the answer; the latency metrics say it."""

    def next_page(self) -> Page:
        """What ``NextToken`` says. Raises ``ExpiredNextTokenException`` for one older than
        300 s."""
        found = page(self.request["NextToken"], self.operation)
        life_s, age_s = self.account.limits.token_life_s, (self.now_ms - found.issued_ms) / 1000
        if life_s is not None and age_s > life_s:
            raise errors.expired_token(
                f"The NextToken was issued {int(age_s)} s ago and expired after {life_s:g} s. "
                "Restart the listing."
            )
        return found

    def check_dry_run(self) -> None:
        """Raises ``DryRunOperationException`` if the caller asked only whether the call would
        succeed: it would."""
        if self.request.get("DryRun", False):
            raise errors.dry_run()
