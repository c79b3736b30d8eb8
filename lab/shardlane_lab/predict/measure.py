"""Simulates a group of consumers on the busiest shard and summarizes all seeds."""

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
    """One latency percentile across the seeds."""

    median: float
    low: float
    high: float


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupFigures:
    received_ms: Mapping[str, Band]
    """From arrival to receipt: ``p50``, ``p90`` and ``p99``. Empty if no record arrived."""
    handled_ms: Mapping[str, Band]
    """From arrival to the end of handling."""
    throttled_per_minute: float
    surfaced_per_hour: float
    """Throttling errors that remain after the SDK's retries, per consumer."""
    quota_lowest: int | None
    iterator_age_ms: float | None
    invocations_per_s: float
    """For all functions and shards together."""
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
        max_records = 1_000_000 // group.count  # throttled pollers degrade only after minutes
    load = ShardLoad(
        rate_per_s=rate_per_s,
        # Long enough to drain a retry quota and to see 100 records, but limited for a busy shard.
        seconds=min(max(600.0, 100 / rate_per_s), 7200.0, max(20.0, max_records / rate_per_s)),
        record_bytes=question.record_bytes,
        keys=sizing.busiest_keys,
        pattern="poisson",
        producer="many",
    )
    # Fan-out consumers do not affect each other, so one represents them all.
    simulated = replace(group, count=1, interval_ms=0.0) if group.fans_out else group
    found = _simulate(load, simulated, question.calibration, question.seeds)
    invocations = found.invocations_per_s / sizing.busiest_share * group.count
    return replace(found, invocations_per_s=invocations)


@lru_cache(maxsize=256)
def _simulate(load: ShardLoad, group: Group, calibration: str, seeds: int) -> GroupFigures:
    """Counts the invocations of one function on one shard."""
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
    received, handled, totals = [], [], []
    quotas: list[int] = []
    for seed in range(seeds):
        run = simulate_shard(load, readers, CALIBRATIONS[calibration], seed)
        received.append(_pooled(run, run.latency_ms))
        handled.append(_pooled(run, run.handled_ms))
        totals += [_totals(run, each) for each in run.readings]
        quotas += [each.quota_lowest for each in run.readings if each.quota_lowest is not None]
    total = {name: sum(each[name] for each in totals) for name in totals[0]}
    invocations, consumer_s = total["invocations"], len(totals) * load.seconds
    return GroupFigures(
        received_ms=_bands(received),
        handled_ms=_bands(handled),
        throttled_per_minute=total["throttled_per_minute"] / seeds,
        surfaced_per_hour=total["surfaced"] * 3600 / consumer_s,
        quota_lowest=median_high(quotas) if quotas else None,
        iterator_age_ms=total["age_ms"] / invocations if invocations else None,
        invocations_per_s=invocations / consumer_s,
        busy_ms=total["duration_ms"] / invocations if invocations else 0.0,
        missing=int(total["missing"]),
    )


def _totals(run: ShardRun, reading: Reading) -> dict[str, float]:
    return {
        "throttled_per_minute": run.per_minute(reading.refused_ms),
        "surfaced": len(reading.surfaced_ms),
        "invocations": len(reading.invoked_ms),
        "age_ms": float(reading.iterator_age_ms.sum()),
        "duration_ms": float(reading.duration_ms.sum()),
        "missing": run.missing(reading),
    }


def _pooled(run: ShardRun, latencies: Callable[[Reading], Times]) -> Distribution | None:
    return distribution(
        np.sort(np.concatenate([latencies(each) for each in run.readings])).tolist()
    )


def _bands(seeds: Sequence[Distribution | None]) -> dict[str, Band]:
    return {
        name: Band(median_high(values), min(values), max(values))
        for name in ("p50", "p90", "p99")
        if (values := [getattr(each, name) for each in seeds if each])
    }
