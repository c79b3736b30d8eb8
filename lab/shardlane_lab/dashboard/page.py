"""Renders a dashboard as one HTML page."""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from shardlane_lab.dashboard.definition import Alarm, Dashboard, Line, Widget
from shardlane_lab.dashboard.metrics import Metric, Points, Recorded
from shardlane_lab.errors import LabError

_OPERATORS: Mapping[type[ast.AST], Callable[[float, float], float]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
}


def drawn_lines(widget: Widget, metrics: Recorded) -> list[tuple[Line, Points]]:
    """Returns the visible lines with their points. Raises ``LabError`` for an unsupported statistic
    or expression. In a summary, the point at minute 0 covers the whole time range."""

    def points(metric: Metric) -> Points:
        period_s = 60 * metrics.minutes if widget.is_summary else metric.period_s
        return metrics.points(replace(metric, period_s=period_s))

    series = [(line, points(line.metric) if line.metric else {}) for line in widget.lines]
    points_by_id = {line.id: values for line, values in series if line.id}
    return [
        (line, _evaluate_expression(line.expression, points_by_id) if line.expression else values)
        for line, values in series
        if line.visible
    ]


def _evaluate_expression(expression: str, points_by_id: Mapping[str, Points]) -> Points:
    """Evaluates an expression for each period in which all of its metrics have data."""
    unsupported_error = LabError(f"the expression {expression} is not supported in the preview")
    try:
        tree = ast.parse(expression, mode="eval").body
    except SyntaxError:
        raise unsupported_error from None
    names = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
    if not names <= points_by_id.keys():
        raise unsupported_error

    def evaluate(node: ast.AST, minute: int) -> float:
        match node:
            case ast.Constant(value=int() | float() as number):
                return float(number)
            case ast.Name(id=name):
                return points_by_id[name][minute]
            case ast.BinOp(left=left, op=op, right=right) if type(op) in _OPERATORS:
                return _OPERATORS[type(op)](evaluate(left, minute), evaluate(right, minute))
        raise unsupported_error

    shared_minutes = (
        set.intersection(*(set(points_by_id[name]) for name in names)) if names else set()
    )
    points = {}
    for minute in sorted(shared_minutes):
        with suppress(ZeroDivisionError):  # CloudWatch drops such a data point
            points[minute] = evaluate(tree, minute)
    return points


def write_dashboard(
    dashboard: Dashboard,
    metrics: Recorded,
    out: Path,
    *,
    source: str,
    refresh_s: float | None = None,
) -> None:
    """Writes the dashboard to ``out`` as an HTML page.

    ``source`` names the origin of the metrics. With ``refresh_s``, the page reloads itself.
    """
    # These imports load matplotlib, which takes seconds that other commands should not spend.
    from shardlane_lab.report.page import template
    from shardlane_lab.report.words import plural

    start_time = datetime.fromtimestamp(metrics.start_ms / 1000, UTC)
    widgets = [
        _build_widget_context(widget, dashboard, metrics, index)
        for index, widget in enumerate(dashboard.widgets)
    ]
    page = template("dashboard.html")(
        name=dashboard.name,
        source=source,
        when=f"{plural(metrics.minutes, 'minute')} from {start_time:%Y-%m-%d %H:%M} UTC",
        widgets=widgets,
        refresh_s=refresh_s,
    )
    out.parent.mkdir(parents=True, exist_ok=True)
    # Write a temporary file and rename it, so that a reloading browser never sees half a page.
    partial_path = out.with_name(f"{out.name}.partial")
    partial_path.write_text(page, encoding="utf-8")
    partial_path.replace(out)


def _build_widget_context(
    widget: Widget, dashboard: Dashboard, metrics: Recorded, number: int
) -> Mapping[str, Any]:
    """Returns the values from which the page template renders a widget."""
    from markdown_it import MarkdownIt

    from shardlane_lab.report.plots import series_stroke

    html = MarkdownIt("js-default").render(widget.markdown)
    context = {"widget": widget, "html": html, "problem": ""}
    if widget.kind == "alarm":
        return context | {"states": _build_alarm_tiles(widget, dashboard, metrics)}
    try:
        lines = drawn_lines(widget, metrics)
    except LabError as error:
        return context | {"problem": str(error)}
    if widget.is_summary:
        numbers = [
            (line, _format_number(values[0]) if 0 in values else "no data")
            for line, values in lines
        ]
        return context | {"numbers": numbers}
    widget_metrics = {line.metric for line, _ in lines}
    alarms = [alarm for alarm in dashboard.alarms if alarm.metric in widget_metrics]
    period_s = max((line.metric.period_s for line in widget.lines if line.metric), default=60)
    return context | {
        "fired": sorted({_describe_last_episode(alarm, metrics) for alarm in alarms} - {""}),
        "lines": [
            (line, series_stroke(index), _format_legend_value(values, period_s, metrics))
            for index, (line, values) in enumerate(lines)
        ],
        "alarms": [(alarm, alarm.history(metrics)[-1]) for alarm in alarms],
        "plot": _draw_graph(widget, lines, alarms, metrics, f"widget-{number}")
        if any(values for _, values in lines)
        else "",
    }


def _build_alarm_tiles(
    widget: Widget, dashboard: Dashboard, metrics: Recorded
) -> list[tuple[str, str | None, str]]:
    """Returns each alarm's name, its state and when it last fired. Alarms that have fired come
    first."""
    # Evaluate alarms only if there are metrics. Otherwise, an alarm on missing data would always
    # fire.
    alarms = {alarm.name: alarm for alarm in dashboard.alarms} if metrics.rows else {}
    tiles = [
        (name, alarms[name].history(metrics)[-1], _describe_last_episode(alarms[name], metrics))
        if name in alarms
        else (name, None, "")
        for name in widget.alarm_names
    ]
    return sorted(tiles, key=lambda tile: (tile[1] != "ALARM", not tile[2]))


def _describe_last_episode(alarm: Alarm, metrics: Recorded) -> str:
    """Describes when the alarm was last in the ALARM state. Empty if it never fired."""
    if not metrics.rows or not (episodes := alarm.episodes(metrics)):
        return ""
    start, end = episodes[-1].start, episodes[-1].stop
    if end == metrics.minutes:
        return f"since {_format_time(metrics, start)}"
    return f"from {_format_time(metrics, start)} to {_format_time(metrics, end)}"


def _format_legend_value(values: Points, period_s: int, metrics: Recorded) -> str:
    """Formats the value of the last complete period for the legend. A partial period has too low a
    count, so it is used only if no complete period has data."""
    complete_values = [
        value for minute, value in values.items() if metrics.is_complete(minute, period_s)
    ]
    if complete_values:
        return _format_number(complete_values[-1])
    return f"{_format_number([*values.values()][-1])} so far" if values else "no data"


def _format_time(metrics: Recorded, minute: float) -> str:
    return f"{datetime.fromtimestamp(metrics.start_ms / 1000 + minute * 60, UTC):%H:%M}"


def _format_tick(value: float, _: object) -> str:
    return f"{value / 1e6:g}M" if abs(value) >= 1e6 else _format_number(value)


def _format_number(value: float) -> str:
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def _draw_graph(
    widget: Widget,
    lines: Sequence[tuple[Line, Points]],
    alarms: Sequence[Alarm],
    metrics: Recorded,
    name: str,
) -> str:
    from matplotlib.ticker import FuncFormatter, MaxNLocator

    from shardlane_lab.report.plots import ALARM, blank, series_stroke, styled, svg

    with styled():
        has_right_axis = any(line.axis == "right" for line, _ in lines)
        # Draw a narrow widget's plot smaller, because scaling it down would shrink its labels.
        width = 410 if widget.width >= 8 else 300
        figure, left_axes = blank(
            (width, 170), left=54, right=54 if has_right_axis else 14, bottom=22
        )
        axes = {"left": left_axes, "right": left_axes.twinx() if has_right_axis else left_axes}
        for index, (line, values) in enumerate(lines):
            stroke = series_stroke(index)
            (plot_line,) = axes[line.axis].plot(
                [*values],
                [*values.values()],
                color=stroke.colour.stand_in,
                lw=1.7,
                # Disable clipping, which would hide half the thickness of a line at zero.
                clip_on=False,
                marker=".",
                ms=6 if metrics.minutes <= 30 else 2.5,
            )
            if any(values == earlier_values for _, earlier_values in lines[:index]):
                # Use dashes, so that the identical line underneath remains visible.
                plot_line.set_dashes((3, 3))
                plot_line.set_marker("")
            elif stroke.dash:
                plot_line.set_dashes(stroke.dash)
        for side in axes.values():
            bottom, top = side.dataLim.intervaly  # The limits are infinite if there is no data.
            side.set_ylim(min(0, bottom * 1.1), top * 1.1 if 0 < top < float("inf") else 1.0)
            side.yaxis.set_major_locator(MaxNLocator(nbins=4, integer=True))
            side.yaxis.set_major_formatter(FuncFormatter(_format_tick))
        # Draw a threshold only if it fits the axis, because one far above the data would flatten
        # the graph. Every threshold is listed below the graph.
        for alarm in alarms:
            if alarm.threshold <= left_axes.get_ylim()[1]:
                left_axes.axhline(alarm.threshold, color=ALARM.stand_in, lw=1.1, dashes=(5, 3))
            for episode in alarm.episodes(metrics):
                span = (episode.start - 0.5, episode.stop - 0.5)
                left_axes.axvspan(*span, color=ALARM.stand_in, alpha=0.12, lw=0)
        left_axes.set_xlim(-0.5, max(1, metrics.minutes) - 0.5)
        left_axes.xaxis.set_major_locator(
            MaxNLocator(nbins=width // 60, integer=True, min_n_ticks=1)
        )
        left_axes.xaxis.set_major_formatter(
            FuncFormatter(lambda minute, _: _format_time(metrics, minute))
        )
        return svg(figure, name, f"{widget.title}, per minute")
