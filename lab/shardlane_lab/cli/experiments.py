"""The commands that run experiments, predict and report: ``run``, ``demo``, ``report``, ``poison``,
``plan``, ``validate``."""

from __future__ import annotations

import argparse
import asyncio
import os
from collections.abc import Callable, Mapping
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from shardlane_cli.terminal import agreed, whole_number
from shardlane_lab.cli.options import add_app, positive_seconds, template
from shardlane_lab.cli.poison import FOLDER, compared
from shardlane_lab.errors import LabError
from shardlane_lab.experiment import shipped
from shardlane_lab.experiment.record import SAMPLES, Journal, Run, run_folders

if TYPE_CHECKING:
    from shardlane_lab.experiment.file import Experiment
    from shardlane_lab.experiment.run import Course


def add_run(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "run",
        help="run an experiment locally, in virtual time or on AWS, and report it",
        description="Runs an experiment, prints the tables and writes run.json, samples.jsonl, "
        "metrics.jsonl and report.html; variants of an experiment run one after the other, into "
        "a folder each. A run that is stopped keeps what it has.",
    )
    parser.add_argument(
        "experiment",
        help=f"a TOML file, or one that ships with the lab: {', '.join(shipped())}",
    )
    parser.add_argument(
        "--target",
        choices=("local", "simulated", "aws"),
        default="local",
        help="local: the local Kinesis and Lambda in real time; simulated: the same code in "
        "virtual time; aws: the deployed stacks",
    )
    parser.add_argument(
        "--seconds",
        type=positive_seconds,
        help="how long to send, instead of what the file says; its course is stretched with it",
    )
    parser.add_argument("--out", type=Path, required=True, metavar="DIR", help="folder to write to")
    aws = parser.add_argument_group("aws")
    aws.add_argument("--stage", default="dev", help="of the deployed stacks")
    aws.add_argument("--region", help="(default: as the environment or the profile says)")
    aws.add_argument("--profile", help="of the AWS configuration")
    aws.add_argument(
        "--load",
        choices=("here", "region"),
        default="here",
        help="who sends: this machine, or the load function in the region",
    )
    aws.add_argument(
        "--prices", type=Path, metavar="FILE", help="a price table instead of the one that ships"
    )
    aws.add_argument("--yes", action="store_true", help="do not ask before it costs money")
    add_app(parser)
    parser.set_defaults(execute=execute_run, endpoint_url=None)


def execute_run(given: argparse.Namespace) -> int:
    from shardlane_lab.experiment import file as experiment_file

    chosen = experiment_file.load_runs(experiment_file.find(given.experiment))
    if given.seconds is not None:
        chosen = {name: each.shortened(given.seconds) for name, each in chosen.items()}
    if given.target == "aws":
        from shardlane_cli.aws import explained

        with explained():
            return _run_all(given, chosen, _on_aws(given, chosen))
    if given.target == "simulated":
        from shardlane_lab.experiment.virtual import SimulatedRun

        return _run_all(given, chosen, SimulatedRun)
    return _run_all(given, chosen, _locally(given))


def _run_all(
    given: argparse.Namespace, chosen: Mapping[str, Experiment], world: Callable[..., Course]
) -> int:
    from shardlane_lab.report import write_page
    from shardlane_lab.report.figures import figures
    from shardlane_lab.report.text import text_report

    journals = [Journal(given.out / name) for name in chosen]
    runs = [play(*each, world) for each in zip(journals, chosen.values(), strict=True)]
    found = [figures(run) for run in runs]
    print(text_report(found), flush=True)  # before anything that a full disk refuses
    for journal in journals:
        journal.check()
    write_page(given.out / "report.html", found)
    print(f"report:  {given.out / 'report.html'}")
    for journal in journals:
        print(f"samples: {journal.folder / SAMPLES}")
    return 0 if all(run.record.complete for run in runs) else 1


def play(journal: Journal, chosen: Experiment, world: Callable[..., Course]) -> Run:
    """Runs one experiment; the journal keeps it on disk."""
    from shardlane_lab.experiment.progress import Progress
    from shardlane_lab.virtual_time import run_virtual

    run = world(chosen, Progress(chosen.name), journal.take)
    on_loop = run_virtual if run.target == "simulated" else asyncio.run
    with run.progress:
        return journal.keep(lambda: on_loop(run.run()), run.result)


def _locally(given: argparse.Namespace) -> Callable[..., Course]:
    from shardlane_lab.experiment.local import LocalRun

    return partial(LocalRun, template=template(given))


def _on_aws(given: argparse.Namespace, chosen: Mapping[str, Experiment]) -> Callable[..., Course]:
    """Checks everything that can be checked, says what it will cost and asks. Raises ``LabError``
    if something does not fit, or the answer is no."""
    from shardlane_cli.aws import Clients
    from shardlane_lab.experiment.aws import AwsRun, check_fits, left_behind, stack_outputs
    from shardlane_lab.predict.prices import read_prices, run_cost

    clients, in_region = Clients(given), given.load == "region"
    outputs = stack_outputs(clients, given.stage)
    for each in chosen.values():
        check_fits(each, clients, outputs, in_region=in_region)
    for name in left_behind(clients, outputs):
        print(f"Of another run, or left by one that was killed, and billed by the hour: {name}")
    region = outputs["StreamArn"].split(":")[3]
    prices = read_prices(region, given.prices)
    for each in chosen.values():
        print(f"{each.name} will cost at most {run_cost(each, prices)} in {region} ({prices})")
    if not agreed(f"Run it on {outputs['StreamArn']}?", yes=given.yes):
        raise LabError("not run")
    variables = {"AWS_REGION": region, "AWS_DEFAULT_REGION": region}
    if given.profile:
        variables["AWS_PROFILE"] = given.profile
    return partial(
        AwsRun,
        clients=clients,
        outputs=outputs,
        environment=os.environ | variables,
        in_region=in_region,
    )


ROUNDS = ("round-1", "round-2")


def add_demo(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "demo",
        help="run both rounds of the published comparison and report them",
        description="Runs round-1 and round-2 on this machine, then compares what one poison "
        "record does to other keys, in virtual time. Prints what was found beside the published "
        "figures and writes one report.",
    )
    parser.add_argument(
        "--seconds", type=positive_seconds, default=30.0, help="how long each round"
    )
    parser.add_argument("--out", type=Path, default=Path("out/demo"), metavar="DIR")
    parser.add_argument("--verbose", action="store_true", help="print all tables")
    add_app(parser)
    parser.set_defaults(execute=execute_demo)


def execute_demo(given: argparse.Namespace) -> int:
    from shardlane_lab.experiment import file as experiment_file

    print("Synthesizing the CDK app …", flush=True)
    world = _locally(given)
    journals = [Journal(given.out / name) for name in ROUNDS]
    runs = [
        play(
            journal,
            experiment_file.load(experiment_file.find(name)).shortened(given.seconds),
            world,
        )
        for name, journal in zip(ROUNDS, journals, strict=True)
    ]
    from shardlane_lab.report import write_page
    from shardlane_lab.report.figures import figures
    from shardlane_lab.report.poison import write_poison
    from shardlane_lab.report.text import short_report, text_report

    poison, found = compared(), [figures(run) for run in runs]
    print()
    print(text_report(found, poison) if given.verbose else short_report(found, poison), flush=True)
    for journal in journals:
        journal.check()
    write_poison(given.out / FOLDER, poison)
    write_page(given.out / "report.html", found, poison)
    print(f"report: {given.out / 'report.html'}")
    return 0 if all(run.record.complete for run in runs) else 1


def add_report(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "report",
        help="report runs that are on disk, side by side",
        description="Prints the tables of one or more runs and, with --html, writes the page.",
    )
    parser.add_argument(
        "runs", nargs="+", type=Path, metavar="DIR", help="folder of a run, or of runs"
    )
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--json", action="store_true", help="print JSON instead of tables")
    form.add_argument("--markdown", action="store_true", help="print the main tables for a page")
    parser.add_argument("--html", type=Path, metavar="FILE", help="write the page there too")
    parser.set_defaults(execute=execute_report)


def execute_report(given: argparse.Namespace) -> int:
    from shardlane_lab.report import read_figures, write_page
    from shardlane_lab.report.as_json import json_report
    from shardlane_lab.report.text import markdown_report, text_report

    render = json_report if given.json else markdown_report if given.markdown else text_report
    try:
        found = read_figures(run_folders(given.runs))
    except (FileNotFoundError, ValueError) as error:
        raise LabError(str(error)) from error
    print(render(*found))
    if given.html is not None:
        write_page(given.html, *found)
    return 0


def add_plan(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "plan",
        help="compare the ways of reading a stream by latency and price",
        description="Sizes the stream, plays the ways of reading it in a model, prices them from a "
        "dated table, and says which to take and what rules the others out.",
    )
    stream = parser.add_argument_group("the stream")
    stream.add_argument("--rate", dest="rate_per_s", type=float, required=True, metavar="N")
    stream.add_argument("--size", dest="record_bytes", type=int, default=1024, metavar="BYTES")
    stream.add_argument("--keys", type=int, default=1000, metavar="N", help="in use")
    stream.add_argument("--shards", type=int, metavar="N", help="(default: what the load needs)")
    stream.add_argument("--region", default="us-east-1", help="for the prices")
    readers = parser.add_argument_group("the readers")
    readers.add_argument(
        "--consumers", type=int, default=1, metavar="N", help="applications that read everything"
    )
    readers.add_argument(
        "--handler-ms", type=float, default=0.0, metavar="MS", help="time for one record"
    )
    readers.add_argument(
        "--p99-ms",
        dest="wanted_p99_ms",
        type=float,
        metavar="MS",
        help="wanted from arrival to the end of handling",
    )
    readers.add_argument(
        "--any-order", action="store_true", help="the order within a key does not matter"
    )
    readers.add_argument(
        "--memory-mb", type=int, default=128, metavar="MB", help="of the functions"
    )
    parser.add_argument("--prices", type=Path, metavar="FILE", help="another price table")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a screen")
    parser.set_defaults(execute=execute_plan)


def execute_plan(given: argparse.Namespace) -> int:
    # Not above: no other command needs numpy, and importing it takes longer than all the rest.
    from rich.console import Console

    from shardlane_lab.predict.plan import Question, as_json, as_text, plan
    from shardlane_lab.predict.prices import read_prices

    asked = Question(**{each.name: getattr(given, each.name) for each in fields(Question)})
    prices = read_prices(asked.region, given.prices)
    with Console(stderr=True).status("Playing the ways of reading …"):
        found = plan(asked, prices)
    print((as_json if given.json else as_text)(found), end="")
    return 0 if found.choice else 1


def add_validate(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "validate",
        help="compare the model with the published measurement",
        description="Plays Round 1, which the model was fitted to, and Round 2, which it has to "
        "predict, and prints both beside the published figures. Ends with status 0 only if every "
        "bound holds.",
    )
    parser.add_argument(
        "--seeds", type=whole_number(1, 10_000), default=100, help="runs of each round"
    )
    parser.add_argument("--json", action="store_true", help="print JSON instead of tables")
    parser.set_defaults(execute=execute_validate)


def execute_validate(given: argparse.Namespace) -> int:
    # Not above: no other command needs numpy, and importing it takes longer than all the rest.
    from rich.console import Console
    from rich.progress import Progress

    from shardlane_lab.predict.validate import as_json, as_text, validate

    console = Console(stderr=True)
    with Progress(console=console, transient=True, disable=not console.is_terminal) as progress:
        running = progress.add_task("both rounds, H0 and H1", total=1.0)
        cells = validate(given.seeds, lambda share: progress.update(running, completed=share))
    print((as_json if given.json else as_text)(cells, given.seeds), end="")
    return 0 if all(cell.holds for cell in cells) else 1
