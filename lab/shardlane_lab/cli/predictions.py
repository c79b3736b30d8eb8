"""The commands that use the latency model: ``plan`` and ``validate``."""

from __future__ import annotations

import argparse
import json
from dataclasses import MISSING, fields
from pathlib import Path

from shardlane_cli.common.terminal import integer_in_range
from shardlane_lab import compat
from shardlane_lab.predict.question import RANGES, Question

_NUMBERS: dict[str, list[tuple[str, type, str, str]]] = {
    "stream": [
        ("rate_per_s", float, "N", "records per second written to the stream"),
        ("record_bytes", int, "BYTES", "size of one record"),
        ("keys", int, "N", "number of equally busy partition keys"),
        ("shards", int, "N", "number of shards (default: as many as the load needs)"),
        ("retention_hours", float, "HOURS", "retention period of the stream"),
    ],
    "consumers": [
        ("consumers", int, "N", "number of applications that each read every record"),
        ("handler_ms", float, "MS", "time to process one record (default: 0)"),
        ("interval_ms", float, "MS", "pause between boto3 polls (default: 250 per consumer)"),
        ("memory_mb", int, "MB", "memory size of the Lambda functions"),
    ],
    "requirements": [
        ("wanted_p99_ms", float, "MS", "maximum p99 latency from arrival to the end of handling"),
        ("budget_usd", float, "USD", "maximum monthly cost"),
        ("outage_minutes", float, "MINUTES", "show the catch-up time after an outage this long"),
    ],
    "prices": [("machine_usd", float, "USD", "monthly compute cost of one boto3 consumer")],
    "simulation": [("seeds", int, "N", "number of simulation runs per option")],
}


def add_calibration(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--calibration",
        choices=("H0", "H1"),
        default="H0",
        help="simulated retry backoff: H0 is botocore's, and H1 is 1.29 times as long",
    )


def add_plan(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "plan",
        help="compare consumer types by latency and cost",
        description="Sizes a stream for your workload, estimates the latency and monthly cost of "
        "each consumer type, and recommends the cheapest option that meets your requirements. "
        "Exits with status 1 if no option does.",
    )
    defaults = {
        field.name: field.default for field in fields(Question) if field.default is not MISSING
    }
    groups = {title: parser.add_argument_group(title) for title in _NUMBERS}
    for title, numbers in _NUMBERS.items():
        for name, kind, metavar, text in numbers:
            groups[title].add_argument(
                RANGES[name][0],
                dest=name,
                type=kind,
                required=name not in defaults,
                metavar=metavar,
                help=text,
            )
    groups["consumers"].add_argument(
        "--architecture", choices=("x86_64", "arm64"), help="architecture of the Lambda functions"
    )
    groups["requirements"].add_argument(
        "--any-order", action="store_true", help="allow the records of a key to be reordered"
    )
    groups["prices"].add_argument("--region", help="AWS Region whose prices apply")
    groups["prices"].add_argument(
        "--prices", type=Path, metavar="FILE", help="TOML file that replaces the built-in prices"
    )
    add_calibration(groups["simulation"])
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--json", action="store_true", help="print JSON with itemized costs")
    output.add_argument(
        "--cost-table", action="store_true", help="print costs for 1 to 20 consumers as Markdown"
    )
    compat.add_schema_flag(parser)
    parser.set_defaults(execute=execute_plan, **defaults)


def execute_plan(given: argparse.Namespace) -> int:
    from rich.console import Console

    from shardlane_lab.predict.compat import first_plan
    from shardlane_lab.predict.cost_table import cost_table
    from shardlane_lab.predict.plan import plan
    from shardlane_lab.predict.plan_output import as_json, as_text
    from shardlane_lab.predict.prices import read_prices

    question = Question(**{field.name: getattr(given, field.name) for field in fields(Question)})
    prices = read_prices(question.region, given.prices)
    if given.cost_table:
        print(cost_table(question, prices), end="")
        return 0
    with Console(stderr=True).status("Simulating each consumer type …"):
        if given.schema == 1:
            document = first_plan(question, prices)
            text, choice = json.dumps(document, indent=2) + "\n", document["choice"]
        else:
            result = plan(question, prices)
            text, choice = (as_json if given.json else as_text)(result), result.choice
    print(text, end="")
    return 0 if choice else 1


def add_validate(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "validate",
        help="check the planner's model against the published measurement",
        description="Simulates both rounds of the published measurement and compares the results "
        "with the published figures. The model was fitted to round 1 and must predict round 2. "
        "Exits with status 1 if a result is outside its accepted range.",
    )
    parser.add_argument(
        "--seeds",
        type=integer_in_range(1, 10_000),
        default=100,
        metavar="N",
        help="number of simulation runs per round",
    )
    parser.add_argument(
        "--json", action="store_true", help="print JSON, including a fit score for each parameter"
    )
    compat.add_validate_flags(parser)
    parser.set_defaults(execute=execute_validate)


def execute_validate(given: argparse.Namespace) -> int:
    from rich.console import Console
    from rich.progress import Progress

    from shardlane_lab.predict.fit import FITTED, fit_scores
    from shardlane_lab.predict.seeds import seed_mapper
    from shardlane_lab.predict.validate import as_json, as_text, validate

    console = Console(stderr=True)
    progress = Progress(console=console, transient=True, disable=not console.is_terminal)
    with progress, seed_mapper(given.processes) as map_seeds:
        task = progress.add_task("Simulating both rounds", total=1.0)
        cells = validate(
            given.seeds, lambda count: progress.update(task, completed=count), map_seeds
        )
        if given.json:
            scores = progress.track(
                fit_scores(given.seeds, map_seeds), len(FITTED), description="Scoring parameters"
            )
            text = as_json(cells, given.seeds, list(scores))
        else:
            text = as_text(cells, given.seeds)
    print(text, end="")
    return 0 if all(cell.holds for cell in cells) else 1
