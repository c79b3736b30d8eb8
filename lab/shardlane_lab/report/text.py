"""The report for a terminal, 100 columns wide, and its main tables as Markdown."""

from __future__ import annotations

import io
import textwrap
from collections.abc import Callable, Iterable, Sequence

from rich.box import SIMPLE_HEAD
from rich.console import Console
from rich.table import Table as Grid

from shardlane_cli.common.text import printable
from shardlane_lab.markdown import escaped
from shardlane_lab.report.figures import Figure, RunFigures, Statistics
from shardlane_lab.report.poison import (
    PoisonFigures,
    poison_conditions,
    poison_finding,
    poison_harm,
    poison_table,
)
from shardlane_lab.report.tables import Cell, Group, Table, all_tables, results_table
from shardlane_lab.report.words import (
    MARK_NOTE,
    NOTHING,
    delivery,
    duration_text,
    fan_out_notes,
    finding,
    handler_notes,
    notes,
    poller_notes,
    redrive_notes,
    run_title,
    short_names,
)

WIDTH = 100


def text_report(runs: Sequence[RunFigures], poison: PoisonFigures | None = None) -> str:
    blocks = []
    if runs:
        tables = all_tables(runs)
        blocks += [finding(runs), "\n".join(map(_wrap, [delivery(runs), *fan_out_notes(runs)]))]
        results = tables.pop("results")
        blocks += [
            text_table(results),
            _wrap(MARK_NOTE)
            if any(table.has_marks for table in (results, *tables.values()))
            else "",
        ]
        blocks += _format_notes(runs)
        blocks += map(text_table, tables.values())
    if poison:
        blocks += [_summarize_poison(poison), text_table(poison_table(poison))]
        blocks.append(_wrap(poison_conditions(poison)))
    return "\n\n".join(filter(None, blocks)) + "\n"


def _summarize_poison(poison: PoisonFigures) -> str:
    return f"{_wrap(poison_finding(poison))}\n{_wrap(poison_harm(poison))}"


def short_report(runs: Sequence[RunFigures], poison: PoisonFigures) -> str:
    """The demo's summary: the latency comparison, then the effect of one failing key."""
    names = short_names([run.record for run in runs])
    grid = Grid(box=SIMPLE_HEAD, pad_edge=False, show_edge=False)
    grid.add_column("latency p50 / p99", no_wrap=True)
    for name in names:
        grid.add_column(f"{name}, local", justify="right", no_wrap=True)
        grid.add_column("published (AWS)", justify="right", no_wrap=True)
    for label in dict.fromkeys(consumer.label for run in runs for consumer in run.consumers):
        row = []
        for run in runs:
            latency = next(
                (consumer.latency for consumer in run.consumers if consumer.label == label), None
            )
            row.append(_format_p50_p99(latency, lambda figure: figure.value))
            row.append(_format_p50_p99(latency, lambda figure: figure.published))
        grid.add_row(label, *row)
    if any(run.combined_pollers for run in runs):
        grid.add_row("pollers combined", *_format_combined_pollers(runs))
    poller_caveats = [note for run in runs for note in poller_notes(run)]
    sentences = [*poller_caveats, *fan_out_notes(runs), delivery(runs), *handler_notes(runs)]
    caveats = "\n".join(map(_wrap, sentences))
    return (
        "\n\n".join([finding(runs), _render_grid(grid), caveats, _summarize_poison(poison)]) + "\n"
    )


def _format_combined_pollers(runs: Sequence[RunFigures]) -> Iterable[str]:
    for run in runs:
        latency = run.combined_pollers
        yield f"{duration_text(latency.p50)} / {duration_text(latency.p99)}" if latency else NOTHING
        yield NOTHING  # Only the figures of single pollers were published.


def _format_p50_p99(latency: Statistics | None, get_value: Callable[[Figure], float | None]) -> str:
    values = [get_value(latency[name]) for name in ("p50", "p99")] if latency else []
    durations = [duration_text(value) for value in values if value is not None]
    return " / ".join(durations) or NOTHING


def _wrap(text: str, indent: str = "") -> str:
    return textwrap.fill(
        printable(text),
        WIDTH,
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )


def _format_notes(runs: Sequence[RunFigures]) -> Iterable[str]:
    names = short_names([run.record for run in runs])
    for name, run in zip(names, runs, strict=True):
        bullets = [_wrap(f"- {note}", "  ") for note in notes(run)]
        if bullets:
            yield "\n".join([_wrap(f"Notes on {run_title(name, run.record)}"), *bullets])


def text_table(table: Table) -> str:
    blocks = [f"{table.title}\n{'=' * len(table.title)}"]
    for group in table.groups:
        lines = _render_grid(_build_grid(table, group, padding=1))
        if max(map(len, lines.splitlines())) > WIDTH:
            lines = _render_grid(_build_grid(table, group, padding=0))
        caption = group.caption if table.name == "results" else ""
        blocks.append("\n".join(filter(None, [_wrap(group.title), _wrap(caption), lines])))
    return "\n\n".join([*blocks, *([_wrap(table.note)] if table.note else [])])


def _build_grid(table: Table, group: Group, padding: int) -> Grid:
    grid = Grid(box=SIMPLE_HEAD, pad_edge=False, show_edge=False, padding=(0, padding, 0, 0))
    for column, name in enumerate(table.columns):
        grid.add_column(printable(name), justify="right" if column else "left")
    for row in group.rows:
        grid.add_row(*_stack_cells(row))
    return grid


def _stack_cells(row: Sequence[Cell]) -> Iterable[str]:
    """Yields a row's cells, with the published values and ratios on additional lines."""
    has_published = any(cell.published for cell in row)
    has_ratios = any(cell.ratio is not None for cell in row)
    name, *values = row
    yield printable(name.text) + "\n  published" * has_published + "\n  ratio" * has_ratios
    for cell in values:
        ratio = "" if cell.ratio is None else f"{cell.ratio:,.2f}"
        # The mark comes first so that the digits stay aligned.
        yield (
            cell.mark
            + cell.text
            + f"\n{cell.published}" * has_published
            + f"\n{ratio}" * has_ratios
        )


def _render_grid(grid: Grid) -> str:
    """Renders a table as text. A table that does not fit exceeds ``WIDTH`` instead of being
    truncated."""
    buffer = io.StringIO()
    Console(file=buffer, width=100_000, color_system=None, markup=False, emoji=False).print(grid)
    return "\n".join(line.rstrip() for line in buffer.getvalue().rstrip().split("\n"))


def markdown_report(runs: Sequence[RunFigures], poison: PoisonFigures | None = None) -> str:
    """Returns the report's main tables as Markdown. A cell such as ``68.1† (68.3, ×1.00)`` shows
    the value, the published value and their ratio."""
    blocks = []
    if runs:
        table = results_table(runs)
        introduction = [f"{table.title}."]
        if any(run.published for run in runs):
            introduction.append("Parentheses show the published figure and the ratio to it.")
        blocks += [f"**{finding(runs)}**", " ".join([*introduction, *fan_out_notes(runs)])]
        blocks += [markdown_table(table), MARK_NOTE if table.has_marks else ""]
        for name, run in zip(short_names([run.record for run in runs]), runs, strict=True):
            blocks += [escaped(f"{name}: {note}") for note in redrive_notes(run)]
    if poison:
        blocks.append(f"**{poison_finding(poison)}**")
        blocks.append(markdown_table(poison_table(poison)))
    return "\n\n".join(filter(None, blocks)) + "\n"


def markdown_table(table: Table) -> str:
    return "\n\n".join(
        [*(_format_markdown_group(table, group) for group in table.groups), table.note]
    ).strip()


def _format_markdown_group(table: Table, group: Group) -> str:
    rows = [table.columns, ["---", *["---:"] * (len(table.columns) - 1)]]
    rows += [[_format_markdown_cell(cell) for cell in row] for row in group.rows]
    caption = f" ({escaped(group.caption)})" if group.caption else ""
    title = f"**{escaped(group.title)}**{caption}\n\n" if group.title else ""
    return title + "\n".join(f"| {' | '.join(row)} |" for row in rows)


def _format_markdown_cell(cell: Cell) -> str:
    text = cell.text + cell.mark
    ratio = "" if cell.ratio is None else f"×{cell.ratio:,.2f}"
    comparison = ", ".join(filter(None, [cell.published, ratio]))
    return escaped(f"{text} ({comparison})" if comparison else text)
