"""The experiment file: what is sent, who reads, under which conditions, and what goes wrong.

The docstrings of the fields are their descriptions, from which the tables in
``docs/lab/experiments.md`` are made (``fields``).
"""

from __future__ import annotations

import tomllib
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    StringConstraints,
    ValidationError,
    model_validator,
)

from shardlane.load import MOST_SENDERS, LoadPlan
from shardlane_lab.aws.mapping_config import MappingConfig
from shardlane_lab.errors import ExperimentError
from shardlane_lab.experiment import shipped
from shardlane_lab.experiment.record import Kind
from shardlane_lab.kinesis.faults import Fault, FaultKind, FaultPlan

MAPPING_KINDS: tuple[Kind, ...] = ("lambda-standard", "lambda-efo")
FAN_OUT_KINDS: tuple[Kind, ...] = ("lambda-efo", "boto3-efo", "shardlane-efo")
POLLER_KINDS: tuple[Kind, ...] = ("boto3-get-records", "shardlane-polling")
BARE_KINDS: tuple[Kind, ...] = ("boto3-get-records", "boto3-efo")

Name = Annotated[str, StringConstraints(pattern=r"^[a-z0-9][a-z0-9-]{0,62}$")]
Seconds = Annotated[float, Field(gt=0, le=86_400)]


class _Table(BaseModel):
    model_config = ConfigDict(frozen=True, strict=True, use_attribute_docstrings=True)

    @model_validator(mode="before")
    @classmethod
    def _check_names(cls, values: Any) -> Any:
        for name in values if isinstance(values, dict) else ():
            if name not in cls.model_fields:
                allowed = ", ".join(cls.model_fields)
                raise ValueError(f"{name} is no field; allowed: {allowed}")
        return values


class _Event(_Table):
    at_s: float = Field(ge=0, le=86_400)
    """When"""


class Step(_Event):
    """Another rate from a moment on."""

    rate_per_s: float = Field(ge=0, le=1000)
    """Records a second from then on; 0 is none"""

    @model_validator(mode="after")
    def _check(self) -> Step:
        if 0 < self.rate_per_s < 0.01:
            raise ValueError("rate_per_s is 0 or at least 0.01")
        return self


class Burst(_Event):
    """Many records at one moment."""

    records: int = Field(ge=1, le=10_000)
    """How many, beside the steady ones"""


class PoisonRecord(_Event):
    """A record that no handler can read."""

    key: int = Field(default=0, ge=0, le=999_999)
    """Number of the key it is sent with"""


class Load(_Table):
    """What the producer sends."""

    rate_per_s: float = Field(ge=0.01, le=1000)
    """Records a second at the start"""
    keys: int = Field(default=10, ge=1, le=1_000_000)
    """Partition keys"""
    distribution: Literal["turns", "uniform", "zipf"] = "turns"
    """How keys are chosen: one after the other, at random, or the n-th 1/n as often"""
    hot_key_share: float = Field(default=0.0, ge=0, le=1)
    """Of the records, for `key-0` alone"""
    record_bytes: int = Field(default=0, ge=0, le=1_048_576)
    """Of a record's data; never less than its own fields need, about 90"""
    handle_ms: float = Field(default=0.0, ge=0, le=60_000)
    """What handling a record takes: the record says it, and every consumer obeys"""
    senders: int = Field(default=1, ge=1, le=MOST_SENDERS)
    """Puts under way at once; with 1 each waits for the one before, as published"""
    steps: tuple[Step, ...] = Field(default=(), strict=False)
    """Changes of the rate"""
    bursts: tuple[Burst, ...] = Field(default=(), strict=False)
    """Records at once"""
    poison: tuple[PoisonRecord, ...] = Field(default=(), strict=False)
    """Records that cannot be handled"""


class Consumer(_Table):
    """One consumer, or ``count`` alike."""

    kind: Kind
    """How it reads, see below"""
    count: int = Field(default=1, ge=1, le=50)
    """How many alike"""
    interval_ms: float = Field(default=200, ge=0, le=60_000)
    """Pollers only: the pause after each call (the library's: start to start)"""
    workers: int = Field(default=1, ge=1, le=64)
    """Handlers at once by key, of a function or the library's consumer; a published loop has 1"""

    @model_validator(mode="after")
    def _check(self) -> Consumer:
        if "interval_ms" in self.model_fields_set and self.kind not in POLLER_KINDS:
            raise ValueError(f"interval_ms is for {' and '.join(POLLER_KINDS)} only")
        if self.workers > 1 and self.kind in BARE_KINDS:
            raise ValueError(f"workers of {self.kind} is {self.workers}; allowed is 1")
        return self


class Mapping(_Table):
    """Parameters of the functions' mappings; what is left out is as the app deploys it."""

    batch_size: int | None = Field(default=None, ge=1, le=10_000)
    """Records in a batch, at most"""
    window_s: int | None = Field(
        default=None, ge=0, le=300, serialization_alias="maximum_batching_window_s"
    )
    """How long a batch may wait to fill"""
    parallelization_factor: int | None = Field(default=None, ge=1, le=10)
    """Concurrent batches of a shard, by partition key"""
    retry_attempts: int | None = Field(
        default=None, ge=-1, le=10_000, serialization_alias="maximum_retry_attempts"
    )
    """Of a batch that fails; -1 is for ever"""
    bisect: bool | None = Field(default=None, serialization_alias="bisect_batch_on_function_error")
    """Whether a failing batch is halved"""
    max_record_age_s: int | None = Field(
        default=None, ge=60, le=604_800, serialization_alias="maximum_record_age_s"
    )
    """After which a failing batch is given up"""

    def over(self, config: MappingConfig) -> MappingConfig:
        """``config`` with the parameters that are set here."""
        return replace(config, **self.model_dump(by_alias=True, exclude_none=True))


class FaultWindow(_Table):
    """A fault of the local service; not for runs on AWS."""

    kind: FaultKind = Field(strict=False)
    """What goes wrong, as in a fault file of the local Kinesis"""
    operation: str | None = None
    """Of which operation; else of any"""
    from_s: float = Field(default=0, ge=0, le=86_400)
    """From when"""
    until_s: float | None = Field(default=None, gt=0, le=172_800)
    """Until when; else to the end"""
    probability: float = Field(default=1.0, ge=0, le=1)
    """At each call or event"""
    burst: int = Field(default=1, ge=1, le=10_000)
    """How often in a row once it begins"""
    ms: float = Field(default=0, ge=-3_600_000, le=3_600_000)
    """Of a latency or a clock skew"""
    records: int = Field(default=1, ge=1, le=10_000)
    """Of a duplicate delivery"""

    @model_validator(mode="after")
    def _check(self) -> FaultWindow:
        if self.until_s is not None and self.until_s <= self.from_s:
            raise ValueError(f"until_s is {self.until_s:g}; allowed is more than from_s")
        if self.kind is FaultKind.LATENCY and self.ms <= 0:
            raise ValueError(f"ms of a latency is {self.ms:g}; allowed is more than 0")
        self.rule()
        return self

    def rule(self) -> Fault:
        """As a fault plan of the local Kinesis has it. Raises ``ValueError`` for an operation at
        which such a fault cannot happen."""
        return Fault(**self.model_dump(exclude={"from_s", "until_s"}))

    def is_open(self, at_s: float) -> bool:
        return self.from_s <= at_s and (self.until_s is None or at_s < self.until_s)


class Outage(_Event):
    """Nobody can read the stream for a while; writing goes on."""

    seconds: Seconds
    """How long it lasts"""

    def windows(self) -> Iterator[FaultWindow]:
        """Polls and new subscriptions are refused; a subscription that stands ends with an
        error."""
        for kind, operation in (
            (FaultKind.THROTTLE, "GetRecords"),
            (FaultKind.THROTTLE, "SubscribeToShard"),
            (FaultKind.EXCEPTION_FRAME, "SubscribeToShard"),
        ):
            until_s = self.at_s + self.seconds
            yield FaultWindow(kind=kind, operation=operation, from_s=self.at_s, until_s=until_s)


class Reshard(_Event):
    """A change of the number of shards (UpdateShardCount)."""

    shards: int = Field(ge=1, le=100)
    """How many then; from half to twice as many"""


class Service(_Table):
    """How the local Kinesis behaves."""

    delays: Literal["none", "measured"] = "measured"
    """At once, or as late as the service was when measured"""
    seed: int = Field(default=1, ge=0)
    """Of delays, faults, keys and retries"""


class Variant(BaseModel):
    """What differs in one of several runs; beside these two, any field of the file itself."""

    model_config = ConfigDict(
        extra="allow", frozen=True, strict=True, use_attribute_docstrings=True
    )

    name: Name
    """Of its folder"""
    title: str | None = None
    """For the report"""


class Experiment(_Table):
    """A checked experiment. Times in seconds and milliseconds, as the fields say."""

    name: Name
    """As the file: lower-case letters, digits and hyphens"""
    title: str = Field(min_length=1)
    """For the report"""
    seconds: Seconds
    """How long is sent"""
    shards: int = Field(default=1, ge=1, le=100)
    """Of the stream at the start"""
    published_round: Literal["1", "2"] | None = None
    """The published round that the report sets beside it"""
    load: Load
    """What is sent"""
    consumers: tuple[Consumer, ...] = Field(min_length=1, strict=False)
    """Who reads"""
    mapping: Mapping = Mapping()
    """Of the functions"""
    faults: tuple[FaultWindow, ...] = Field(default=(), strict=False)
    """What goes wrong in the service"""
    outages: tuple[Outage, ...] = Field(default=(), strict=False)
    """When nobody can read"""
    reshards: tuple[Reshard, ...] = Field(default=(), strict=False)
    """When the number of shards changes"""
    service: Service = Service()
    """How the local service behaves"""
    variants: tuple[Variant, ...] = Field(default=(), strict=False, max_length=50, exclude=True)
    """Several runs, one after the other, instead of one"""

    @model_validator(mode="after")
    def _check(self) -> Experiment:
        kinds = Counter(consumer.kind for consumer in self.consumers)
        names = Counter(variant.name for variant in self.variants)
        for field, remedy, counts in (
            ("consumers", "write it once, with a count", kinds),
            ("variants", "each needs a name of its own", names),
        ):
            for value, count in counts.items():
                if count > 1:
                    raise ValueError(f"{field}: {value!r} stands there {count} times; {remedy}")
        events: dict[str, tuple[_Event, ...]] = {
            "load.steps": self.load.steps,
            "load.bursts": self.load.bursts,
            "load.poison": self.load.poison,
            "outages": self.outages,
            "reshards": self.reshards,
        }
        for field, listed in events.items():
            latest_s = max((each.at_s for each in listed), default=0)
            if latest_s >= self.seconds:
                raise ValueError(
                    f"{field}: at_s is {latest_s:g}; allowed is less than seconds, {self.seconds:g}"
                )
        shards = self.shards
        for reshard in sorted(self.reshards, key=lambda each: each.at_s):
            if not shards / 2 <= reshard.shards <= shards * 2:
                raise ValueError(
                    f"reshards: shards is {reshard.shards}; allowed from {shards} shards is "
                    f"{-(-shards // 2)} to {shards * 2} (UpdateShardCount)"
                )
            shards = reshard.shards
        return self

    def labels(self) -> list[tuple[str, Consumer]]:
        """Every consumer with its label: the kind, numbered from 1 where there are several."""
        return [
            (consumer.kind if consumer.count == 1 else f"{consumer.kind}-{number}", consumer)
            for consumer in self.consumers
            for number in range(1, consumer.count + 1)
        ]

    def plan(self) -> LoadPlan:
        """The load as whoever sends it needs it."""
        load = self.load
        return LoadPlan(
            seconds=self.seconds,
            steps=tuple((each.at_s, each.rate_per_s) for each in load.steps),
            bursts=tuple((each.at_s, each.records) for each in load.bursts),
            poison=tuple((each.at_s, each.key) for each in load.poison),
            seed=self.service.seed,
            **load.model_dump(exclude={"steps", "bursts", "poison"}),
        )

    @property
    def mean_rate_per_s(self) -> float:
        """Over the whole time, poison left out."""
        if not (self.load.steps or self.load.bursts):
            return self.load.rate_per_s
        return sum(each.seq is not None for each in self.plan().planned()) / self.seconds

    def fault_plans(self) -> list[tuple[float, FaultPlan]]:
        """``(from second, plan)`` in order; each plan takes the place of the one before."""
        windows = [*self.faults, *(each for outage in self.outages for each in outage.windows())]
        ends = {each.until_s for each in windows if each.until_s is not None}
        return [
            (
                at_s,
                FaultPlan(
                    tuple(each.rule() for each in windows if each.is_open(at_s)),
                    self.service.seed + number,
                ),
            )
            for number, at_s in enumerate(sorted({each.from_s for each in windows} | ends))
        ]

    def shortened(self, seconds: float) -> Experiment:
        """The same course in another time: every moment moves along, rates and durations of
        single records stay. Raises nothing that the experiment itself would not."""
        values = _stretched(self.model_dump(exclude_unset=True), seconds / self.seconds)
        return Experiment.model_validate(values | {"seconds": seconds})


def _stretched(value: Any, share: float) -> Any:
    if isinstance(value, dict):
        return {
            name: each * share
            if name in ("at_s", "from_s", "until_s", "seconds") and each is not None
            else _stretched(each, share)
            for name, each in value.items()
        }
    return [_stretched(each, share) for each in value] if isinstance(value, tuple) else value


# --- files --------------------------------------------------------------------------------------


def find(name_or_path: str) -> Path:
    """The file that a person named: a path, or the name of a shipped experiment, also written
    ``experiments/NAME.toml``. Raises ``ExperimentError`` listing the names otherwise."""
    path = Path(name_or_path)
    if path.is_file():
        return path
    known = shipped()
    is_name = path.parent in (Path(), Path("experiments")) and path.suffix in ("", ".toml")
    if is_name and path.stem in known:
        return known[path.stem]
    raise ExperimentError(
        f"no experiment {name_or_path!r}: neither a file nor one of {', '.join(known)}"
    )


def load(path: Path) -> Experiment:
    """The experiment of a file. Raises ``ExperimentError`` with every problem."""
    return _checked(path, _read(path))


def load_runs(path: Path) -> dict[str, Experiment]:
    """The runs that a file asks for, by the name of the variant; one without a name where there
    are none. A variant's tables go into the experiment's own, any other value, lists too, takes
    the place of the experiment's. Raises ``ExperimentError`` with every problem."""
    values = _read(path)
    whole = _checked(path, values)
    del values["variants"]
    runs = {}
    for variant in whole.variants:
        merged = _merged(values, variant.model_extra or {}) | {
            "name": f"{whole.name}-{variant.name}",
            "title": f"{whole.title}: {variant.title or variant.name}",
        }
        runs[variant.name] = _checked(path, merged, f"variants.{variant.name}.")
    return runs or {"": whole}


def _merged(values: dict[str, Any], changed: dict[str, Any]) -> dict[str, Any]:
    result = dict(values)
    for key, value in changed.items():
        below = result.get(key)
        if isinstance(value, dict) and isinstance(below, dict):
            value = _merged(below, value)
        result[key] = value
    return result


def _read(path: Path) -> dict[str, Any]:
    try:
        return {"variants": []} | tomllib.loads(path.read_text(encoding="utf-8"))
    except ValueError as error:
        raise ExperimentError(f"{path}: not TOML in UTF-8: {error}") from error


def _checked(path: Path, values: dict[str, Any], where: str = "") -> Experiment:
    try:
        return Experiment.model_validate(values)
    except ValidationError as error:
        raise ExperimentError(f"{path}:\n" + "\n".join(_problems(error, where))) from error


def _problems(error: ValidationError, where: str) -> Iterator[str]:
    for each in error.errors():
        if each["type"] == "too_short" and each["input"]:
            continue  # said of a list whose items have problems of their own, which are listed
        field = (where + ".".join(str(part) for part in each["loc"])).rstrip(".")
        if each["type"] == "value_error":  # one of our own: it names what was found
            said = str(each["ctx"]["error"])
        else:
            said = each["msg"]
            said += "" if each["type"] == "missing" else f"; found {each['input']!r}"
        yield f"  {field}: {said}" if field else f"  {said}"
