"""Computes every figure of a report once, as plain values. Times are in milliseconds.

Each figure has a basis, which states where it comes from:

- ``measured``: it was measured on AWS.
- ``calibrated``: it is drawn from the published distribution, so agreement with that proves
  nothing. This applies to the fan-out delay, the put delay and a standard mapping's rare long
  waits.
- ``predicted``: it results from simulated polling, throttling, batching or parking, so agreement
  supports the model.
- ``local``: the run did not use the published delays.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from shardlane_lab.experiment.published import PublishedRound, Range, published_round
from shardlane_lab.experiment.record import (
    ConsumerRecord,
    Gauge,
    Kind,
    Run,
    RunRecord,
    Sample,
    start_on_aws_ms,
)
from shardlane_lab.metric import Dimensions, Distribution, MinuteStatistic, dimensions, distribution

Basis = Literal["measured", "calibrated", "predicted", "local"]
STATISTICS = ("p50", "p90", "p99", "max", "min")
"""The reported statistics, most important first."""
FAN_OUT: frozenset[Kind] = frozenset({"lambda-efo", "boto3-efo", "shardlane-efo"})
THROTTLED = "Throttled GetRecords"


@dataclass(frozen=True, slots=True)
class Figure:
    value: float | None
    basis: Basis | None = None
    published: float | None = None
    ratio: float | None = None
    """The value divided by the published value, or None if they are not comparable."""
    comparable: bool = True


Statistics = Mapping[str, Figure]
"""A figure for each name in ``STATISTICS``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerFigures:
    """The figures of one consumer. Percentiles count only the first delivery of each record."""

    label: str
    kind: Kind
    received: Figure
    missing: Figure
    duplicates: Figure
    """Repeated deliveries of the same stream record."""
    sent_twice: int
    """Additional copies that the producer's retries wrote to the stream."""
    surfaced_throttles: Figure | None
    """A boto3 poller's throttling errors that remained after the SDK's retries."""
    latency: Statistics
    """The time from arrival in Kinesis to receipt."""
    send_to_receive: Statistics
    """The time from send to receipt. It excludes the first record, which includes connection setup
    and cold caches."""
    first_send_to_receive_ms: float | None
    batches: Mapping[int, Figure]
    """The fraction of records that arrived in batches of each size."""
    largest_batch: Figure


@dataclass(frozen=True, slots=True, kw_only=True)
class MinuteFigures:
    """A CloudWatch metric for each minute of a run."""

    name: str
    values: tuple[float | None, ...]
    comparable: Mapping[int, float]
    """The values that can be compared with the published range, by minute. Only full minutes are
    included. If the run has none, this holds its averages as they are, or its counts if
    ``minute_scale`` can scale them to one minute."""
    mean: Figure
    """The mean of ``comparable``, compared with the middle of the published range."""
    published: Range | None


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionFigures:
    label: str
    successes: Mapping[int, float]
    """The number of successful SubscribeToShard calls in each minute."""
    refused: Figure
    behind_ms: Figure
    """Largest MillisBehindLatest."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GaugeFigures:
    """A summary of a worker's state, which is sampled about once per second."""

    label: str
    channel_depth_max: int
    lag_ms: Distribution
    unsettled_max: int
    keys_aside_max: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFigures:
    record: RunRecord
    published: PublishedRound | None
    consumers: tuple[ConsumerFigures, ...]
    by_kind: Mapping[Kind, Distribution]
    """The time from arrival to receipt, pooled across the consumers of each kind."""
    shards: int
    send_to_arrival: Statistics
    first_send_to_arrival: Figure
    minutes: tuple[MinuteFigures, ...]
    """The per-minute figures of each metric. It is empty if the run has no metrics."""
    whole_minutes: int
    subscriptions: tuple[SubscriptionFigures, ...]
    gauges: tuple[GaugeFigures, ...]
    strangers: Mapping[str, int]
    """The sample counts of labels that ``run.json`` does not list. All figures exclude them."""
    samples: Mapping[str, Sequence[Sample]]
    """The first delivery of each record, by consumer label and in order of receipt, for plots."""
    looks: Mapping[str, Sequence[Gauge]]
    source: Run

    def count(self, kind: Kind) -> int:
        return sum(consumer.kind == kind for consumer in self.consumers)

    @property
    def combined_pollers(self) -> Distribution | None:
        """The latency of the records of all boto3 pollers, if the run has more than one."""
        has_several = self.count("boto3-get-records") > 1
        return self.by_kind.get("boto3-get-records") if has_several else None


def figures(run: Run) -> RunFigures:
    """Computes the figures for a run's report.

    Raises ``ValueError`` if the run names a published round that does not exist.
    """
    record = run.record
    round_ = published_round(record.published_round) if record.published_round else None
    published = round_ or PublishedRound()
    deliveries: defaultdict[str, list[Sample]] = defaultdict(list)
    for sample in sorted(run.samples, key=lambda sample: sample.recv_ms):
        deliveries[sample.label].append(sample)
    samples = {
        consumer.label: first_deliveries(deliveries[consumer.label])
        for consumer in record.consumers
    }
    gauges_by_label = _group_gauges(run)
    return RunFigures(
        record=record,
        published=round_,
        consumers=tuple(
            _summarize_consumer(
                record,
                consumer,
                samples[consumer.label],
                len(deliveries[consumer.label]),
                published,
            )
            for consumer in record.consumers
        ),
        by_kind=_pool_by_kind(record, samples),
        shards=len(
            {sample.shard_id for label_samples in samples.values() for sample in label_samples}
            - {None}
        ),
        **_summarize_sends(record, samples, published),
        minutes=tuple(_summarize_minutes(run, published)) if run.statistics else (),
        whole_minutes=len(full_minutes(run)),
        subscriptions=tuple(_summarize_subscriptions(run, published)) if run.statistics else (),
        gauges=tuple(_summarize_gauges(label, gauges) for label, gauges in gauges_by_label.items()),
        strangers={
            label: len(label_samples)
            for label, label_samples in deliveries.items()
            if label not in samples
        },
        samples=samples,
        looks=gauges_by_label,
        source=run,
    )


def beside(
    value: float | None,
    basis: Basis,
    published: float | None = None,
    *,
    comparable: bool = True,
) -> Figure:
    """Pairs a value with the published one. ``comparable`` is False for a count from a run of a
    different duration."""
    has_ratio = value is not None and published and comparable
    ratio = value / published if has_ratio else None  # type: ignore[operator]
    return Figure(value, None if value is None else basis, published, ratio, comparable)


def basis_of(record: RunRecord, *, drawn: bool = False) -> Basis:
    """Returns where a figure of this run comes from, such as measurement or prediction.

    ``drawn`` is whether the local service samples the delay from the published distribution.
    """
    if record.target == "aws":
        return "measured"
    if record.environment.get("delays") != "measured":
        return "local"
    return "calibrated" if drawn else "predicted"


def first_deliveries(deliveries: Iterable[Sample]) -> tuple[Sample, ...]:
    """Returns the first delivery of each stream record, identified by shard and sequence number.
    Older runs have no sequence numbers, so their records are identified by ``seq`` and arrival."""
    first_by_id: dict[object, Sample] = {}
    for sample in deliveries:
        number = sample.sequence_number
        record_id = (sample.seq, sample.arrival_ms) if number is None else (sample.shard_id, number)
        first_by_id.setdefault(record_id, sample)
    return tuple(first_by_id.values())


# --- consumers --------------------------------------------------------------------------------


def _summarize_consumer(
    record: RunRecord,
    consumer: ConsumerRecord,
    samples: Sequence[Sample],
    deliveries: int,
    published: PublishedRound,
) -> ConsumerFigures:
    label, basis = consumer.label, basis_of(record)
    seqs = {sample.seq for sample in samples}
    same_duration = (
        record.complete and abs(record.seconds - published.seconds) < 0.01 * published.seconds
    )

    def compare(value: float, published_value: float | None) -> Figure:
        return beside(value, basis, published_value, comparable=same_duration)

    sizes = Counter(sample.batch for sample in samples)
    shares = published.records_in_batches_of.get(label, {})
    median = published.send_to_receive_p50.get(label)
    first_record_ms = [sample.send_to_receive_ms for sample in samples if sample.seq == 0]
    return ConsumerFigures(
        label=label,
        kind=consumer.kind,
        received=compare(len(samples), published.records),
        # More records can arrive than were sent, because a put that failed may still be stored.
        missing=compare(max(0, record.sent - len(seqs)), published.missing),
        duplicates=compare(deliveries - len(samples), published.duplicates),
        sent_twice=len(samples) - len(seqs),
        surfaced_throttles=compare(
            consumer.surfaced_throttles, published.surfaced_throttles.get(label)
        )
        if consumer.kind == "boto3-get-records"
        else None,
        latency=_compute_statistics(
            record,
            consumer.kind,
            [sample.arrival_to_receive_ms for sample in samples],
            published.arrival_to_receive.get(label, {}),
            redriven=[sample.arrival_to_receive_ms for sample in samples if sample.redriven],
        ),
        send_to_receive=_compute_statistics(
            record,
            consumer.kind,
            [sample.send_to_receive_ms for sample in samples if sample.seq],
            {} if median is None else {"p50": median},
            redriven=[
                sample.send_to_receive_ms for sample in samples if sample.seq and sample.redriven
            ],
        ),
        first_send_to_receive_ms=min(first_record_ms, default=None),
        batches={
            size: beside(
                records / len(samples),
                basis,
                shares[size] / published.records if size in shares and published.records else None,
            )
            for size, records in sorted(sizes.items())
        },
        largest_batch=beside(max(sizes, default=None), basis, published.largest_batch.get(label)),
    )


def _compute_statistics(
    record: RunRecord,
    kind: Kind | None,
    values: Iterable[float],
    published: Mapping[str, float],
    redriven: Iterable[float] = (),
) -> Statistics:
    """Computes the latency statistics of ``values`` and pairs them with the published ones.

    A ``kind`` of None means that the values are the times from send to arrival. ``redriven`` lists
    the values that include time in the parking lot. A statistic that reaches those values is not
    marked as calibrated, because that time is not sampled from a published distribution.
    """
    latency = distribution(values)
    shortest_redriven = min(redriven, default=math.inf)

    def build_figure(name: str) -> Figure:
        value = None if latency is None else value_of(latency, name)
        is_rare_wait = kind == "lambda-standard" and name in ("p99", "max")
        includes_parking = value is not None and value >= shortest_redriven
        is_calibrated = (kind is None or kind in FAN_OUT or is_rare_wait) and not includes_parking
        return beside(value, basis_of(record, drawn=is_calibrated), published.get(name))

    return {name: build_figure(name) for name in STATISTICS}


def value_of(found: Distribution, name: str) -> float:
    return float(getattr(found, {"max": "maximum", "min": "minimum"}.get(name, name)))


def _pool_by_kind(
    record: RunRecord, samples: Mapping[str, Sequence[Sample]]
) -> Mapping[Kind, Distribution]:
    latencies: defaultdict[Kind, list[float]] = defaultdict(list)
    for consumer in record.consumers:
        latencies[consumer.kind] += [
            sample.arrival_to_receive_ms for sample in samples[consumer.label]
        ]
    distributions = {kind: distribution(values) for kind, values in latencies.items()}
    return {kind: latency for kind, latency in distributions.items() if latency is not None}


def _summarize_sends(
    record: RunRecord, samples: Mapping[str, Sequence[Sample]], published: PublishedRound
) -> dict[str, Any]:
    """Computes the time from send to arrival, counting each record once. Connection setup is not
    modeled, so outside AWS the first record's time describes only this machine."""
    delays_ms = {
        (sample.seq, sample.arrival_ms): sample.send_to_arrival_ms
        for deliveries in samples.values()
        for sample in deliveries
    }
    on_aws = record.target == "aws"
    first_ms = min((delay_ms for (seq, _), delay_ms in delays_ms.items() if seq == 0), default=None)
    later_ms = [delay_ms for (seq, _), delay_ms in delays_ms.items() if seq]
    published_delays = published.send_to_arrival
    return {
        "send_to_arrival": _compute_statistics(record, None, later_ms, published_delays),
        "first_send_to_arrival": beside(
            first_ms,
            "measured" if on_aws else "local",
            published_delays.get("first_record"),
            comparable=on_aws,
        ),
    }


# --- CloudWatch's figures ---------------------------------------------------------------------


def lasted_s(run: Run) -> float:
    """Returns the run's duration. A run that was stopped ends with its last sample."""
    seconds = run.record.seconds
    return seconds if run.record.complete else min(seconds, _find_last_receipt_s(run))


def _find_last_receipt_s(run: Run) -> float:
    start_ms = service_start_ms(run)
    # On AWS, use arrival times, because the receive times come from several different clocks.
    on_aws = run.record.target == "aws"
    times_ms = (sample.arrival_ms if on_aws else sample.recv_ms for sample in run.samples)
    return (max(times_ms, default=start_ms) - start_ms) / 1000


def service_start_ms(run: Run) -> float:
    """Returns the run's start on the clock of the arrival times and the metrics."""
    started_ms = run.record.started_ms
    return start_on_aws_ms(started_ms, run.samples) if run.record.target == "aws" else started_ms


def minute_zero_ms(run: Run) -> float:
    """Returns the start of minute 0. CloudWatch aligns its minutes with the clock."""
    start_ms = service_start_ms(run)
    return start_ms // 60_000 * 60_000 if run.record.target == "aws" else start_ms


def full_minutes(run: Run) -> range:
    """Returns the minutes that the run covers from start to end."""
    start_s = (service_start_ms(run) - minute_zero_ms(run)) / 1000
    return range(math.ceil(start_s / 60), int((start_s + lasted_s(run)) // 60))


def minute_scale(run: Run) -> float:
    """The factor that scales the counts of a run shorter than a minute to one minute. Counts
    from AWS are never scaled, because the mappings also read before and after the run."""
    # Consumers keep reading after the last send, and the first minute includes those reads.
    read_s = max(lasted_s(run), _find_last_receipt_s(run))
    return 60 / read_s if 0 < read_s < 60 and run.record.target != "aws" else 1.0


def _summarize_minutes(run: Run, published: PublishedRound) -> Iterable[MinuteFigures]:
    """Yields the per-minute figures from the stream's and the functions' CloudWatch metrics."""
    record = run.record
    stream = dimensions(StreamName=record.stream)
    whole_minutes = full_minutes(run)
    count = max(1, whole_minutes.stop, 1 + max(row.minute for row in run.statistics))
    counted_minutes = whole_minutes if record.target == "aws" else whole_minutes or range(1)
    for name, metric in (
        (THROTTLED, "ReadProvisionedThroughputExceeded"),
        ("Successful GetRecords", "GetRecords.Success"),
    ):
        rows = by_minute(run, metric, stream)
        values = [rows[minute].sum if minute in rows else 0.0 for minute in range(count)]
        published_range = published.per_minute.get(f"{metric}_sum")
        yield _summarize_metric(
            name, values, counted_minutes, basis_of(record), published_range, minute_scale(run)
        )
    for consumer in record.consumers:
        if consumer.function:
            rows = by_minute(run, "IteratorAge", dimensions(FunctionName=consumer.function))
            ages = [rows[minute].average if minute in rows else None for minute in range(count)]
            kind = consumer.kind
            mapping_type = kind.removeprefix("lambda-")
            published_range = published.per_minute.get(f"IteratorAge_average_{mapping_type}_ms")
            basis = basis_of(record, drawn=kind in FAN_OUT)
            name = f"IteratorAge {consumer.label}, ms"
            yield _summarize_metric(
                name, ages, counted_minutes or range(count), basis, published_range, 1.0
            )


def by_minute(run: Run, name: str, where: Dimensions) -> dict[int, MinuteStatistic]:
    rows = (row for row in run.statistics if row.name == name and row.dimensions == where)
    return {row.minute: row for row in rows}


def _summarize_metric(
    name: str,
    values: Sequence[float | None],
    minutes: range,
    basis: Basis,
    published: Range | None,
    scale: float,
) -> MinuteFigures:
    comparable_values = {
        minute: value * scale for minute in minutes if (value := values[minute]) is not None
    }
    mean = sum(comparable_values.values()) / len(comparable_values) if comparable_values else None
    middle = None if published is None else sum(published) / 2
    return MinuteFigures(
        name=name,
        values=tuple(values),
        comparable=comparable_values,
        mean=beside(mean, basis, middle),
        published=published,
    )


def _summarize_subscriptions(run: Run, published: PublishedRound) -> Iterable[SubscriptionFigures]:
    """Yields the figures of each enhanced fan-out consumer."""
    basis = basis_of(run.record)
    for consumer in run.record.consumers:
        if consumer.efo_consumer is None:
            continue
        metric_dimensions = dimensions(
            StreamName=run.record.stream, ConsumerName=consumer.efo_consumer
        )
        successes = by_minute(run, "SubscribeToShard.Success", metric_dimensions)
        refusals = by_minute(run, "SubscribeToShard.RateExceeded", metric_dimensions)
        lag_rows = by_minute(run, "SubscribeToShardEvent.MillisBehindLatest", metric_dimensions)
        yield SubscriptionFigures(
            label=consumer.label,
            successes={minute: row.sum for minute, row in successes.items() if row.sum},
            refused=beside(
                sum(row.sum for row in refusals.values()), basis, published.subscribe_refusals
            ),
            behind_ms=beside(
                max((row.maximum for row in lag_rows.values()), default=None),
                basis,
                published.behind_latest_max_ms,
            ),
        )


# --- long-running consumers -------------------------------------------------------------------


def _group_gauges(run: Run) -> dict[str, list[Gauge]]:
    gauges_by_label: dict[str, list[Gauge]] = {
        consumer.label: [] for consumer in run.record.consumers
    }
    for gauge in sorted(run.gauges, key=lambda gauge: gauge.at_ms):
        if gauge.label in gauges_by_label:
            gauges_by_label[gauge.label].append(gauge)
    return {label: gauges for label, gauges in gauges_by_label.items() if gauges}


def _summarize_gauges(label: str, gauges: Sequence[Gauge]) -> GaugeFigures:
    lag_ms = distribution(gauge.lag_ms for gauge in gauges)
    assert lag_ms is not None
    return GaugeFigures(
        label=label,
        channel_depth_max=max(gauge.channel_depth for gauge in gauges),
        lag_ms=lag_ms,
        unsettled_max=max(gauge.unsettled for gauge in gauges),
        keys_aside_max=max(gauge.keys_aside for gauge in gauges),
    )
