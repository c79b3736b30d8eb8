"""``shardlane-lab poison``: what one failing key does to other keys under each failure policy."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from shardlane_lab.errors import LabError
from shardlane_lab.incidents.large import LARGE_INCIDENTS
from shardlane_lab.incidents.scenarios import INCIDENTS
from shardlane_lab.incidents.struggling import SINK_INCIDENTS

if TYPE_CHECKING:
    from shardlane_lab.experiment.poison import Policy
    from shardlane_lab.incidents.simulation import Consumer
    from shardlane_lab.report.poison import PoisonFigures

FOLDER = "poison"
MAX_SHARDS = 300
INCIDENT_NAMES = (*INCIDENTS, *SINK_INCIDENTS, *LARGE_INCIDENTS)

_MAXIMUMS = {"shards": MAX_SHARDS, "environments": 100, "fault_s": 600, "max_parked_keys": 100_000}
_APPLIES_TO = {
    "shards": INCIDENT_NAMES,
    "max_parked_keys": INCIDENT_NAMES,
    "environments": tuple(INCIDENTS),
    "fault_s": tuple(LARGE_INCIDENTS),
    "unique_keys": tuple(LARGE_INCIDENTS),
    "new_environments": tuple(LARGE_INCIDENTS),
}
"""The incidents that each option changes."""
_Result = TypeVar("_Result")


def add_poison(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "poison",
        help="compare how failures affect shardlane and Powertools",
        description="Simulates one failing key on one shard in virtual time, and compares "
        "shardlane with Powertools' BatchProcessor, with and without bisecting. Use --incident to "
        "simulate a larger failure, an unreliable sink or a large stream instead.",
    )
    add = parser.add_argument
    add(
        "--incident",
        action="append",
        choices=[*INCIDENT_NAMES, "all"],
        metavar="NAME",
        help=f"Incident to simulate (repeatable): {', '.join(INCIDENT_NAMES)} or all",
    )
    _add_variations(parser)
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


def _add_variations(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "--shards",
        type=int,
        metavar="N",
        help=f"Number of shards of each incident, 1 to {MAX_SHARDS} (default: its own)",
    )
    add(
        "--max-parked-keys",
        type=int,
        metavar="N",
        help="The parking lot's max_parked_keys (default: no limit)",
    )
    add(
        "--environments",
        type=int,
        metavar="N",
        help="Number of execution environments that take turns, except with a sink or a large "
        "stream (default: the incident's own)",
    )
    add("--fault-s", type=int, metavar="S", help="Duration of a large-* fault (default: its own)")
    add(
        "--unique-keys",
        action="store_const",
        const=True,
        help="Give each record of a large-* incident its own key",
    )
    add(
        "--new-environments",
        action="store_const",
        const=True,
        help="Replace all execution environments when a large-* fault begins and ends",
    )


def execute_poison(given: argparse.Namespace) -> int:
    from shardlane_lab.report.poison import write_poison
    from shardlane_lab.report.text import markdown_report, text_report

    names = INCIDENT_NAMES if "all" in (given.incident or ()) else tuple(given.incident or ())
    _check_variations(given, names)
    if names:
        return _execute_incidents(given, names)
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


def _check_variations(args: argparse.Namespace, names: tuple[str, ...]) -> None:
    for option, incidents in _APPLIES_TO.items():
        value, flag = getattr(args, option), f"--{option.replace('_', '-')}"
        if value is None:
            continue
        if not names:
            raise LabError(f"{flag} requires --incident")
        if not set(names) & set(incidents):
            raise LabError(f"{flag} applies only to these incidents: {', '.join(incidents)}")
        if option in _MAXIMUMS and not 1 <= value <= _MAXIMUMS[option]:
            raise LabError(f"{flag} must be an integer from 1 to {_MAXIMUMS[option]}, got {value}")


def _execute_incidents(args: argparse.Namespace, names: tuple[str, ...]) -> int:
    from shardlane_lab.incidents import play
    from shardlane_lab.report import incidents as report
    from shardlane_lab.report.text import markdown_table, text_table

    if args.svg is not None:
        raise LabError("--svg cannot be combined with --incident")
    if args.out is not None:
        args.out.mkdir(parents=True, exist_ok=True)
    incidents, sinks, large = (
        {name: _apply_variations(name, catalog[name], args) for name in names if name in catalog}
        for catalog in (INCIDENTS, SINK_INCIDENTS, LARGE_INCIDENTS)
    )
    results = _play_all(play.play, incidents, play.CONSUMERS, args)
    sink_results = _play_all(play.play_sink, sinks, play.SINK_CONSUMERS, args)
    large_results = _play_all(play.play_large, large, play.LARGE_CONSUMERS, args)
    tables = (
        report.incident_table(incidents, results),
        report.sink_table(sinks, sink_results),
        report.large_table(large, large_results),
    )
    render = markdown_table if args.markdown else text_table
    print("\n\n".join(render(table) for table in tables if table.groups))
    if args.out is not None:
        path = report.write_incidents(args.out, results, sink_results, large_results, args.seed)
        print(f"Results: {path}")
    return 0


def _apply_variations(name: str, incident: Any, args: argparse.Namespace) -> Any:
    changes = {
        option: value
        for option, incidents in _APPLIES_TO.items()
        if name in incidents and (value := getattr(args, option)) is not None
    }
    changes.pop("max_parked_keys", None)  # This is a setting of the consumer.
    return replace(incident, **changes)


def _play_all(
    play: Callable[..., _Result],
    incidents: Mapping[str, Any],
    consumers: Mapping[str, Consumer],
    args: argparse.Namespace,
) -> dict[str, dict[str, _Result]]:
    from rich.console import Console

    results: dict[str, dict[str, _Result]] = {name: {} for name in incidents}
    with Console(stderr=True).status("Simulating …") as status:
        for name, incident in incidents.items():
            for label, consumer in consumers.items():
                status.update(f"Simulating {name}: {label} …")
                limited_consumer = replace(consumer, max_parked_keys=args.max_parked_keys)
                results[name][label] = play(incident, limited_consumer, seed=args.seed)
    return results


def compared(seed: int = 1) -> PoisonFigures:
    """Compares the failure policies in a simulation, and shows the progress on the terminal."""
    from rich.console import Console

    from shardlane_lab.report.poison import NAMES, poison_figures

    with Console(stderr=True).status("Simulating one failing key …") as status:

        def say(policy: Policy) -> None:
            status.update(f"Simulating one failing key: {NAMES[policy]} …")

        return poison_figures(seed=seed, on_policy=say)
