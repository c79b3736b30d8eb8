"""Plots of a poison comparison."""

from __future__ import annotations

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from shardlane_lab.report.plots import (
    ALARM,
    COLOUR_STYLE,
    MUTED,
    SERIES,
    blank,
    draw_dots,
    latency_span,
    log_axis,
    styled,
    svg,
)
from shardlane_lab.report.poison import MAPPING, NAMES, PoisonFigures, PolicyFigures, poison_finding


@styled()
def poison_plot(figures: PoisonFigures, shown: PolicyFigures) -> str:
    figure, axes = blank((290, 200))
    _draw_policy(axes, figures, shown)
    axes.set_xlabel("seconds")
    return svg(figure, f"poison-{shown.policy}", f"{NAMES[shown.policy]}: {shown.caption}")


def _draw_policy(axes: Axes, figures: PoisonFigures, shown: PolicyFigures) -> None:
    """Draws each record's delay by arrival time, and highlights the poison key. All policies have
    the same axes."""
    every = (ms for each in figures.policies for _, ms in (*each.dots, *each.poison_dots))
    log_axis(axes, "y", latency_span(every))
    axes.set_xlim(0, figures.setting.seconds)
    for at_s in (figures.setting.poison_from_s, figures.setting.fixed_s):
        axes.axvline(at_s, color=MUTED.stand_in, linewidth=0.9, dashes=(3, 3))
    draw_dots(axes, shown.dots, SERIES[0], 2.4)
    draw_dots(axes, shown.poison_dots, ALARM, 5.5, alpha=1.0)


@styled()
def poison_picture(figures: PoisonFigures) -> str:
    """Returns a standalone SVG for the README. It follows the reader's light or dark mode, and has
    no scripts or external resources."""
    width, height = 880, 344
    figure = Figure(figsize=(width / 72, height / 72), facecolor="none")
    treated = figures.policies[1:]
    for place, each in enumerate(treated):
        left = (54 + place * 208) / width
        axes = figure.add_axes((left, 74 / height, 188 / width, 200 / height))
        _draw_policy(axes, figures, each)
        axes.tick_params(axis="y", labelleft=not place)
        axes.set_title(f"{NAMES[each.policy]}\n\n", loc="left", fontsize=14, weight="bold", pad=3)
        harm = (
            f"{each.keys_held_up} keys delayed\n"
            f"{each.given_up} discarded, {each.inversions} out of order"
        )
        axes.text(0, 1.04, harm, transform=axes.transAxes, color=MUTED.stand_in)
    said = (
        "● Records of the failing key",
        f"● Records of {figures.setting.keys - 1:,} other keys",
        "Latency by arrival time (s). Dashed lines mark the failure and the fix.",
    )
    for x, colour, words in zip((54, 234, 424), (ALARM, SERIES[0], MUTED), said, strict=True):
        figure.text(x / width, 31 / height, words, color=colour.stand_in)
    figure.text(54 / width, 12 / height, MAPPING, color=MUTED.stand_in)
    drawn = svg(figure, "poison", poison_finding(figures))
    font = "text { font-family: system-ui, -apple-system, 'Segoe UI', Roboto, Arial, sans-serif }"
    paper = '<rect width="100%" height="100%" rx="8" style="fill: var(--paper)"/>'
    head, rest = drawn.split(">", 1)
    return (
        f'{head} xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}">'
        f"<style>{COLOUR_STYLE}{font}</style>{paper}{rest}\n"
    )
