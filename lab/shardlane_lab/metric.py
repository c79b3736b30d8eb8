"""The metric values that the local services emit, and the per-minute statistics for reports.

The names, namespaces and dimensions match CloudWatch's, so a run on AWS can fill the same
statistics from ``GetMetricData``.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass
from fractions import Fraction
from itertools import accumulate, pairwise
from typing import Any

KEPT_VALUES = 500
"""The maximum number of values that are stored for each metric and minute.

Percentiles are exact up to this many values. With more values, a percentile's rank is off by at
most 0.2% of the count.
"""

Dimensions = tuple[tuple[str, str], ...]
"""Sorted ``(name, value)`` pairs, e.g. ``(("StreamName", "order-events"),)``."""


@dataclass(frozen=True, slots=True)
class Datum:
    """One measured value at ``at_ms`` (epoch milliseconds)."""

    namespace: str
    """The CloudWatch namespace, such as ``AWS/Kinesis`` or ``AWS/Lambda``."""
    name: str
    dimensions: Dimensions
    value: float
    at_ms: float
    unit: str = "Count"


Observer = Callable[[Datum], None]
"""A callback that receives each measured value. The callback must not block."""


def dimensions(**values: str) -> Dimensions:
    return tuple(sorted(values.items()))


@dataclass(frozen=True, slots=True)
class MinuteStatistic:
    """The statistics of one metric for one minute. ``minute`` counts from the start of the run."""

    namespace: str
    name: str
    dimensions: Dimensions
    minute: int
    sum: float
    count: int
    minimum: float
    maximum: float
    values: tuple[float, ...] = ()
    """A sample of the minute's values in ascending order, or empty if all values are equal.

    If there are more than ``KEPT_VALUES`` values, the sample has that many, evenly spaced by rank
    and including the minimum and maximum. Otherwise, it has all the values.
    """
    unit: str = ""
    """The CloudWatch unit, such as ``Milliseconds``. It is empty if the run stored no unit."""

    @property
    def average(self) -> float:
        return self.sum / self.count


def per_minute(data: Iterable[Datum], start_ms: float) -> list[MinuteStatistic]:
    """Returns sorted statistics for each metric and minute, ignoring data before ``start_ms``."""
    groups: dict[tuple[str, str, Dimensions, int], list[float]] = {}
    units: dict[tuple[str, str, Dimensions, int], str] = {}
    for datum in data:
        if datum.at_ms < start_ms:
            continue
        minute = int((datum.at_ms - start_ms) // 60_000)
        key = (datum.namespace, datum.name, datum.dimensions, minute)
        groups.setdefault(key, []).append(datum.value)
        units.setdefault(key, datum.unit)
    return [_compute_statistic(key, groups[key], units[key]) for key in sorted(groups)]


def _compute_statistic(
    key: tuple[str, str, Dimensions, int], values: list[float], unit: str
) -> MinuteStatistic:
    values = sorted(values)
    low, high = values[0], values[-1]
    sample = () if low == high else tuple(_sample_evenly(values))
    return MinuteStatistic(*key, sum(values), len(values), low, high, sample, unit)


def _sample_evenly(values: list[float]) -> list[float]:
    if len(values) <= KEPT_VALUES:
        return values
    last_index = len(values) - 1
    return [values[round(step * last_index / (KEPT_VALUES - 1))] for step in range(KEPT_VALUES)]


def statistic_values(row: MinuteStatistic) -> dict[str, Any]:
    """Returns a row as a dictionary for JSON output, with the dimensions as a nested object."""
    values = asdict(row) | {"dimensions": dict(row.dimensions)}
    return values if row.values else {name: values[name] for name in values if name != "values"}


# --- percentiles, exact by nearest rank: each is a value that was measured ---


def percentile(ordered: Sequence[float], percent: float) -> float:
    """Returns the nearest-rank percentile of ``ordered``, which must be in ascending order.

    Raises ``ValueError`` if there are no values, or unless ``percent`` is greater than 0 and at
    most 100.
    """
    return ordered[_nearest_rank(len(ordered), percent) - 1]


def combined_percentile(rows: Iterable[MinuteStatistic], percent: float) -> float:
    """Returns the nearest-rank percentile of all values of several minutes.

    Each minute is weighted by its count, because a busy minute stores only a sample of its values.
    """
    weighted = sorted(pair for row in rows for pair in _weigh_values(row))
    ranks = list(accumulate(weight for _, weight in weighted))
    rank = _nearest_rank(max(ranks, default=0), percent)
    return weighted[bisect_left(ranks, rank)][0]


def _weigh_values(row: MinuteStatistic) -> Iterator[tuple[float, int]]:
    """Pairs each stored value with the number of measured values that it represents."""
    values = row.values or (row.minimum,)  # A row omits its values if they are all equal.
    ranks = (math.ceil(row.count * step / len(values)) for step in range(len(values) + 1))
    return zip(values, (high - low for low, high in pairwise(ranks)), strict=True)


def _nearest_rank(count: int, percent: float) -> int:
    if not count:
        raise ValueError("cannot compute a percentile of no values")
    if not 0 < percent <= 100:
        raise ValueError(f"percent must be greater than 0 and at most 100, got {percent}")
    # An exact fraction avoids floating-point error: 99.9% of 1,000 values must be rank 999.
    return math.ceil(Fraction(str(percent)) * count / 100)


def median_interval(ordered: Sequence[float]) -> tuple[float, float]:
    """Returns a distribution-free 95% confidence interval for the median.

    ``ordered`` must be ascending and not empty. The bounds are its values at the ranks n/2 ±
    0.98·√n, which assumes that the values are independent. With fewer than six values, the interval
    is the whole range, and the confidence is below 95%.
    """
    half_width = 1.96 * math.sqrt(len(ordered)) / 2
    low_rank = math.floor(len(ordered) / 2 - half_width)
    high_rank = math.ceil(len(ordered) / 2 + half_width) + 1
    return ordered[max(low_rank, 1) - 1], ordered[min(high_rank, len(ordered)) - 1]


@dataclass(frozen=True, slots=True)
class Distribution:
    """The count, extremes and percentiles of a set of values, in the unit of the values."""

    count: int
    minimum: float
    p50: float
    p50_interval: tuple[float, float]
    """The 95% confidence interval of the median."""
    p90: float
    p99: float
    maximum: float

    def median_overlaps(self, other: Distribution) -> bool:
        """Whether the confidence intervals of the two medians overlap."""
        (low, high), (other_low, other_high) = self.p50_interval, other.p50_interval
        return low <= other_high and other_low <= high


def distribution(values: Iterable[float]) -> Distribution | None:
    """Returns summary statistics of the values, or None if there are no values.

    With fewer than 100 values, ``p99`` equals the maximum.
    """
    sorted_values = sorted(values)
    if not sorted_values:
        return None
    return Distribution(
        count=len(sorted_values),
        minimum=sorted_values[0],
        p50=percentile(sorted_values, 50),
        p50_interval=median_interval(sorted_values),
        p90=percentile(sorted_values, 90),
        p99=percentile(sorted_values, 99),
        maximum=sorted_values[-1],
    )
