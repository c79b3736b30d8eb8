"""Scores each fitted parameter, and nearby values, against round 1 of the published measurement."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from statistics import fmean, median, pstdev
from typing import Any

from shardlane_lab.experiment.published import published_round
from shardlane_lab.metric import percentile
from shardlane_lab.predict.model import H0, simulate_shard
from shardlane_lab.predict.seeds import MapSeeds, round_inputs

MAX_SEEDS = 20
MIN_DEVIATION = 0.005
"""The lower bound of the standard deviation that scales a score. Each published figure comes from
one run, so differences below 0.5% are not meaningful."""

FITTED: Sequence[tuple[str, Sequence[float], str, Sequence[int]]] = (
    ("delays.visibility_base_ms", (11, 16, 21, 26, 31), "boto3-get-records", (50,)),
    ("polling.interval_s", (0.9, 0.95, 0.995, 1.05), "lambda-standard", (50, 90)),
    ("polling.hiccup_probability", (0.0, 0.01, 0.02, 0.03, 0.04), "lambda-standard", (99, 100)),
    ("polling.hiccup_mean_s", (0.4, 0.6, 0.85, 1.1), "lambda-standard", (99, 100)),
    ("delays.push_base_ms", (14, 16, 17.5, 19), "lambda-efo", (50, 90, 99)),
    ("delays.push_spread_ms", (96, 99, 102, 105), "lambda-efo", (50, 90, 99)),
    ("delays.push_client_ms", (3.5, 5.5, 7.5, 9.5), "boto3-efo", (50, 90)),
    ("delays.push_client_tail_share", (0.0, 0.04, 0.08, 0.12), "boto3-efo", (99,)),
    ("retries.backoff_factor", (1, 1.15, 1.29, 1.4, 1.55), "boto3-get-records", (50, 90, 99, 100)),
)
"""The parameter, the values to try, and the consumer and percentiles that it affects."""


def fit_scores(seeds: int, map_seeds: MapSeeds = map) -> Iterator[dict[str, Any]]:
    """Yields one JSON object per parameter. A lower score is a better fit."""
    load, all_readers = round_inputs("1")
    for path, values, label, percents in FITTED:
        section, name = path.split(".")
        settings = getattr(H0, section)
        (reader,) = (reader for reader in all_readers if reader.label == label)
        readers = (
            [peer for peer in all_readers if peer.shares_reads] if reader.shares_reads else [reader]
        )
        scores = {}
        for value in values:
            parameters = replace(H0, **{section: replace(settings, **{name: value})})
            simulate = partial(simulate_shard, load, readers, parameters)
            latencies = [
                sorted(run.latency_ms(run.readings[readers.index(reader)]).tolist())
                for run in map_seeds(simulate, range(min(seeds, MAX_SEEDS)))
            ]
            scores[value] = fmean(
                _compute_deviation(latencies, label, percent) ** 2 for percent in percents
            )
        yield {
            "value": name,
            "used": float(getattr(settings, name)),
            "best_on_round_1": min(scores, key=scores.__getitem__),
            "scores": {f"{value:g}": score for value, score in scores.items()},
        }


def _compute_deviation(latencies: Sequence[Sequence[float]], label: str, percent: int) -> float:
    """The distance from the published percentile, in standard deviations across the seeds."""
    name = "max" if percent == 100 else f"p{percent}"
    published_ms = published_round("1").arrival_to_receive[label][name]
    log_ratios = [
        math.log(percentile(run_latencies, percent) / published_ms) for run_latencies in latencies
    ]
    return median(log_ratios) / max(pstdev(log_ratios), MIN_DEVIATION)
