"""Service metrics of a run: what the local services emit, and the per-minute rows that reports
read. Names, namespaces and dimensions are CloudWatch's own, so that a run on AWS fills the same
rows from ``GetMetricData``."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, dataclass
from fractions import Fraction
from typing import Any

KEPT_VALUES = 500
"""Of a metric and minute: a percentile is exact up to that many values, and beyond them off by no
more than 0.2 % of the ranks."""

Dimensions = tuple[tuple[str, str], ...]
"""Sorted ``(name, value)`` pairs, e.g. ``(("StreamName", "order-events"),)``."""


@dataclass(frozen=True, slots=True)
class Datum:
    """One measured value at ``at_ms`` (epoch milliseconds)."""

    namespace: str
    """``AWS/Kinesis`` or ``AWS/Lambda``."""
    name: str
    dimensions: Dimensions
    value: float
    at_ms: float
    unit: str = "Count"


Observer = Callable[[Datum], None]
"""Told of every datum by whoever measures it; must not block."""


def dimensions(**values: str) -> Dimensions:
    return tuple(sorted(values.items()))


@dataclass(frozen=True, slots=True)
class MinuteStatistic:
    """The data of one metric in one minute; ``minute`` counts from the start of the run."""

    namespace: str
    name: str
    dimensions: Dimensions
    minute: int
    sum: float
    count: int
    minimum: float
    maximum: float
    values: tuple[float, ...] = ()
    """Ascending: every value, or ``KEPT_VALUES`` of them evenly by rank, the smallest and the
    largest among them. Empty where all are equal."""
    unit: str = ""
    """CloudWatch's name of it, such as ``Milliseconds``; empty in runs that kept none."""

    @property
    def average(self) -> float:
        return self.sum / self.count


def per_minute(data: Iterable[Datum], start_ms: float) -> list[MinuteStatistic]:
    """Statistics per metric and minute, sorted; a datum before ``start_ms`` is left out."""
    groups: dict[tuple[str, str, Dimensions, int], list[float]] = {}
    units: dict[tuple[str, str, Dimensions, int], str] = {}
    for datum in data:
        if datum.at_ms < start_ms:
            continue
        minute = int((datum.at_ms - start_ms) // 60_000)
        key = (datum.namespace, datum.name, datum.dimensions, minute)
        groups.setdefault(key, []).append(datum.value)
        units.setdefault(key, datum.unit)
    return [_statistic(key, groups[key], units[key]) for key in sorted(groups)]


def _statistic(
    key: tuple[str, str, Dimensions, int], values: list[float], unit: str
) -> MinuteStatistic:
    values = sorted(values)
    low, high = values[0], values[-1]
    kept = () if low == high else tuple(_evenly(values))
    return MinuteStatistic(*key, sum(values), len(values), low, high, kept, unit)


def _evenly(values: list[float]) -> list[float]:
    if len(values) <= KEPT_VALUES:
        return values
    last = len(values) - 1
    return [values[round(step * last / (KEPT_VALUES - 1))] for step in range(KEPT_VALUES)]


def statistic_values(row: MinuteStatistic) -> dict[str, Any]:
    """For JSON; dimensions as an object."""
    values = asdict(row) | {"dimensions": dict(row.dimensions)}
    return values if row.values else {name: values[name] for name in values if name != "values"}


# --- percentiles, exact by nearest rank: each is a value that was measured ---


def percentile(ordered: Sequence[float], percent: float) -> float:
    """The smallest value that at least ``percent`` % of ``ordered`` (ascending) do not exceed.

    ``percent`` is over 0 and at most 100. Raises ``ValueError`` otherwise, and for no values.
    """
    if not ordered:
        raise ValueError("cannot compute a percentile of no values")
    if not 0 < percent <= 100:
        raise ValueError(f"percent must be greater than 0 and at most 100, got {percent}")
    # A fraction of the decimal text: 99.9 % of 1,000 is rank 999, whatever 99.9 is in binary.
    rank = math.ceil(Fraction(str(percent)) * len(ordered) / 100)
    return ordered[rank - 1]


def median_interval(ordered: Sequence[float]) -> tuple[float, float]:
    """Where the median lies with 95 % confidence, whatever the distribution: the values of
    ``ordered`` (ascending, not empty) at the ranks n/2 ± 0.98·√n. It takes the values as
    independent; with fewer than six it is the whole range, which holds the median less surely.
    """
    half_width = 1.96 * math.sqrt(len(ordered)) / 2
    low = math.floor(len(ordered) / 2 - half_width)
    high = math.ceil(len(ordered) / 2 + half_width) + 1
    return ordered[max(low, 1) - 1], ordered[min(high, len(ordered)) - 1]


@dataclass(frozen=True, slots=True)
class Distribution:
    """What a set of values looks like, in their own unit, with how many there were."""

    count: int
    minimum: float
    p50: float
    p50_interval: tuple[float, float]
    """Where p50 lies with 95 % confidence."""
    p90: float
    p99: float
    maximum: float

    def median_overlaps(self, other: Distribution) -> bool:
        """Whether the confidence intervals of the two medians overlap."""
        (low, high), (other_low, other_high) = self.p50_interval, other.p50_interval
        return low <= other_high and other_low <= high


def distribution(values: Iterable[float]) -> Distribution | None:
    """None for no values. With fewer than 100 values ``p99`` is the maximum: see ``count``."""
    ordered = sorted(values)
    if not ordered:
        return None
    return Distribution(
        count=len(ordered),
        minimum=ordered[0],
        p50=percentile(ordered, 50),
        p50_interval=median_interval(ordered),
        p90=percentile(ordered, 90),
        p99=percentile(ordered, 99),
        maximum=ordered[-1],
    )
