"""Fault injection for the local Kinesis. It is seeded, so that a run can be repeated.

A plan is a list of rules. A rule fires with its probability each time that it matches a call or an
event, and then fires for ``burst`` consecutive matches. Rules come from a TOML or JSON file::

    seed = 7

    [[fault]]
    kind = "throttle"
    operation = "GetRecords"
    probability = 0.05
    burst = 3
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from enum import Enum
from pathlib import Path
from random import Random
from typing import Annotated, Any

from pydantic import Field, NonNegativeFloat, NonNegativeInt, PositiveInt
from pydantic.dataclasses import dataclass as checked_dataclass

from shardlane_lab.kinesis.errors import ServiceError
from shardlane_lab.kinesis.limits import STRICT, from_table, read_table_file
from shardlane_lab.kinesis.shape import service_operations


class FaultKind(Enum):
    THROTTLE = "throttle"
    """The call, or one entry of a PutRecords call, is throttled."""
    INTERNAL_ERROR = "internal-error"
    """The call fails with status 500."""
    LATENCY = "latency"
    """The call takes ``ms`` longer."""
    LOST_ANSWER = "lost-answer"
    """The call takes effect, but the connection breaks before the response."""
    EXPIRED_ITERATOR = "expired-iterator"
    DUPLICATE = "duplicate"
    """The last ``records`` records of a read are delivered again."""
    CLOCK_SKEW = "clock-skew"
    """Arrival timestamps are shifted by ``ms``, plus or minus up to ``spread_ms``."""
    EXCEPTION_FIRST = "exception-first"
    """An exception event replaces the first frame of a subscription."""
    EXCEPTION_FRAME = "exception-frame"
    CUT_BETWEEN_FRAMES = "cut-between-frames"
    """The connection is reset after a frame, or closed normally if ``reset`` is false."""
    CUT_INSIDE_FRAME = "cut-inside-frame"
    TRUNCATED_FRAME = "truncated-frame"
    """The response ends cleanly after half of a frame."""
    CORRUPT_CRC = "corrupt-crc"
    SILENCE = "silence"
    """The subscription stays open but delivers no more events."""


EVENT_KINDS = (
    FaultKind.EXCEPTION_FRAME,
    FaultKind.CUT_BETWEEN_FRAMES,
    FaultKind.CUT_INSIDE_FRAME,
    FaultKind.TRUNCATED_FRAME,
    FaultKind.CORRUPT_CRC,
    FaultKind.SILENCE,
)
"""The faults that are evaluated once for each event of a subscription."""

_PLACES: Mapping[FaultKind, tuple[str, ...]] = {
    FaultKind.EXPIRED_ITERATOR: ("GetRecords",),
    FaultKind.DUPLICATE: ("GetRecords", "SubscribeToShard"),
    FaultKind.CLOCK_SKEW: ("PutRecord", "PutRecords"),
    **dict.fromkeys((FaultKind.EXCEPTION_FIRST, *EVENT_KINDS), ("SubscribeToShard",)),
}
"""The operations to which each kind of fault applies. Other kinds apply to all operations."""


@dataclass(frozen=True, slots=True)
class Site:
    """The operation and resources against which rules are matched. Unused fields are None."""

    operation: str
    stream: str | None = None
    shard: str | None = None
    consumer: str | None = None


@checked_dataclass(frozen=True, slots=True, kw_only=True, config=STRICT)
class Fault:
    """A fault injection rule. An operation, stream, shard or consumer of None matches any value."""

    kind: FaultKind
    operation: str | None = None
    stream: str | None = None
    shard: str | None = None
    consumer: str | None = None
    """The name of the stream consumer that the rule applies to."""
    probability: Annotated[float, Field(ge=0, le=1)] = 1.0
    after: NonNegativeInt = 0
    """The number of matches to skip before the rule can fire."""
    times: NonNegativeInt | None = None
    """The maximum number of times that the rule fires."""
    burst: PositiveInt = 1
    """The number of consecutive matches for which the rule fires once it is triggered."""
    ms: float = 0.0
    spread_ms: NonNegativeFloat = 0.0
    records: PositiveInt = 1
    code: str = "InternalFailureException"
    """The error code of an exception event."""
    reset: bool = True

    def __post_init__(self) -> None:
        """Rejects a rule that could never take effect."""
        if self.kind is FaultKind.LATENCY and self.ms < 0:
            raise ValueError(f"ms of a latency fault must be 0 or more, got {self.ms}")
        if self.operation is None:
            return
        if self.operation not in service_operations():
            raise ValueError(
                f"operation {self.operation!r} is not a Kinesis operation such as "
                "GetRecords, PutRecords, "
                f"SubscribeToShard"
            )
        targets = _PLACES.get(self.kind, (self.operation,))
        if self.operation not in targets:
            raise ValueError(
                f"{self.kind.value} applies only to {' and '.join(targets)}, got {self.operation}"
            )

    def exception(self) -> ServiceError:
        """Returns the error for an exception event."""
        return ServiceError(self.code, "Injected fault.")

    def matches(self, site: Site) -> bool:
        return (
            self.operation in (None, site.operation)
            and self.stream in (None, site.stream)
            and self.shard in (None, site.shard)
            and self.consumer in (None, site.consumer)
        )


@dataclass(slots=True)
class _Count:
    matched: int = 0
    fired: int = 0
    left_of_burst: int = 0


class FaultPlan:
    """A set of fault rules, with their counters and a seeded random number generator."""

    def __init__(self, rules: tuple[Fault, ...] = (), seed: int = 0) -> None:
        self.rules = rules
        self.seed = seed
        self._counts = [_Count() for _ in rules]
        self._random = Random(f"{seed}/faults")

    def __bool__(self) -> bool:
        return bool(self.rules)

    def draw(self, kinds: frozenset[FaultKind], site: Site) -> Fault | None:
        """Returns the first rule of these kinds that fires at ``site``. Every matching rule
        advances its counters."""
        fired_rule: Fault | None = None
        for rule, counters in zip(self.rules, self._counts, strict=True):
            if rule.kind in kinds and rule.matches(site) and self._evaluate_rule(rule, counters):
                fired_rule = fired_rule or rule
        return fired_rule

    def draw_one(self, kind: FaultKind, site: Site) -> Fault | None:
        return self.draw(frozenset({kind}), site) if self.rules else None

    def _evaluate_rule(self, rule: Fault, counters: _Count) -> bool:
        counters.matched += 1
        if counters.matched <= rule.after:
            return False
        if rule.times is not None and counters.fired >= rule.times:
            return False
        if counters.left_of_burst == 0:
            if self._random.random() >= rule.probability:
                return False
            counters.left_of_burst = rule.burst
        counters.left_of_burst -= 1
        counters.fired += 1
        return True

    def skew_ms(self, site: Site) -> float:
        """Returns the offset to add to a record's arrival timestamp."""
        fault = self.draw_one(FaultKind.CLOCK_SKEW, site)
        if fault is None:
            return 0.0
        return fault.ms + self._random.uniform(-fault.spread_ms, fault.spread_ms)

    def as_dict(self) -> dict[str, Any]:
        """Returns the plan in the file format, with how often each rule matched and fired."""
        rules = []
        for rule, counters in zip(self.rules, self._counts, strict=True):
            values = {field.name: getattr(rule, field.name) for field in fields(rule)}
            values["kind"] = rule.kind.value
            rules.append(values | {"matched": counters.matched, "fired": counters.fired})
        return {"seed": self.seed, "fault": rules}


@checked_dataclass(frozen=True, slots=True, config=STRICT)
class _File:
    seed: int = 0
    fault: tuple[Fault, ...] = ()


def fault_plan(values: object) -> FaultPlan:
    """Creates a plan from a parsed file. Raises ``ValueError`` if it is invalid."""
    contents = from_table(_File, values, fault=Fault)
    return FaultPlan(contents.fault, contents.seed)


def read_fault_plan(path: Path) -> FaultPlan:
    """Reads a TOML or JSON file. Raises ``ValueError`` with the file name."""
    return read_table_file(path, fault_plan)
