"""Draws inline SVG plots that use the page's colors and font, in light and dark mode.

matplotlib draws with placeholder colors, which are then replaced with CSS variables, so one drawing
serves both modes. Each kind of consumer has a color that is also distinguishable with color
blindness, which a test checks. Consumers of the same kind have different dashes.
"""

from __future__ import annotations

import io
import random
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from html import escape
from typing import Any, NamedTuple

import numpy as np
from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import PathPatch
from matplotlib.path import Path
from matplotlib.ticker import FuncFormatter, LogLocator, MaxNLocator, NullLocator

from shardlane_lab.experiment.record import ConsumerRecord, Kind
from shardlane_lab.report.figures import MinuteFigures, RunFigures

PANEL = (290.0, 165.0)
"""The width and height of a small plot, in pixels at scale 1."""
FLOOR_MS = 0.1
"""The lowest latency on a plot. Smaller values are raised to it, because a logarithmic axis cannot
show zero."""
MOST_DOTS = 2_000
"""The maximum number of dots in a plot. Above it, the slowest 1% are kept and the rest are
sampled."""

Dot = tuple[float, float]
"""A time in the unit of the axis, and a latency in milliseconds."""


class Colour(NamedTuple):
    """A color that matplotlib draws as ``stand_in``, which is then replaced with ``variable``."""

    variable: str
    stand_in: str
    light: str
    dark: str


PAPER = Colour("--paper", "#00fe00", "#fdfdfc", "#14171b")
INK = Colour("--ink", "#00fe01", "#1d2126", "#e6e9ec")
MUTED = Colour("--muted", "#00fe02", "#59626b", "#9aa4ae")
RULE = Colour("--rule", "#00fe03", "#dcdfe2", "#30363d")
WASH = Colour("--wash", "#00fe04", "#f3f4f4", "#1c2025")
ALARM = Colour("--alarm", "#00fe30", "#b42318", "#ff8a80")
"""The color of alarm thresholds and of the poison key's records."""

KINDS: Mapping[Kind, Colour] = {
    "lambda-standard": Colour("--lambda-standard", "#00fe10", "#1a56db", "#3f92ec"),
    "lambda-efo": Colour("--lambda-efo", "#00fe11", "#b5460f", "#e58b2e"),
    "boto3-efo": Colour("--boto3-efo", "#00fe12", "#a32a9b", "#f0a0de"),
    "boto3-get-records": Colour("--boto3-get-records", "#00fe13", "#128a5c", "#38d89b"),
    "shardlane-efo": Colour("--shardlane-efo", "#00fe14", "#3e1703", "#f4ee3d"),
    "shardlane-polling": Colour("--shardlane-polling", "#00fe15", "#1e4647", "#b4fdec"),
}
"""The color of each kind of consumer. The app's dashboard draws polling first and fan-out second,
so the functions have the first two colors of ``SERIES``, which are blue and orange as in
CloudWatch."""
SERIES = (
    Colour("--series-1", "#00fe20", "#1a56db", "#3f92ec"),
    Colour("--series-2", "#00fe21", "#b5460f", "#e58b2e"),
    Colour("--series-3", "#00fe22", "#128a5c", "#38d89b"),
    Colour("--series-4", "#00fe23", "#a32a9b", "#f0a0de"),
)
"""The colors, in order, of a dashboard's lines and of other lines without a consumer kind."""
COLOURS = (PAPER, INK, MUTED, RULE, WASH, ALARM, *KINDS.values(), *SERIES)
COLOUR_STYLE = (
    f":root {{ {' '.join(f'{colour.variable}: {colour.light};' for colour in COLOURS)} }}\n"
    "@media (prefers-color-scheme: dark) "
    f"{{ :root {{ {' '.join(f'{colour.variable}: {colour.dark};' for colour in COLOURS)} }} }}\n"
)

_DASHES: tuple[tuple[float, ...], ...] = ((), (6, 2.5), (2, 2), (8, 2.5, 2, 2.5))


@dataclass(frozen=True, slots=True)
class Stroke:
    """The style of a line, in both a plot and its legend."""

    colour: Colour
    dash: tuple[float, ...]

    @property
    def css(self) -> str:
        dashes = " ".join(f"{length * 1.6:g}" for length in self.dash) or "none"
        return f"stroke: var({self.colour.variable}); stroke-dasharray: {dashes}"


def strokes(consumers: Iterable[ConsumerRecord]) -> Mapping[str, Stroke]:
    """Returns a stroke for each label. Dash patterns repeat after four consumers of a kind."""
    strokes_by_label: dict[str, Stroke] = {}
    for consumer in consumers:
        colour = KINDS[consumer.kind]
        same_kind_count = sum(stroke.colour is colour for stroke in strokes_by_label.values())
        strokes_by_label[consumer.label] = Stroke(colour, _DASHES[same_kind_count % len(_DASHES)])
    return strokes_by_label


def series_stroke(place: int) -> Stroke:
    """Returns the stroke of a plot's line by index. The dashes change when the colors run out."""
    dash_index, colour_index = divmod(place, len(SERIES))
    return Stroke(SERIES[colour_index], _DASHES[dash_index % len(_DASHES)])


# --- from matplotlib to the page --------------------------------------------------------------

_STYLE: Any = {
    "svg.fonttype": "none",  # Keep text as text, for the page's font and for screen readers.
    "font.size": 11,
    "axes.facecolor": "none",
    "axes.edgecolor": RULE.stand_in,
    "axes.labelcolor": MUTED.stand_in,
    "axes.linewidth": 1.0,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.axisbelow": True,
    "axes.grid": True,
    "axes.grid.axis": "y",
    "grid.color": RULE.stand_in,
    "text.color": INK.stand_in,
    "xtick.color": RULE.stand_in,
    "ytick.color": RULE.stand_in,
    "xtick.labelcolor": MUTED.stand_in,
    "ytick.labelcolor": MUTED.stand_in,
}
styled = partial(style.context, _STYLE, after_reset=True)
"""Applies the report's style, and ignores the user's matplotlib settings."""


def blank(
    size: tuple[float, float], *, left: float = 46, right: float = 14, bottom: float = 36
) -> tuple[Figure, Axes]:
    """Creates a figure with fixed margins, so that plots of one size align whatever their
    labels."""
    width, height = size
    figure = Figure(figsize=(width / 72, height / 72), facecolor="none")
    axes_size = ((width - left - right) / width, (height - 8 - bottom) / height)
    return figure, figure.add_axes((left / width, bottom / height, *axes_size))


def svg(figure: Figure, name: str, label: str) -> str:
    """Renders a figure as inline SVG. ``name`` must be unique in the page, and ``label`` describes
    the plot for screen readers."""
    buffer = io.StringIO()
    empty_metadata: Any = dict.fromkeys(("Date", "Creator", "Format", "Type"))
    with style.context({"svg.hashsalt": name}):
        figure.savefig(buffer, format="svg", metadata=empty_metadata)
    text = buffer.getvalue()
    view_box = re.search(r'viewBox="[^"]+"', text)
    assert view_box
    text = re.sub(
        r"^.*?<svg[^>]*>|<style.*?</style>|<metadata>.*?</metadata>", "", text, flags=re.S
    )
    # Remove matplotlib's numbered IDs, which repeat in every plot. The remaining IDs are unique,
    # and other elements refer to them.
    text = re.sub(r' id="[a-zA-Z.0-9]+_\d+"', "", text)
    text = re.sub(r"font-family: [^;\"]+;? ?|font: ([\d.]+px) [^;\"]+", _keep_font_size, text)
    text = re.sub(r"<[^>]*>", _round_coordinates, text)
    text = re.sub(r"M (\S+ \S+) \nL \1 \n", r"M\1h0", text).replace("xlink:href", "href")
    for colour in COLOURS:
        text = text.replace(colour.stand_in, f"var({colour.variable})")
    return f'<svg {view_box[0]} role="img" aria-label="{escape(label)}" class="plot">{text.strip()}'


def _round_coordinates(tag: re.Match[str]) -> str:
    return re.sub(r"\d+\.\d{3,}", lambda number: f"{float(number[0]):.1f}", tag[0])


def _keep_font_size(match: re.Match[str]) -> str:
    return f"font-size: {match[1]}" if match[1] else ""


# --- axes that several plots share ------------------------------------------------------------


def latency_text(value_ms: float, _: object = None) -> str:
    """Formats a latency, such as ``10 ms`` or ``1 s``."""
    return f"{value_ms / 1000:g} s" if value_ms >= 1000 else f"{value_ms:g} ms"


def latency_span(latencies_ms: Iterable[float]) -> tuple[float, float]:
    """Returns an axis range that starts at a power of ten, so that runs are easy to compare."""
    values = [max(FLOOR_MS, latency_ms) for latency_ms in latencies_ms] or [1.0, 1000.0]
    low = 10.0 ** np.floor(np.log10(min(values)))
    return float(low), max(1.1 * max(values), 2 * low)


def log_axis(axes: Axes, which: str, span: tuple[float, float]) -> None:
    axes.set(**{f"{which}scale": "log", f"{which}lim": span})
    axis = axes.xaxis if which == "x" else axes.yaxis
    axis.set_major_locator(LogLocator(numticks=12))
    axis.set_minor_locator(NullLocator())
    axis.set_major_formatter(FuncFormatter(latency_text))


def _configure_time_axis(axes: Axes, seconds: float) -> float:
    """Configures the x-axis in seconds or minutes, and returns the seconds per unit."""
    unit_s = 60.0 if seconds >= 120 else 1.0
    axes.set_xlim(0, seconds / unit_s)
    axes.set_xlabel("minutes" if unit_s > 1 else "seconds")
    return unit_s


def draw_dots(
    axes: Axes, dots: Sequence[Dot], colour: Colour, width: float, alpha: float = 0.65
) -> None:
    """Draws the dots as one path of zero-length strokes with round caps. This takes a tenth of the
    bytes of individual markers."""
    path = Path(
        [(time, max(FLOOR_MS, latency_ms)) for time, latency_ms in dots for _ in ("move", "line")],
        [Path.MOVETO, Path.LINETO] * len(dots),
    )
    path.should_simplify = False  # Simplification would remove zero-length strokes.
    marker_style: Any = {"edgecolor": colour.stand_in, "linewidth": width, "capstyle": "round"}
    axes.add_artist(PathPatch(path, fill=False, alpha=alpha, **marker_style))


def _draw_rings(axes: Axes, points: Sequence[tuple[float, float]], colour: Colour) -> None:
    """Marks published values with rings."""
    marker_style: Any = {
        "facecolors": PAPER.stand_in,
        "edgecolors": colour.stand_in,
        "linewidths": 1.6,
    }
    axes.scatter([x for x, _ in points], [y for _, y in points], s=45, zorder=3, **marker_style)


# --- plots of runs ----------------------------------------------------------------------------


@styled()
def distribution_plot(run: RunFigures, span: tuple[float, float], name: str) -> str:
    """Plots each consumer's cumulative latency distribution, with a scale that expands both
    tails."""
    figure, axes = blank((460, 250))
    axes.grid(True, axis="x")
    log_axis(axes, "x", span)
    axes.set_yscale("logit")
    axes.set_ylim(0.005, 0.9996)
    axes.set_yticks([0.01, 0.1, 0.5, 0.9, 0.99, 0.999], ["p1", "p10", "p50", "p90", "p99", "p99.9"])
    axes.yaxis.set_minor_locator(NullLocator())
    descriptions = []
    for label, stroke in strokes(run.record.consumers).items():
        latencies_ms = sorted(sample.arrival_to_receive_ms for sample in run.samples[label])
        if latencies_ms:
            points = curve(latencies_ms)
            (line,) = axes.plot(*zip(*points, strict=True), color=stroke.colour.stand_in, lw=1.8)
            line.set_dashes(stroke.dash) if stroke.dash else None
            descriptions.append(
                f"{label} p50 {latency_text(round(latencies_ms[len(latencies_ms) // 2]))}"
            )
        published = run.published.arrival_to_receive.get(label, {}) if run.published else {}
        quantiles = {"p50": 0.5, "p90": 0.9, "p99": 0.99}
        _draw_rings(
            axes,
            [
                (published[percentile], quantiles[percentile])
                for percentile in quantiles
                if percentile in published
            ],
            stroke.colour,
        )
    return svg(figure, name, f"Latency distribution: {'; '.join(descriptions)}")


def curve(ordered: Sequence[float]) -> list[tuple[float, float]]:
    """Returns up to 240 points of the exact distribution, evenly spaced on the logit axis. Rank r
    of n is placed at (r - ½) / n, so that the first and last ranks are finite."""
    count = len(ordered)
    end = np.log(2 * count - 1)  # The logit of the last rank's position.
    quantiles = 1 / (1 + np.exp(-np.linspace(-end, end, 240)))
    ranks = np.unique(np.rint(quantiles * count + 0.5).astype(int).clip(1, count)).tolist()
    return [(max(FLOOR_MS, ordered[rank - 1]), (rank - 0.5) / count) for rank in ranks]


@styled()
def time_plot(
    dots: Sequence[Dot], colour: Colour, seconds: float, span: tuple[float, float], name: str
) -> str:
    """Plots the latency of each record of one consumer against its arrival time in seconds."""
    figure, axes = blank(PANEL)
    unit_s = _configure_time_axis(axes, max(seconds, *(time_s for time_s, _ in dots)))
    log_axis(axes, "y", span)
    visible_dots = [(time_s / unit_s, latency_ms) for time_s, latency_ms in thinned(dots)]
    draw_dots(axes, visible_dots, colour, 2.2 if len(visible_dots) > 1_000 else 3.6)
    return svg(figure, name, "Latency of each record by arrival time")


def thinned(dots: Sequence[Dot]) -> list[Dot]:
    """Returns at most ``MOST_DOTS`` dots. The selection is deterministic."""
    if len(dots) <= MOST_DOTS:
        return list(dots)
    sorted_dots = sorted(dots, key=lambda dot: dot[1])
    slowest_count = min(len(dots) // 100, MOST_DOTS // 2)
    sampled_dots = random.Random(0).sample(sorted_dots[:-slowest_count], MOST_DOTS - slowest_count)
    return sorted([*sampled_dots, *sorted_dots[-slowest_count:]])


@styled()
def batch_plot(
    shares: Mapping[int, float], published: Mapping[int, float], colour: Colour, name: str
) -> str:
    """Plots the percentage of records by batch size, with rings for the published values."""
    figure, axes = blank(PANEL)
    axes.bar(list(shares), [100 * share for share in shares.values()], 0.7, color=colour.stand_in)
    _draw_rings(axes, [(size, 100 * share) for size, share in published.items()], INK)
    axes.set(xlim=(0.3, max(*shares, 6) + 0.7), ylim=(0, 105), xlabel="batch size")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True, nbins=9))
    axes.yaxis.set_major_formatter(FuncFormatter(lambda percent, _: f"{percent:g} %"))
    return svg(figure, name, "Percentage of records by batch size")


@styled()
def minute_plot(shown: MinuteFigures, top: float, colour: Colour, name: str) -> str:
    """Plots a bar per minute over a band that shows the published range. Partial minutes are pale,
    and are omitted if there is a band. ``top`` is the axis maximum, which runs share so that they
    can be compared."""
    figure, axes = blank(PANEL)
    if shown.published:
        axes.axhspan(*shown.published, color=MUTED.stand_in, alpha=0.22, linewidth=0, zorder=0)
        for edge in shown.published:
            axes.axhline(edge, color=INK.stand_in, linewidth=1.0, dashes=(3, 2), zorder=3)
    for minute, value in enumerate(shown.values):
        if minute in shown.comparable:
            axes.bar(minute, shown.comparable[minute], 0.72, color=colour.stand_in)
        elif not shown.published:
            axes.bar(minute, value or 0, 0.72, color=colour.stand_in, alpha=0.35)
    axes.set(xlim=(-0.6, max(len(shown.values), 5) - 0.4), ylim=(0, top * 1.05 or 1.0))
    axes.xaxis.set_major_locator(MaxNLocator(integer=True, nbins=10))
    axes.yaxis.set_major_locator(MaxNLocator(integer=True, nbins=4))
    axes.set_xlabel("minute")
    return svg(figure, name, f"{shown.name} per minute")


@styled()
def gauge_plot(
    points: Sequence[tuple[float, float]],
    colour: Colour,
    seconds: float,
    write: Callable[[float, object], str],
    name: str,
    label: str,
) -> str:
    """Plots one of a worker's gauges over the time of the run."""
    figure, axes = blank(PANEL)
    unit_s = _configure_time_axis(axes, max(seconds, points[-1][0]))
    times, values = [time_s / unit_s for time_s, _ in points], [value for _, value in points]
    axes.fill_between(times, values, color=colour.stand_in, alpha=0.16, linewidth=0)
    axes.plot(times, values, color=colour.stand_in, linewidth=1.5)
    axes.set_ylim(0, max(values) * 1.06 or 1.0)
    axes.yaxis.set_major_locator(MaxNLocator(nbins=4))
    axes.yaxis.set_major_formatter(FuncFormatter(write))
    return svg(figure, name, label)
