"""The report as one HTML page without scripts or external resources. This module prepares the
values, and ``page.html`` lays them out."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from shardlane_lab.experiment.file import MAPPING_KINDS
from shardlane_lab.report.figures import THROTTLED, RunFigures, service_start_ms
from shardlane_lab.report.plots import (
    ALARM,
    COLOUR_STYLE,
    KINDS,
    MUTED,
    SERIES,
    Stroke,
    batch_plot,
    distribution_plot,
    gauge_plot,
    latency_span,
    latency_text,
    minute_plot,
    strokes,
    time_plot,
)
from shardlane_lab.report.poison import (
    NAMES,
    PoisonFigures,
    poison_conditions,
    poison_finding,
    poison_harm,
    poison_table,
)
from shardlane_lab.report.poison_plots import poison_plot
from shardlane_lab.report.tables import all_tables
from shardlane_lab.report.words import (
    MARK_NOTE,
    count_text,
    delivery,
    duration_text,
    fan_out_notes,
    finding,
    ms_text,
    notes,
    run_title,
    short_names,
)


@dataclass(frozen=True, slots=True)
class Panel:
    """A plot with its title and caption."""

    name: str
    caption: str
    drawn: str
    stroke: Stroke | None = None


def template(name: str) -> Callable[..., str]:
    """Returns the render function of a page template. All templates share one style."""
    environment = Environment(
        loader=PackageLoader("shardlane_lab.report", "."),
        autoescape=True,
        trim_blocks=True,
        lstrip_blocks=True,
        undefined=StrictUndefined,
    )
    return environment.get_template(name, globals={"colours": Markup(COLOUR_STYLE)}).render


def page_report(runs: Sequence[RunFigures], poison: PoisonFigures | None = None) -> str:
    names = short_names([run.record for run in runs])
    return template("page.html")(
        title=", ".join([*names, *(["one failing key"] if poison else [])]),
        titles=[run_title(name, run.record) for name, run in zip(names, runs, strict=True)],
        finding=finding(runs),
        delivery=delivery(runs),
        fan_out_note="".join(fan_out_notes(runs)),
        published=any(run.published for run in runs),
        tables=all_tables(runs),
        mark_note=MARK_NOTE,
        notes=[notes(run) for run in runs],
        strokes={label: stroke for run in runs for label, stroke in _assign_strokes(run).items()},
        plots=_draw_plots(runs),
        set_up=[_describe_setup(run) for run in runs],
        poison=None if poison is None else _build_poison_context(poison),
    )


def _assign_strokes(run: RunFigures) -> Mapping[str, Stroke]:
    return strokes(run.record.consumers)


def _build_poison_context(figures: PoisonFigures) -> Mapping[str, Any]:
    return {
        "finding": poison_finding(figures),
        "conditions": f"{poison_harm(figures)} {poison_conditions(figures)}",
        "others": f"{figures.setting.keys - 1:,}",
        "dots": (SERIES[0].variable, ALARM.variable),
        "panels": [
            Panel(NAMES[result.policy], result.caption, poison_plot(figures, result))
            for result in figures.policies[1:]
        ],
        "table": poison_table(figures),
    }


def _draw_plots(runs: Sequence[RunFigures]) -> Mapping[str, Sequence[Sequence[Panel]]]:
    """Returns the panels by section and then by run, omitting empty sections."""
    span = latency_span(_collect_latencies(runs))
    draw_functions = {
        "distribution": lambda run, name: _draw_distribution(run, span, name),
        "time": lambda run, name: _draw_latency_over_time(run, span, name),
        "batches": _draw_batches,
        "minutes": lambda run, name: _draw_reads(run, runs, name),
        "gauges": _draw_gauges,
    }
    panels_by_section = {
        section: [list(draw(run, f"{section}-{number}")) for number, run in enumerate(runs)]
        for section, draw in draw_functions.items()
    }
    return {section: panels for section, panels in panels_by_section.items() if any(panels)}


def _collect_latencies(runs: Sequence[RunFigures]) -> Iterable[float]:
    """Yields every latency that the shared axis must include, also the published percentiles."""
    for run in runs:
        for samples in run.samples.values():
            yield from (sample.arrival_to_receive_ms for sample in samples)
        for consumer in run.consumers:
            published_ms = (consumer.latency[name].published for name in ("p50", "p90", "p99"))
            yield from filter(None, published_ms)


def _draw_distribution(run: RunFigures, span: tuple[float, float], name: str) -> Iterable[Panel]:
    if run.by_kind:
        yield Panel("", "", distribution_plot(run, span, name))


def _draw_latency_over_time(
    run: RunFigures, span: tuple[float, float], name: str
) -> Iterable[Panel]:
    record, start_ms = run.record, service_start_ms(run.source)
    for index, consumer in enumerate(run.consumers):
        label, p50, p99 = consumer.label, consumer.latency["p50"], consumer.latency["p99"]
        if p50.value is None or p99.value is None:
            continue
        dots = [
            ((sample.arrival_ms - start_ms) / 1000, sample.arrival_to_receive_ms)
            for sample in run.samples[label]
        ]
        stroke = _assign_strokes(run)[label]
        svg = time_plot(dots, stroke.colour, record.seconds, span, f"{name}-{index}")
        caption = f"p50 {duration_text(p50.value)}, p99 {duration_text(p99.value)}"
        yield Panel(label, caption, svg, stroke)


def _draw_batches(run: RunFigures, name: str) -> Iterable[Panel]:
    for index, consumer in enumerate(run.consumers):
        if consumer.kind in MAPPING_KINDS and consumer.batches:
            stroke = _assign_strokes(run)[consumer.label]
            shares = {size: share.value or 0.0 for size, share in consumer.batches.items()}
            published_shares = {
                size: share.published for size, share in consumer.batches.items() if share.published
            }
            svg = batch_plot(shares, published_shares, stroke.colour, f"{name}-{index}")
            caption = f"largest {count_text(consumer.largest_batch.value)}"
            yield Panel(consumer.label, caption, svg, stroke)


def _draw_reads(run: RunFigures, runs: Sequence[RunFigures], name: str) -> Iterable[Panel]:
    for index, metric in enumerate(run.minutes[:2]):
        run_metrics = [other_run.minutes[index] for other_run in runs if other_run.minutes]
        axis_max = max(
            value or 0
            for run_metric in run_metrics
            for value in (
                *run_metric.comparable.values(),
                *(run_metric.published or run_metric.values),
            )
        )
        colour = KINDS["boto3-get-records"] if metric.name == THROTTLED else MUTED
        svg = minute_plot(metric, axis_max, colour, f"{name}-{index}")
        mean = f"mean {ms_text(metric.mean.value)} per minute"
        yield Panel(metric.name, mean if metric.comparable else "no full minute", svg)


def _draw_gauges(run: RunFigures, name: str) -> Iterable[Panel]:
    for index, (label, gauges) in enumerate(run.looks.items()):
        stroke, seconds = _assign_strokes(run)[label], run.record.seconds
        for gauge_name, format_tick, values in (
            ("queued", lambda value, _: f"{value:g}", [gauge.channel_depth for gauge in gauges]),
            ("lag", latency_text, [gauge.lag_ms for gauge in gauges]),
        ):
            times_s = [(gauge.at_ms - run.record.started_ms) / 1000 for gauge in gauges]
            points = list(zip(times_s, values, strict=True))
            max_text = (
                duration_text(max(values)) if gauge_name == "lag" else count_text(max(values))
            )
            caption = f"max {gauge_name}: {max_text}"
            plot_id = f"{name}-{gauge_name}-{index}"
            svg = gauge_plot(
                points, stroke.colour, seconds, format_tick, plot_id, f"{label}: {caption}"
            )
            yield Panel(label, caption, svg, stroke)


def _describe_setup(run: RunFigures) -> Sequence[tuple[str, str]]:
    record = run.record
    start_time = datetime.fromtimestamp(record.started_ms / 1000, UTC)
    return [
        ("target", record.target),
        ("stream", record.stream),
        ("resends", count_text(record.resends)),
        *(
            []
            if record.target == "simulated"
            else [("started", f"{start_time:%Y-%m-%d %H:%M} UTC")]
        ),
        *_flatten_settings(record.environment),
    ]


def _flatten_settings(values: Mapping[str, Any]) -> Iterable[tuple[str, str]]:
    """Yields a row for each value, and for each entry of a nested table."""
    for name, value in values.items():
        if isinstance(value, Mapping):
            for key, entry in value.items():
                nested_rows = _flatten_settings(entry) if isinstance(entry, Mapping) else None
                yield (
                    f"{name} {key}",
                    " · ".join(map(" ".join, nested_rows)) if nested_rows else _format_value(entry),
                )
        else:
            yield str(name), _format_value(value)


def _format_value(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
