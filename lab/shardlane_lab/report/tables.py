"""The content of a report's tables, which the text, Markdown and HTML outputs share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace

from shardlane_lab.experiment.file import MAPPING_KINDS
from shardlane_lab.metric import Distribution
from shardlane_lab.report.figures import STATISTICS, Basis, Figure, RunFigures, Statistics
from shardlane_lab.report.words import (
    MARK,
    NOTHING,
    count_text,
    fan_out_notes,
    ms_text,
    run_caption,
    run_title,
    short_names,
)


@dataclass(frozen=True, slots=True)
class Cell:
    text: str
    basis: Basis | None = None
    published: str = ""
    ratio: float | None = None
    telling: bool = True
    """Whether the ratio is meaningful. It is False if it depends on only one or two events."""

    @property
    def mark(self) -> str:
        return MARK if self.basis == "calibrated" else ""


Row = Sequence[Cell]
"""A table row, whose first cell is the row's label."""


@dataclass(frozen=True, slots=True)
class Group:
    title: str
    caption: str
    rows: Sequence[Row]


@dataclass(frozen=True, slots=True, kw_only=True)
class Table:
    name: str
    title: str
    columns: Sequence[str]
    groups: Sequence[Group]
    """One group of rows for each run."""
    note: str = ""

    @property
    def has_marks(self) -> bool:
        return any(cell.mark for group in self.groups for row in group.rows for cell in row)


def cells(*values: str | Cell) -> Row:
    return [Cell(value) if isinstance(value, str) else value for value in values]


def compared(figure: Figure | None, write: Callable[[float | None], str] = ms_text) -> Cell:
    if figure is None:
        return Cell(NOTHING)
    published_text = "" if figure.published is None else write(figure.published)
    return Cell(write(figure.value), figure.basis, published_text, figure.ratio)


def all_tables(runs: Sequence[RunFigures]) -> dict[str, Table]:
    """Returns the tables by name, in reading order. Empty ones are omitted, except the results."""
    tables = [
        results_table(runs),
        _tabulate_medians(runs),
        _tabulate_sends(runs),
        _tabulate_batches(runs),
        _tabulate_minutes(runs),
        _tabulate_gauges(runs),
        _tabulate_subscriptions(runs),
    ]
    return {table.name: table for table in tables if table.groups or table.name == "results"}


def results_table(runs: Sequence[RunFigures]) -> Table:
    return Table(
        name="results",
        title="Latency from arrival to receipt (ms)",
        columns=("consumer", *STATISTICS, "records", "missing", "duplicates", "throttled"),
        groups=_build_groups(
            runs,
            lambda run: [
                cells(
                    consumer.label,
                    *_format_statistics(consumer.latency),
                    replace(compared(consumer.received, count_text), basis=None, ratio=None),
                    compared(consumer.missing, count_text),
                    compared(consumer.duplicates, count_text),
                    compared(consumer.surfaced_throttles, count_text),
                )
                for consumer in run.consumers
            ],
        ),
        note="Throttled calls are counted only if they still failed after the SDK's retries. The "
        "minimum and maximum vary widely between runs. Counts have a ratio only if the run was as "
        "long as the published one.",
    )


def _add_fan_out_note(runs: Sequence[RunFigures], note: str) -> str:
    return " ".join([note, *fan_out_notes([run for run in runs if run.published])])


def _build_groups(
    runs: Sequence[RunFigures], build_rows: Callable[[RunFigures], Iterable[Row]]
) -> Sequence[Group]:
    names = short_names([run.record for run in runs])
    groups = [
        Group(run_title(name, run.record), run_caption(run.record), list(build_rows(run)))
        for name, run in zip(names, runs, strict=True)
    ]
    return [group for group in groups if group.rows]


def _format_statistics(statistics: Statistics) -> Iterable[Cell]:
    for name in STATISTICS:
        yield replace(compared(statistics[name]), telling=name not in ("min", "max"))


def _tabulate_medians(runs: Sequence[RunFigures]) -> Table:
    """Compares medians by consumer kind. The runs are rows if that makes the table narrower."""
    names = short_names([run.record for run in runs])
    kinds = dict.fromkeys(kind for run in runs for kind in run.by_kind) if len(runs) > 1 else ()
    medians = [list(_format_medians([run.by_kind.get(kind) for run in runs])) for kind in kinds]
    if kinds and len("".join(names)) > len("".join(kinds)):
        columns = ("run", *kinds)
        rows = [cells(*row) for row in zip(names, *medians, strict=True)]
    else:
        columns = ("consumer kind", *names)
        rows = [cells(kind, *row) for kind, row in zip(kinds, medians, strict=True)]
    return Table(
        name="differences",
        title="Median latency by run (ms)",
        columns=columns,
        groups=[Group("", "", rows)] if rows else [],
        note="Consumers of the same kind are pooled, and ratios are relative to the first run. "
        "≈ marks a median whose 95% confidence interval overlaps that of the first run.",
    )


def _format_medians(latencies: Sequence[Distribution | None]) -> Iterable[Cell]:
    baseline = latencies[0]
    for index, latency in enumerate(latencies):
        if latency is None or baseline is None or not index:
            yield Cell(ms_text(latency.p50 if latency else None))
            continue
        overlaps = latency.median_overlaps(baseline)
        ratio = None if overlaps or not baseline.p50 else latency.p50 / baseline.p50
        yield Cell(ms_text(latency.p50) + " ≈" * overlaps, ratio=ratio)


def _tabulate_sends(runs: Sequence[RunFigures]) -> Table:
    def build_rows(run: RunFigures) -> Iterable[Row]:
        if run.send_to_arrival["p50"].value is not None:
            first_record = compared(run.first_send_to_arrival)
            yield cells("send → arrival", *_format_statistics(run.send_to_arrival), first_record)
        for consumer in run.consumers:
            if consumer.send_to_receive["p50"].value is not None:
                first_record = Cell(ms_text(consumer.first_send_to_receive_ms))
                yield cells(
                    f"send → {consumer.label}",
                    *_format_statistics(consumer.send_to_receive),
                    first_record,
                )

    return Table(
        name="sends",
        title="Latency from the producer (ms)",
        columns=("path", *STATISTICS, "first record"),
        groups=_build_groups(runs, build_rows),
        note=_add_fan_out_note(
            runs, "Percentiles exclude the first record, which includes connection setup."
        ),
    )


def _tabulate_batches(runs: Sequence[RunFigures]) -> Table:
    def build_rows(run: RunFigures) -> Iterable[Row]:
        for consumer in run.consumers:
            if consumer.kind in MAPPING_KINDS and consumer.batches:
                size = max(consumer.batches, key=lambda size: consumer.batches[size].value or 0)
                share = compared(
                    consumer.batches[size], lambda fraction: f"{100 * (fraction or 0):.1f}"
                )
                yield cells(
                    consumer.label, str(size), share, compared(consumer.largest_batch, count_text)
                )

    return Table(
        name="batches",
        title="Lambda batch sizes",
        columns=("function", "most common size", "% of records", "largest size"),
        groups=_build_groups(runs, build_rows),
    )


def _tabulate_minutes(runs: Sequence[RunFigures]) -> Table:
    def build_rows(run: RunFigures) -> Iterable[Row]:
        for metric in run.minutes:
            values = [*metric.comparable.values()] if run.whole_minutes else []
            run_range = _format_range(min(values), max(values)) if values else NOTHING
            published_range = _format_range(*metric.published) if metric.published else NOTHING
            mean = Cell(ms_text(metric.mean.value), metric.mean.basis, "", metric.mean.ratio)
            yield cells(metric.name, mean, run_range, published_range)

    return Table(
        name="minutes",
        title="Reads, throttles and iterator age per minute",
        columns=("metric", "mean", "range", "published range"),
        groups=_build_groups(runs, build_rows),
        note=_add_fan_out_note(
            runs,
            "Only full minutes count. For a shorter local run, counts are scaled to one minute. "
            "Ratios compare the mean with the middle of the published range.",
        ),
    )


def _format_range(low: float, high: float) -> str:
    return f"{low:,.0f}–{high:,.0f}"


def _tabulate_gauges(runs: Sequence[RunFigures]) -> Table:
    return Table(
        name="gauges",
        title="Worker backlog and lag (ms)",
        columns=(
            "consumer",
            "max queued",
            "lag p50",
            "lag p99",
            "lag max",
            "max unsettled",
            "max keys retrying",
        ),
        groups=_build_groups(
            runs,
            lambda run: [
                cells(
                    gauge.label,
                    count_text(gauge.channel_depth_max),
                    ms_text(gauge.lag_ms.p50),
                    ms_text(gauge.lag_ms.p99),
                    ms_text(gauge.lag_ms.maximum),
                    count_text(gauge.unsettled_max),
                    count_text(gauge.keys_aside_max),
                )
                for gauge in run.gauges
            ],
        ),
        note="Lag is the age of the oldest unsettled record, or how far the reader is behind the "
        "stream if that is greater.",
    )


def _tabulate_subscriptions(runs: Sequence[RunFigures]) -> Table:
    published_counts = {run.published.subscribe_successes for run in runs if run.published}
    return Table(
        name="subscriptions",
        title="SubscribeToShard",
        columns=("consumer", "renewals", "during minutes", "throttled", "max lag (ms)"),
        groups=_build_groups(
            runs,
            lambda run: [
                cells(
                    subscription.label,
                    count_text(sum(subscription.successes.values())),
                    ", ".join(map(str, sorted(subscription.successes))) or NOTHING,
                    compared(subscription.refused, count_text),
                    compared(subscription.behind_ms, count_text),
                )
                for subscription in run.subscriptions
            ],
        ),
        note=" ".join(
            [
                "Renewals are successful calls after the first record was sent.",
                *(
                    f"Successful calls in the published run: {count}."
                    for count in sorted(published_counts)
                ),
            ]
        ),
    )
