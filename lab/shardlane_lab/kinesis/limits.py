"""The service's limits and delays: their defaults, and the file that changes them.

::

    [limits]
    get_records_per_s = 10
    write_bytes_per_s = "off"
    calls_per_s = "off"

    [delays]
    base = "measured"          # or "none"; the keys below override its values
    push_spread_ms = 300
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Callable, Mapping
from dataclasses import field
from enum import Enum
from pathlib import Path
from random import Random
from typing import Any, TypeVar

from pydantic import (
    ConfigDict,
    NonNegativeFloat,
    PositiveFloat,
    PositiveInt,
    TypeAdapter,
    ValidationError,
)
from pydantic.dataclasses import dataclass

from shardlane_cli.common.files import InputError, read_json, read_toml
from shardlane_lab.kinesis.limiters import LimiterShape, WindowLimiter
from shardlane_lab.kinesis.limiters import TokenBucket as TokenBucket
from shardlane_lab.kinesis.limiters import limiter as limiter

T = TypeVar("T")

MIB = 1024 * 1024
STRICT = ConfigDict(extra="forbid", strict=True, allow_inf_nan=False)


class Caller(Enum):
    """The kind of caller. Kinesis treats Lambda's poller differently from an API client."""

    API = "api"
    """An SDK client."""
    EVENT_SOURCE_MAPPING = "event-source-mapping"
    """Lambda's poller. Its GetRecords calls count against the shard's rate but are never throttled,
    which fits the published measurement best. Its fan-out events do not have the additional delay
    of an SDK client."""


# --- limits -----------------------------------------------------------------------------------

CALLS_PER_S: Mapping[str, float] = {
    "AddTagsToStream": 5,
    "CreateStream": 5,
    "DecreaseStreamRetentionPeriod": 5,
    "DeleteStream": 5,
    "DeregisterStreamConsumer": 5,
    "DescribeLimits": 1,
    "DescribeStream": 10,
    "DescribeStreamConsumer": 20,
    "DescribeStreamSummary": 20,
    "IncreaseStreamRetentionPeriod": 5,
    "ListStreamConsumers": 5,
    "ListStreams": 5,
    "ListTagsForStream": 5,
    "MergeShards": 5,
    "RegisterStreamConsumer": 5,
    "RemoveTagsFromStream": 5,
    "SplitShard": 5,
    "UpdateShardCount": 10,
}
"""The calls per second that an account can make to each control plane operation."""


@dataclass(frozen=True, slots=True, kw_only=True, config=STRICT)
class Limits:
    """The service quotas. Each applies per shard unless stated otherwise, and None disables it.

    Unless a field names another source, the values come from "Quotas and limits" in the Amazon
    Kinesis Data Streams Developer Guide and from the operation's page in the API Reference.
    """

    get_records_per_s: PositiveFloat | None = 5
    """The maximum number of GetRecords calls per second, shared by all readers of the shard."""
    get_records_burst: PositiveFloat = 5
    """The number of calls that are allowed at once after an idle period."""
    get_records_shape: LimiterShape = LimiterShape.TOKEN_BUCKET
    """The algorithm that limits GetRecords calls. The token bucket fits the published measurement
    best. The two window algorithms ignore ``get_records_burst``."""
    read_bytes_per_s: PositiveFloat | None = 2 * MIB
    """The GetRecords throughput limit, which all readers of a shard share."""
    write_bytes_per_s: PositiveFloat | None = MIB
    write_records_per_s: PositiveFloat | None = 1000
    get_shard_iterator_per_s: PositiveFloat | None = 5
    list_shards_per_s: PositiveFloat | None = 1000
    """The maximum number of ListShards calls per second and stream."""
    subscribe_per_s: PositiveFloat | None = 1
    """The maximum number of SubscribeToShard calls per second for each consumer and shard."""
    push_bytes_per_s: PositiveFloat | None = 2 * MIB
    """The enhanced fan-out throughput limit for each consumer and shard."""
    calls_per_s: Mapping[str, PositiveFloat] | None = field(
        default_factory=lambda: dict(CALLS_PER_S)
    )
    """The maximum calls per second of each control-plane operation, for the whole account."""
    records_per_read: PositiveInt = 10_000
    bytes_per_read: PositiveInt = 10 * MIB
    request_bytes: PositiveInt | None = 10 * MIB
    """The maximum total size of the data and partition keys in one PutRecords request."""
    iterator_life_s: PositiveFloat | None = 300
    token_life_s: PositiveFloat | None = 300
    """The lifetime of a ``NextToken`` from ListShards or ListStreamConsumers."""
    subscription_life_s: PositiveFloat | None = 300
    resubscribe_s: PositiveFloat | None = 5
    """For this long after a successful call, SubscribeToShard raises ``ResourceInUseException``."""
    consumers_per_stream: PositiveInt | None = 20
    creating_consumers: PositiveInt | None = 5
    """The maximum number of an account's consumers that can be CREATING at the same time."""
    creating_streams: PositiveInt | None = 5
    shards_per_account: PositiveInt | None = 20_000
    """The maximum number of open shards. The default is the quota in us-east-1."""
    scalings_per_day: PositiveInt | None = 10
    """UpdateShardCount calls per stream in 24 hours. Each can at most double or halve the count,
    rounded down."""
    tags_per_resource: PositiveInt | None = 50
    memory_bytes: PositiveInt | None = 1024 * MIB
    """The total payload size of all streams. This is a local limit that AWS does not have."""

    @classmethod
    def unlimited(cls) -> Limits:
        """Disables the rate and count limits. The shard limit remains because it bounds memory use,
        and so do sizes and lifetimes."""
        rate_limits = [
            limit.name for limit in dataclasses.fields(cls) if limit.name.endswith("_per_s")
        ]
        count_limits = ("consumers_per_stream", "creating_consumers", "creating_streams")
        other_limits = ("scalings_per_day", "tags_per_resource")
        disabled_limits: dict[str, Any] = dict.fromkeys(
            (*rate_limits, *count_limits, *other_limits)
        )
        return cls(**disabled_limits)

    def get_records_limiter(self) -> TokenBucket | WindowLimiter:
        """Creates the limiter for the GetRecords calls of one shard."""
        shape = self.get_records_shape
        if self.get_records_per_s is None or shape is LimiterShape.TOKEN_BUCKET:
            return limiter(self.get_records_per_s, self.get_records_burst)
        return WindowLimiter(self.get_records_per_s, sliding=shape is LimiterShape.SLIDING_WINDOW)

    def __post_init__(self) -> None:
        for operation in self.calls_per_s or {}:
            if operation not in CALLS_PER_S:
                names = ", ".join(CALLS_PER_S)
                raise ValueError(f"a key of calls_per_s must be one of {names}, got {operation!r}")


# --- delays -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True, config=STRICT)
class Delays:
    """The parameters of the random distributions of the service's delays. Zero means no delay."""

    put_base_ms: NonNegativeFloat = 0
    """The fixed time from a put until its arrival timestamp. A log-normal delay is added, with the
    median and sigma below."""
    put_median_ms: NonNegativeFloat = 0
    put_sigma: NonNegativeFloat = 0
    visibility_base_ms: NonNegativeFloat = 0
    """The fixed time from arrival until GetRecords can return a record. An exponential delay is
    added, with the mean below."""
    visibility_mean_ms: NonNegativeFloat = 0
    get_records_low_ms: NonNegativeFloat = 0
    """The round trip of GetRecords is uniformly distributed between the low and high values."""
    get_records_high_ms: NonNegativeFloat = 0
    push_base_ms: NonNegativeFloat = 0
    """The fixed time from the end of a push cycle until enhanced fan-out delivers its records."""
    push_spread_ms: NonNegativeFloat = 0
    """The length of a push cycle. A shard's records that arrive in one cycle are pushed together.
    With zero, each record is pushed on its own."""
    push_sigma_ms: NonNegativeFloat = 0
    """The standard deviation of normal noise that is added to the push delay."""
    push_client_ms: NonNegativeFloat = 0
    """An additional push delay for SDK clients."""
    push_client_tail_share: NonNegativeFloat = 0
    """The fraction of an SDK client's pushes that have a further exponential delay, with the mean
    below."""
    push_client_tail_mean_ms: NonNegativeFloat = 0
    status_change_ms: NonNegativeFloat = 0
    """How long a stream or consumer is CREATING, UPDATING or DELETING."""

    def __post_init__(self) -> None:
        if self.get_records_high_ms < self.get_records_low_ms:
            raise ValueError(
                "get_records_high_ms must be at least get_records_low_ms "
                f"({self.get_records_low_ms:g}), got {self.get_records_high_ms:g}"
            )
        if self.push_client_tail_share > 1:
            raise ValueError(
                f"push_client_tail_share must be from 0 to 1, got {self.push_client_tail_share:g}"
            )

    @classmethod
    def none(cls) -> Delays:
        return cls()

    @classmethod
    def measured(cls) -> Delays:
        """Returns delays that are fitted to Round 1 of the published measurement (ap-northeast-1, 5
        records per second, one shard).

        ``status_change_ms`` is not fitted. It takes seconds on AWS, but does not affect latency.
        """
        return cls(
            put_base_ms=66,
            put_median_ms=5.06,
            put_sigma=1.035,
            visibility_base_ms=21,
            visibility_mean_ms=5,
            get_records_low_ms=4,
            get_records_high_ms=7,
            push_base_ms=17.5,
            push_spread_ms=102,
            push_sigma_ms=2,
            push_client_ms=7.5,
            push_client_tail_share=0.08,
            push_client_tail_mean_ms=30,
            status_change_ms=200,
        )

    def put_ms(self, random: Random) -> float:
        if self.put_median_ms == 0:
            return self.put_base_ms
        extra_ms = random.lognormvariate(math.log(self.put_median_ms), self.put_sigma)
        return self.put_base_ms + extra_ms

    def visibility_ms(self, random: Random) -> float:
        if self.visibility_mean_ms == 0:
            return self.visibility_base_ms
        return self.visibility_base_ms + random.expovariate(1 / self.visibility_mean_ms)

    def get_records_ms(self, random: Random) -> float:
        if self.get_records_high_ms == 0:
            return 0.0
        return random.uniform(self.get_records_low_ms, self.get_records_high_ms)

    def push_ms(self, random: Random, caller: Caller) -> float:
        """Draws the push delay of a record that arrives at a random time in its cycle. The delay is
        never negative."""
        delay_ms = self.push_base_ms
        if self.push_spread_ms:
            delay_ms += random.uniform(0, self.push_spread_ms)
        if self.push_sigma_ms:
            delay_ms += random.gauss(0, self.push_sigma_ms)
        if caller is Caller.API:
            delay_ms += self.push_client_ms
            is_late = self.push_client_tail_share and random.random() < self.push_client_tail_share
            if is_late and self.push_client_tail_mean_ms:
                delay_ms += random.expovariate(1 / self.push_client_tail_mean_ms)
        return max(0.0, delay_ms)


# --- files ------------------------------------------------------------------------------------


def from_table(kind: type[T], values: object, **below: type) -> T:
    """Creates a dataclass from a parsed TOML or JSON file. ``below`` maps its nested tables to
    their types.

    Raises ``ValueError`` with the invalid key and its allowed values.
    """
    try:
        return TypeAdapter(kind).validate_json(json.dumps(values, default=str))
    except ValidationError as error:
        problems = [_describe_problem(detail, kind, below) for detail in error.errors()]
        raise ValueError("; ".join(problems)) from None


def _describe_problem(
    error: Mapping[str, Any], root_type: Any, nested_types: Mapping[str, Any]
) -> str:
    path = [str(part + 1 if isinstance(part, int) else part) for part in error["loc"]]
    prefix = ".".join(path) + ": " if path else ""
    if error["type"] == "value_error":  # Our own validators already include the invalid value.
        return f"{prefix}{error['ctx']['error']}"
    table_type = nested_types[path[0]] if len(path) > 1 else root_type
    field_types = {member.name: str(member.type) for member in dataclasses.fields(table_type)}
    if error["type"] == "unexpected_keyword_argument":
        return f"{prefix}unknown key; valid keys are {', '.join(field_types)}"
    value = "off" if table_type is Limits and error["input"] is None else error["input"]
    requirement = error["msg"].replace("Input should", "must")
    if table_type is Limits and "None" in field_types.get(path[-1], ""):
        requirement += ", or 'off' for no limit"
    return f"{prefix}{requirement}, got {value!r}"


@dataclass(frozen=True, slots=True, config=STRICT)
class ServiceSettings:
    limits: Limits = field(default_factory=Limits)
    delays: Delays = field(default_factory=Delays)


def service_settings(values: object) -> ServiceSettings:
    """Creates the settings from a parsed file. Raises ``ValueError`` if they are invalid."""
    if not isinstance(values, Mapping):
        raise ValueError("the settings must be a table with the keys limits and delays")
    settings = dict(values)
    if isinstance(settings.get("limits"), Mapping):
        limits = settings["limits"].items()
        settings["limits"] = {name: None if value == "off" else value for name, value in limits}
    if isinstance(settings.get("delays"), Mapping):
        delays = dict(settings["delays"])
        base = delays.pop("base", "none")
        if base not in ("none", "measured"):
            raise ValueError(f"delays.base must be 'none' or 'measured', got {base!r}")
        base_delays = Delays.measured() if base == "measured" else Delays()
        settings["delays"] = dataclasses.asdict(base_delays) | delays
    return from_table(ServiceSettings, settings, limits=Limits, delays=Delays)


def read_service_settings(path: Path) -> ServiceSettings:
    """Reads a TOML file. Raises ``ValueError`` with the file name."""
    return read_table_file(path, service_settings)


def read_table_file(path: Path, convert: Callable[[object], T]) -> T:
    """Converts the contents of a TOML or JSON file. Raises ``ValueError`` with the file name."""
    try:
        return convert(read_json(path) if path.suffix.lower() == ".json" else read_toml(path))
    except InputError as error:
        raise ValueError(str(error)) from error
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None
