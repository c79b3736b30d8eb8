"""``shardlane-lab poison``: what a bad record does to other keys under each failure policy."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from shardlane_lab.experiment.poison import Policy
    from shardlane_lab.report.poison import PoisonFigures

FOLDER = "poison"


def add_poison(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "poison",
        help="compare what one poison record does to other keys under each policy",
        description="One record that cannot be handled, among many keys on a busy shard, in "
        "virtual time: parked, stopped at, and left to Powertools' BatchProcessor. Prints the "
        "table; a folder that --out wrote can be given to `report`.",
    )
    parser.add_argument("--seed", type=int, default=1, help="of keys and waits")
    parser.add_argument("--out", type=Path, metavar="DIR", help="keep the figures there")
    parser.add_argument("--svg", type=Path, metavar="FILE", help="write the figure there")
    parser.set_defaults(execute=execute_poison)


def execute_poison(given: argparse.Namespace) -> int:
    from shardlane_lab.report.poison import write_poison
    from shardlane_lab.report.text import text_report

    figures = compared(given.seed)
    print(text_report([], figures))
    if given.out is not None:
        write_poison(given.out, figures)
        print(f"figures: {given.out}")
    if given.svg is not None:
        from shardlane_lab.report.poison_plots import poison_picture

        given.svg.parent.mkdir(parents=True, exist_ok=True)
        given.svg.write_text(poison_picture(figures), encoding="utf-8")
        print(f"figure:  {given.svg}")
    return 0


def compared(seed: int = 1) -> PoisonFigures:
    """The comparison, with its progress on a terminal."""
    from rich.console import Console

    from shardlane_lab.report.poison import NAMES, poison_figures

    with Console(stderr=True).status("One poison record among many keys …") as status:

        def say(policy: Policy) -> None:
            status.update(f"One poison record among many keys: {NAMES[policy]} …")

        return poison_figures(seed=seed, on_policy=say)
