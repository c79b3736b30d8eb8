"""Simulates a group of consumers on the busiest shard with several random seeds, and summarizes the
results."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from statistics import median_high

import numpy as np

from shardlane_lab.metric import Distribution, distribution
from shardlane_lab.predict.group import READS_PER_S, Group
from shardlane_lab.predict.model import (
    CALIBRATIONS,
    Reader,
    Reading,
    ShardLoad,
    ShardRun,
    Times,
    simulate_shard,
)
from shardlane_lab.predict.question import Question
from shardlane_lab.predict.sizing import Sizing


@dataclass(frozen=True, slots=True)
class Band:
    """The median, minimum and maximum of one latency percentile across the simulated runs."""

    median: float
    low: float
    high: float


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupFigures:
    received_ms: Mapping[str, Band]
    """The ``p50``, ``p90`` and ``p99`` latency from arrival to receipt. It is empty if no record
    arrived."""
    handled_ms: Mapping[str, Band]
    """The same percentiles of the latency from arrival to the end of handling."""
    throttled_per_minute: float
    surfaced_per_hour: float
    """Throttling errors that remain after the SDK's retries, per consumer."""
    quota_lowest: int | None
    iterator_age_ms: float | None
    invocations_per_s: float
    """The total invocation rate of all functions on all shards."""
    busy_ms: float
    """The mean duration of an invocation."""
    missing: int

    @property
    def concurrency(self) -> float:
        return self.invocations_per_s * self.busy_ms / 1000.0


def measure(question: Question, sizing: Sizing, group: Group) -> GroupFigures:
    rate_per_s = sizing.rate_per_s
    max_records = 20_000
    if group.kind == "boto3-get-records" and group.count * 1000 > READS_PER_S * group.interval_ms:
        # Simulate more records, because throttled pollers degrade only after several minutes.
        max_records = 1_000_000 // group.count
    load = ShardLoad(
        rate_per_s=rate_per_s,
        # Run long enough to exhaust the SDK's retry quota and to see 100 records. A busy shard gets
        # a shorter run, which limits the number of simulated records.
        seconds=min(max(600.0, 100 / rate_per_s), 7200.0, max(20.0, max_records / rate_per_s)),
        record_bytes=question.record_bytes,
        keys=sizing.busiest_keys,
        pattern="poisson",
        producer="many",
    )
    # Fan-out consumers do not affect each other, so one represents them all.
    simulated_group = replace(group, count=1, interval_ms=0.0) if group.fans_out else group
    figures = _simulate(load, simulated_group, question.calibration, question.seeds)
    invocations = figures.invocations_per_s / sizing.busiest_share * group.count
    return replace(figures, invocations_per_s=invocations)


@lru_cache(maxsize=256)
def _simulate(load: ShardLoad, group: Group, calibration: str, seeds: int) -> GroupFigures:
    """Simulates the group once per seed and summarizes the runs. The resulting invocation rate is
    that of one function on one shard."""
    readers = [
        Reader(
            label=f"{group.kind}-{number}",
            kind=group.kind,
            interval_ms=group.interval_ms,
            handler_ms=group.handler_ms,
            workers=1 if group.is_mapping else group.lanes,
            parallelization=group.lanes if group.is_mapping else 1,
            batch_size=group.batch_size,
            window_ms=group.window_ms,
        )
        for number in range(group.count)
    ]
    receipt_latencies, handling_latencies, totals = [], [], []
    quotas: list[int] = []
    for seed in range(seeds):
        run = simulate_shard(load, readers, CALIBRATIONS[calibration], seed)
        receipt_latencies.append(_pool_latencies(run, run.latency_ms))
        handling_latencies.append(_pool_latencies(run, run.handled_ms))
        totals += [_compute_totals(run, reading) for reading in run.readings]
        quotas += [
            reading.quota_lowest for reading in run.readings if reading.quota_lowest is not None
        ]
    total = {name: sum(reader_totals[name] for reader_totals in totals) for name in totals[0]}
    invocations, consumer_s = total["invocations"], len(totals) * load.seconds
    return GroupFigures(
        received_ms=_compute_bands(receipt_latencies),
        handled_ms=_compute_bands(handling_latencies),
        throttled_per_minute=total["throttled_per_minute"] / seeds,
        surfaced_per_hour=total["surfaced"] * 3600 / consumer_s,
        quota_lowest=median_high(quotas) if quotas else None,
        iterator_age_ms=total["age_ms"] / invocations if invocations else None,
        invocations_per_s=invocations / consumer_s,
        busy_ms=total["duration_ms"] / invocations if invocations else 0.0,
        missing=int(total["missing"]),
    )


def _compute_totals(run: ShardRun, reading: Reading) -> dict[str, float]:
    return {
        "throttled_per_minute": run.per_minute(reading.refused_ms),
        "surfaced": len(reading.surfaced_ms),
        "invocations": len(reading.invoked_ms),
        "age_ms": float(reading.iterator_age_ms.sum()),
        "duration_ms": float(reading.duration_ms.sum()),
        "missing": run.missing(reading),
    }


def _pool_latencies(run: ShardRun, latencies: Callable[[Reading], Times]) -> Distribution | None:
    return distribution(
        np.sort(np.concatenate([latencies(reading) for reading in run.readings])).tolist()
    )


def _compute_bands(seed_latencies: Sequence[Distribution | None]) -> dict[str, Band]:
    return {
        name: Band(median_high(values), min(values), max(values))
        for name in ("p50", "p90", "p99")
        if (values := [getattr(latency, name) for latency in seed_latencies if latency])
    }
