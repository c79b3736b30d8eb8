"""``shardlane-lab poison``: what a bad record does to other keys under each failure policy."""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from shardlane_lab.errors import LabError
from shardlane_lab.incidents.scenarios import INCIDENTS
from shardlane_lab.incidents.struggling import SINK_INCIDENTS

if TYPE_CHECKING:
    from shardlane_lab.experiment.poison import Policy
    from shardlane_lab.report.poison import PoisonFigures

FOLDER = "poison"
MAX_SHARDS = 100
INCIDENT_NAMES = (*INCIDENTS, *SINK_INCIDENTS)


def add_poison(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "poison",
        help="compare how failures affect shardlane and Powertools",
        description="Simulates a failing key on one shard in virtual time, and compares shardlane "
        "with Powertools' BatchProcessor, with and without bisecting. Use --incident to simulate "
        "a larger failure or an unreliable sink instead.",
    )
    add = parser.add_argument
    add(
        "--incident",
        action="append",
        choices=[*INCIDENT_NAMES, "all"],
        metavar="NAME",
        help=f"Incident to simulate (repeatable): {', '.join(INCIDENT_NAMES)} or all",
    )
    add(
        "--shards",
        type=int,
        metavar="N",
        help=f"Number of shards of each incident, 1 to {MAX_SHARDS} (default: its own)",
    )
    add("--seed", type=int, default=1, help="Random seed (default: 1)")
    add(
        "--out",
        type=Path,
        metavar="DIR",
        help="Save the results as poison.json, which `report` reads, or as incidents.json",
    )
    add("--svg", type=Path, metavar="FILE", help="Save a latency plot (not with --incident)")
    add("--markdown", action="store_true", help="Print the table as Markdown")
    parser.set_defaults(execute=execute_poison)


def execute_poison(given: argparse.Namespace) -> int:
    from shardlane_lab.report.poison import write_poison
    from shardlane_lab.report.text import markdown_report, text_report

    if given.incident:
        return _execute_incidents(given)
    if given.shards is not None:
        raise LabError("--shards requires --incident")
    figures = compared(given.seed)
    print((markdown_report if given.markdown else text_report)([], figures))
    if given.out is not None:
        write_poison(given.out, figures)
        print(f"Results: {given.out}")
    if given.svg is not None:
        from shardlane_lab.report.poison_plots import poison_picture

        given.svg.parent.mkdir(parents=True, exist_ok=True)
        given.svg.write_text(poison_picture(figures), encoding="utf-8")
        print(f"Plot: {given.svg}")
    return 0


def _execute_incidents(given: argparse.Namespace) -> int:
    from rich.console import Console

    from shardlane_lab.incidents.play import CONSUMERS, SINK_CONSUMERS, play, play_sink
    from shardlane_lab.report.incidents import (
        Results,
        SinkResults,
        incident_table,
        sink_table,
        write_incidents,
    )
    from shardlane_lab.report.text import markdown_table, text_table

    if given.svg is not None:
        raise LabError("--svg cannot be combined with --incident")
    if given.shards is not None and not 1 <= given.shards <= MAX_SHARDS:
        raise LabError(f"--shards must be an integer from 1 to {MAX_SHARDS}, got {given.shards}")
    shards = {} if given.shards is None else {"shards": given.shards}
    if given.out is not None:
        given.out.mkdir(parents=True, exist_ok=True)
    names = INCIDENT_NAMES if "all" in given.incident else given.incident
    results: Results = {name: {} for name in names if name in INCIDENTS}
    sinks: SinkResults = {name: {} for name in names if name in SINK_INCIDENTS}
    with Console(stderr=True).status("Simulating …") as status:
        for name, by_consumer in results.items():
            for label, consumer in CONSUMERS.items():
                status.update(f"Simulating {name}: {label} …")
                by_consumer[label] = play(
                    replace(INCIDENTS[name], **shards), consumer, seed=given.seed
                )
        for name, rows in sinks.items():
            for label, consumer in SINK_CONSUMERS.items():
                status.update(f"Simulating {name}: {label} …")
                rows[label] = play_sink(
                    replace(SINK_INCIDENTS[name], **shards), consumer, seed=given.seed
                )
    render = markdown_table if given.markdown else text_table
    tables = (incident_table(results, given.shards), sink_table(sinks, given.shards))
    print("\n\n".join(render(table) for table in tables if table.groups))
    if given.out is not None:
        print(f"Results: {write_incidents(given.out, results, sinks, given.seed)}")
    return 0


def compared(seed: int = 1) -> PoisonFigures:
    """The comparison, with its progress on a terminal."""
    from rich.console import Console

    from shardlane_lab.report.poison import NAMES, poison_figures

    with Console(stderr=True).status("Simulating one failing key …") as status:

        def say(policy: Policy) -> None:
            status.update(f"Simulating one failing key: {NAMES[policy]} …")

        return poison_figures(seed=seed, on_policy=say)
