"""Turns run folders into a report as text, Markdown, JSON or one HTML page.

``figures`` computes all values once, and ``text``, ``as_json`` and ``page`` format them. One folder
can contain a poison comparison instead of a run.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from shardlane_lab.experiment.record import read_run
from shardlane_lab.report.figures import RunFigures, figures
from shardlane_lab.report.poison import PoisonFigures, holds_poison, read_poison


def read_figures(folders: Sequence[Path]) -> tuple[list[RunFigures], PoisonFigures | None]:
    """Returns the figures of each run, and those of the poison comparison if there is one.

    Raises ``FileNotFoundError`` for a folder that contains neither. Raises ``ValueError`` for a
    damaged folder, two comparisons or an empty list. A run that was stopped early is accepted.
    """
    if not folders:
        raise ValueError("a report requires at least one run folder")
    comparisons = [folder for folder in folders if holds_poison(folder)]
    if len(comparisons) > 1:
        folder_names = ", ".join(map(str, comparisons))
        raise ValueError(f"a report can include only one poison comparison, got {folder_names}")
    poison = read_poison(comparisons[0]) if comparisons else None
    return [figures(read_run(folder)) for folder in folders if folder not in comparisons], poison


def write_page(out: Path, runs: Sequence[RunFigures], poison: PoisonFigures | None = None) -> None:
    """Writes one self-contained HTML page."""
    # This import loads matplotlib, which takes seconds that other commands should not spend.
    from shardlane_lab.report.page import page_report

    page = page_report(runs, poison)
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(page, encoding="utf-8")
