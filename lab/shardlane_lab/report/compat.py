"""Produces the fields of schema 1, the original JSON format of a report.

Each field is also added to the current output, unless that has a field of the same name.
``minutes`` and ``batches`` have changed their type, so only ``--schema 1`` prints their original
form.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from statistics import fmean
from typing import Any

from shardlane_lab.experiment.record import Kind, RunRecord, Sample
from shardlane_lab.metric import Distribution, dimensions, distribution
from shardlane_lab.report.figures import (
    ConsumerFigures,
    GaugeFigures,
    RunFigures,
    SubscriptionFigures,
    by_minute,
    full_minutes,
    lasted_s,
    minute_scale,
)

_Object = dict[str, Any]


def add_first_report_fields(document: _Object, runs: Sequence[RunFigures]) -> None:
    is_schema1 = document["schema"] == 1
    document["median_differences"] = list(_compare_medians(runs)) if len(runs) > 1 else []
    for run, run_json in zip(runs, document["runs"], strict=True):
        run_json |= {
            "pooled": run.by_kind,
            "send": _serialize_sends(run),
            "clocks": list(_describe_clocks(run)),
        }
        if is_schema1:
            run_json["minutes"] = _serialize_minutes(run) if run.minutes else None
        for consumer, values in zip(run.consumers, run_json["consumers"], strict=True):
            latency = _compute_latency(run, consumer.label)
            values["p50_interval_ms"] = latency and latency.p50_interval
            values["send_to_receive_count"] = sum(
                sample.seq != 0 for sample in run.samples[consumer.label]
            )
            if is_schema1:
                values["batches"] = _serialize_batches(consumer) if consumer.batches else None
        for subscription, values in zip(run.subscriptions, run_json["subscriptions"], strict=True):
            values |= _serialize_subscription(run, subscription)
        for gauge, values in zip(run.gauges, run_json["gauges"], strict=True):
            values |= _serialize_gauge(run, gauge)


def _compute_latency(run: RunFigures, label: str) -> Distribution | None:
    return distribution(sample.arrival_to_receive_ms for sample in run.samples.get(label, ()))


def _serialize_sends(run: RunFigures) -> _Object:
    samples = (sample for deliveries in run.samples.values() for sample in deliveries)
    return {
        "to_arrival": run.send_to_arrival,
        "count": len({(sample.seq, sample.arrival_ms) for sample in samples if sample.seq}),
        "first_to_arrival": run.first_send_to_arrival,
        "first_put_ms": run.record.first_put_ms,
    }


def _serialize_batches(consumer: ConsumerFigures) -> _Object:
    record_count = consumer.received.value or 0
    sizes = [
        {"size": size, "records": round((share.value or 0) * record_count), "share": share}
        for size, share in consumer.batches.items()
    ]
    return {"sizes": sizes, "largest": consumer.largest_batch}


def _serialize_minutes(run: RunFigures) -> _Object:
    throttles, successes, *ages = (dict(enumerate(metric.values)) for metric in run.minutes)
    labels = [consumer.label for consumer in run.record.consumers if consumer.function]
    whole_minutes = full_minutes(run.source)
    minutes = [
        {
            "number": number,
            "whole": number in whole_minutes,
            "throttled": throttles.get(number, 0.0),
            "successful": successes.get(number, 0.0),
            "iterator_age_ms": {
                label: age.get(number) for label, age in zip(labels, ages, strict=True)
            },
        }
        for number in range(max(len(throttles), math.ceil(lasted_s(run.source) / 60)))
    ]
    ranges = []
    scales = [minute_scale(run.source)] * 2 + [1.0] * len(ages)
    for metric, scale in zip(run.minutes, scales, strict=True):
        values = metric.comparable.values()
        ranges.append(
            {
                "metric": metric.name,
                "lowest": min(values, default=None),
                "highest": max(values, default=None),
                "mean": metric.mean,
                "published": metric.published,
                "scaled": scale != 1,
            }
        )
    return {"each": minutes, "ranges": ranges}


def _serialize_subscription(run: RunFigures, figures: SubscriptionFigures) -> _Object:
    name = next(
        consumer.efo_consumer
        for consumer in run.record.consumers
        if consumer.label == figures.label
    )
    metric_dimensions = dimensions(StreamName=run.record.stream, ConsumerName=name or "")
    throttle_rows = by_minute(run.source, "SubscribeToShard.RateExceeded", metric_dimensions)
    lag_rows = by_minute(run.source, "SubscribeToShardEvent.MillisBehindLatest", metric_dimensions)
    return {
        "refusals": {minute: row.sum for minute, row in throttle_rows.items() if row.sum},
        "behind_latest_max_ms": {minute: row.maximum for minute, row in lag_rows.items()},
        "total_successes": sum(figures.successes.values()),
        "total_refusals": figures.refused,
        "furthest_behind": figures.behind_ms,
    }


def _serialize_gauge(run: RunFigures, figures: GaugeFigures) -> _Object:
    return {
        "looks": figures.lag_ms.count,
        "depth_mean": fmean(gauge.channel_depth for gauge in run.looks[figures.label]),
        "depth_max": figures.channel_depth_max,
        "lag_p50_ms": figures.lag_ms.p50,
        "lag_p99_ms": figures.lag_ms.p99,
        "lag_max_ms": figures.lag_ms.maximum,
    }


def _describe_clocks(run: RunFigures) -> Iterator[_Object]:
    """Yields, for each kind of latency, the clocks that measured its start and end. It also counts
    negative latencies, which reveal clock skew."""
    samples: defaultdict[str, list[Sample]] = defaultdict(list)
    for sample in run.source.samples:
        samples[sample.label].append(sample)
    for start, end in (("send", "arrival"), ("arrival", "receive"), ("send", "receive")):
        groups: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
        for consumer in run.consumers:
            if samples[consumer.label]:
                names = _name_clocks(run.record, consumer.kind)
                groups[names[start], names[end]].append(consumer.label)
        for clocks, labels in groups.items():
            attribute = f"{start}_to_{end}_ms"
            values = [getattr(sample, attribute) for label in labels for sample in samples[label]]
            yield {
                "difference": f"{start} → {end}",
                "clocks": clocks,
                "labels": labels,
                "count": len(values),
                "smallest_ms": min(values),
                "negatives": sum(value < 0 for value in values),
                "crosses_clocks": clocks[0] != clocks[1],
            }


def _name_clocks(record: RunRecord, kind: Kind) -> dict[str, str]:
    if record.target != "aws":
        name = "this machine" if record.target == "local" else "virtual"
        return dict.fromkeys(("send", "arrival", "receive"), name)
    return {
        "send": "producing function"
        if record.environment.get("load") == "region"
        else "workstation",
        "arrival": "Kinesis",
        "receive": "function" if kind.startswith("lambda-") else "workstation",
    }


def _compare_medians(runs: Sequence[RunFigures]) -> Iterator[_Object]:
    """Yields rows that compare the runs' median latencies. There is one row per consumer label, and
    then one per consumer kind whose labels differ between the runs."""
    kinds = {consumer.label: consumer.kind for run in runs for consumer in run.consumers}

    def labels_differ(kind: Kind) -> bool:
        labels = {
            tuple(consumer.label for consumer in run.consumers if consumer.kind == kind)
            for run in runs
        }
        return len(labels - {()}) > 1

    for label, kind in kinds.items():
        latencies = [_compute_latency(run, label) for run in runs]
        if sum(map(bool, latencies)) > 1 or not labels_differ(kind):
            yield _build_median_row(label, latencies)
    for kind in filter(labels_differ, dict.fromkeys(kinds.values())):
        yield _build_median_row(f"all {kind}", [run.by_kind.get(kind) for run in runs])


def _build_median_row(name: str, latencies: Sequence[Distribution | None]) -> _Object:
    baseline, *later_latencies = latencies
    return {
        "name": name,
        "medians": [
            latency and {"p50_ms": latency.p50, "interval_ms": latency.p50_interval}
            for latency in latencies
        ],
        "clear": [
            baseline and latency and not latency.median_overlaps(baseline)
            for latency in later_latencies
        ],
        "from_first_ms": [
            baseline and latency and latency.p50 - baseline.p50 for latency in later_latencies
        ],
        "ratios_to_first": [
            latency.p50 / baseline.p50 if latency and baseline and baseline.p50 else None
            for latency in later_latencies
        ],
    }
