"""Validates the model against the published measurement. The model is fitted to Round 1, and must
predict Round 2."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from itertools import groupby
from statistics import median
from typing import Any

from shardlane_cli.common.terminal import pluralize
from shardlane_lab.experiment.published import FAN_OUT_NOTE, PublishedRound, published_round
from shardlane_lab.experiment.record import Kind
from shardlane_lab.metric import distribution, percentile
from shardlane_lab.predict.model import (
    CALIBRATIONS,
    Reader,
    ShardRun,
    simulate_shard,
)
from shardlane_lab.predict.seeds import MapSeeds, round_inputs

STATISTICS = {"p50": "p50", "p90": "p90", "p99": "p99", "max": "maximum"}
"""Maps the published names of the statistics to the attributes of ``Distribution``."""

BOUNDS: Mapping[Kind, Mapping[str, float]] = {
    "lambda-efo": {"p50": 0.05, "p90": 0.05, "p99": 0.10},
    "boto3-efo": {"p50": 0.05, "p90": 0.05, "p99": 0.10},
    "lambda-standard": {"p50": 0.10, "p90": 0.10},
    "boto3-get-records": {"p50": 0.15, "p90": 0.20, "p99": 0.20, "max": 0.30},
}
"""The allowed relative deviation of the median across seeds. The bounds for pollers apply only to
Round 2 with H1."""
SURFACED_FACTOR = 2.0
"""The factor by which the pollers' total throttling errors can deviate in Round 2 with H1."""

NOT_GATED = (
    "Fan-out maximums depend on one or two records in 3,000.",
    "The p99 and maximum of a standard mapping depend on a few delayed polls.",
    "Pollers are checked only in round 2 with H1.",
    "The throttling errors of a single poller depend on when its retry quota runs out.",
    "The published 383 successful reads per minute exceed the limit of 5 per second.",
)
"""The reasons why some figures are shown but not checked."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Compared:
    """A simulated figure across all seeds, compared with the published value or range."""

    round: str
    calibration: str
    label: str
    name: str
    """A statistic such as ``p50``, or the name of a count."""
    median: float
    low: float
    high: float
    """``low`` and ``high`` are the 5th and 95th percentiles across the seeds."""
    published: tuple[float, float]
    """The published range. Its ends are equal if a single value was published."""
    allowed: tuple[float, float] | None
    """The accepted range of the median, or None if the figure is not checked."""

    @property
    def ratio(self) -> float | None:
        """The median divided by the published value, if a single nonzero value was published."""
        low, high = self.published
        return self.median / low if low and low == high else None

    @property
    def holds(self) -> bool:
        return self.allowed is None or self.allowed[0] <= self.median <= self.allowed[1]


def validate(
    seeds: int, on_progress: Callable[[float], None] = lambda _: None, map_seeds: MapSeeds = map
) -> list[Compared]:
    """Simulates both rounds with each calibration and compares the results with the published
    figures. ``on_progress`` is called with the completed fraction."""
    cells: list[Compared] = []
    pairs = [(name, calibration) for calibration in CALIBRATIONS for name in ("1", "2")]
    for pairs_done, (name, calibration) in enumerate(pairs):
        load, readers = round_inputs(name)
        runs = []
        simulate = partial(simulate_shard, load, readers, CALIBRATIONS[calibration])
        for run in map_seeds(simulate, range(seeds)):
            runs.append(run)
            on_progress((pairs_done + len(runs) / seeds) / len(pairs))
        cells += _compare_round(name, calibration, readers, runs)
    return cells


def _compare_round(
    round_: str, calibration: str, readers: Sequence[Reader], runs: Sequence[ShardRun]
) -> Iterator[Compared]:
    published = published_round(round_)
    predicted = round_ == "2" and calibration == "H1"
    figures = [
        *_collect_latencies(readers, runs, published, predicted=predicted),
        *_collect_counts(runs, published, predicted=predicted),
    ]
    for label, name, values, published_range, allowed_range in figures:
        sorted_values = sorted(values)
        yield Compared(
            round=round_,
            calibration=calibration,
            label=label,
            name=name,
            median=median(sorted_values),
            low=percentile(sorted_values, 5),
            high=percentile(sorted_values, 95),
            published=published_range,
            allowed=allowed_range,
        )


_Figure = tuple[str, str, list[float], tuple[float, float], tuple[float, float] | None]
"""A label, a name, each run's value, the published range and the accepted range."""


def _collect_latencies(
    readers: Sequence[Reader],
    runs: Sequence[ShardRun],
    published: PublishedRound,
    *,
    predicted: bool,
) -> Iterator[_Figure]:
    """Yields the latency figures. Readers of one kind are interchangeable in the model, so each
    published reader is compared with all of them. Three pollers thus triple the sample size."""
    latencies_by_kind = {
        kind: [
            distribution(run.latency_ms(reading).tolist())
            for run in runs
            for reading in run.readings
            if reading.reader.kind == kind
        ]
        for kind in {reader.kind for reader in readers}
    }
    for reader in readers:
        for name, attribute in STATISTICS.items():
            target = published.arrival_to_receive[reader.label][name]
            tolerance = BOUNDS[reader.kind].get(name)
            if reader.kind == "boto3-get-records" and not predicted:
                tolerance = None
            allowed_range = (
                None if tolerance is None else (target * (1 - tolerance), target * (1 + tolerance))
            )
            values = [
                float(getattr(latency, attribute)) for latency in latencies_by_kind[reader.kind]
            ]
            yield reader.label, name, values, (target, target), allowed_range


def _collect_counts(
    runs: Sequence[ShardRun], published: PublishedRound, *, predicted: bool
) -> Iterator[_Figure]:
    ranges = published.per_minute

    def count_per_minute(name: str) -> list[float]:
        return [
            sum(run.per_minute(getattr(reading, name)) for reading in run.readings) for run in runs
        ]

    throttle_range = ranges["ReadProvisionedThroughputExceeded_sum"]
    allowed_range = throttle_range if predicted else None
    yield (
        "all readers",
        "throttles/min",
        count_per_minute("refused_ms"),
        throttle_range,
        allowed_range,
    )
    surfaced_errors = float(sum(published.surfaced_throttles.values()))
    allowed_range = (
        (surfaced_errors / SURFACED_FACTOR, surfaced_errors * SURFACED_FACTOR)
        if predicted
        else None
    )
    values = [float(sum(len(reading.surfaced_ms) for reading in run.readings)) for run in runs]
    yield "pollers", "surfaced", values, (surfaced_errors, surfaced_errors), allowed_range
    success_range = ranges["GetRecords.Success_sum"]
    yield "all readers", "successes/min", count_per_minute("answered_ms"), success_range, None
    ages = [
        float(reading.iterator_age_ms.mean())
        for run in runs
        for reading in run.readings
        if reading.reader.kind == "lambda-standard"
    ]
    age_range = ranges["IteratorAge_average_standard_ms"]
    yield "lambda-standard", "iterator age", ages, age_range, None


# --- output -----------------------------------------------------------------------------------

_ROUNDS = {"1": "Round 1 (used for fitting)", "2": "Round 2 (predicted)"}
_BACKOFFS = {"H0": "botocore's backoff", "H1": "1.29 times botocore's backoff, tuned on round 2"}
_NAMES = {"surfaced": "throttling errors", "iterator age": "iterator age (ms)"} | {
    name: f"{name} (ms)" for name in STATISTICS
}


def as_json(cells: Sequence[Compared], seeds: int, scores: Sequence[Mapping[str, Any]]) -> str:
    failures = [cell for cell in cells if not cell.holds]
    document = {
        "seeds": seeds,
        "holds": not failures,
        "gated": sum(cell.allowed is not None for cell in cells),
        "failed": [
            f"{cell.round}/{cell.calibration}/{cell.label}/{cell.name}" for cell in failures
        ],
        "cells": [asdict(cell) | {"ratio": cell.ratio, "holds": cell.holds} for cell in cells],
        "calibration": scores,
        "not_gated": NOT_GATED,
        "note": FAN_OUT_NOTE,
    }
    return json.dumps(document, indent=2) + "\n"


def as_text(cells: Sequence[Compared], seeds: int) -> str:
    """Formats the results for a terminal with 100 columns."""
    lines = [f"Simulated values are medians of {pluralize(seeds, 'run')}.", FAN_OUT_NOTE, ""]
    for (round_, calibration), group in groupby(cells, lambda cell: (cell.round, cell.calibration)):
        lines += [
            f"{_ROUNDS[round_]} with {calibration}: {_BACKOFFS[calibration]}",
            f"{'published':>49}{'simulated':>10}{'p5–p95':>14}{'ratio':>7}  accepted range",
            *map(_format_row, group),
            "",
        ]
    lines += ["Why some rows are not checked:", *(f"  {reason}" for reason in NOT_GATED), ""]
    checks = sum(cell.allowed is not None for cell in cells)
    failures = [
        f"  round {cell.round} {cell.calibration}: {cell.label} {_NAMES.get(cell.name, cell.name)}"
        for cell in cells
        if not cell.holds
    ]
    verdict = (
        f"{len(failures)} of {checks} checks failed:"
        if failures
        else f"All {checks} checks passed."
    )
    return "\n".join([*lines, verdict, *failures, ""])


def _format_row(cell: Compared) -> str:
    ratio = "" if cell.ratio is None else f"{cell.ratio:.2f}"
    verdict = (
        f"{_format_range(cell.allowed)} {'ok' if cell.holds else 'FAIL'}" if cell.allowed else ""
    )
    return (
        f"  {cell.label:<20}{_NAMES.get(cell.name, cell.name):<17}"
        f"{_format_range(cell.published):>10}"
        f"{cell.median:>10,.0f}{_format_range((cell.low, cell.high)):>14}{ratio:>7}  {verdict}"
    ).rstrip()


def _format_range(values: tuple[float, float]) -> str:
    low, high = (f"{value:,.0f}" for value in values)
    return low if low == high else f"{low}–{high}"
