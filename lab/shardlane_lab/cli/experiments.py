"""The commands that run and report experiments: ``run``, ``demo`` and ``report``."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from shardlane_cli.common.terminal import confirm
from shardlane_cli.common.text import printable
from shardlane_lab import compat
from shardlane_lab.cli.options import add_app, positive_seconds, template, uses_shipped_policy
from shardlane_lab.cli.poison import FOLDER, compared
from shardlane_lab.cli.predictions import add_calibration
from shardlane_lab.errors import LabError
from shardlane_lab.experiment import shipped
from shardlane_lab.experiment.record import SAMPLES, Journal, Run, run_folders

if TYPE_CHECKING:
    from shardlane_lab.experiment.file import Experiment
    from shardlane_lab.experiment.run import Course


def add_run(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "run",
        help="run a latency experiment locally, in simulation or on AWS",
        description="Runs an experiment, prints the results, and writes run.json, samples.jsonl, "
        "metrics.jsonl and report.html. Variants run in sequence, each in its own subfolder. "
        "An interrupted run keeps the results collected so far.",
    )
    parser.add_argument(
        "experiment",
        help=f"a TOML file or a built-in experiment: {', '.join(shipped())}",
    )
    parser.add_argument(
        "--target",
        choices=("local", "simulated", "aws"),
        default="local",
        help="where to run: on the local Kinesis and Lambda in real time (local) or in "
        "virtual time (simulated), or on the deployed stack (aws)",
    )
    parser.add_argument(
        "--seconds",
        type=positive_seconds,
        help="override the experiment's duration; scheduled events are scaled to match",
    )
    parser.add_argument("--out", type=Path, required=True, metavar="DIR", help="output folder")
    add_calibration(parser.add_argument_group("options for --target simulated"))
    aws = parser.add_argument_group("options for --target aws")
    aws.add_argument("--stage", default="dev", help="stage of the deployed stack")
    aws.add_argument(
        "--stack", metavar="NAME", help="name of the deployed stack, if it is not shardlane-STAGE"
    )
    aws.add_argument("--region", help="AWS Region (default: from the environment or profile)")
    aws.add_argument("--profile", help="AWS profile to use")
    aws.add_argument(
        "--load",
        choices=("here", "region"),
        default="here",
        help="send records from this machine (here) or from the load function (region)",
    )
    aws.add_argument(
        "--prices", type=Path, metavar="FILE", help="TOML file that replaces the built-in prices"
    )
    aws.add_argument(
        "--yes", action="store_true", help="accept the estimated cost without a prompt"
    )
    add_app(parser, "the current folder if it has one, otherwise shardlane's own app")
    compat.add_run_flags(parser)
    parser.set_defaults(execute=execute_run, endpoint_url=None)


def execute_run(given: argparse.Namespace) -> int:
    from shardlane_lab.experiment import file as experiment_file
    from shardlane_lab.experiment.volume import check_volume

    experiments = experiment_file.load_runs(experiment_file.find(given.experiment))
    if given.seconds is not None:
        experiments = {
            name: experiment.shortened(given.seconds) for name, experiment in experiments.items()
        }
    check_volume(given.experiment, experiments.values(), on_aws=given.target == "aws")
    if given.target == "simulated":
        return _run_all(given, experiments, _prepare_simulation(given))
    if given.model == "fast":
        raise LabError("--model fast requires --target simulated")
    if any(experiment.failing_key for experiment in experiments.values()):
        raise LabError(f"{given.experiment} has a failing_key, which requires --target simulated")
    if given.target == "aws":
        from shardlane_cli.common.aws import translate_aws_errors

        with translate_aws_errors():
            return _run_all(
                given, experiments, partial(play, world=_prepare_aws_run(given, experiments))
            )
    has_poison = any(experiment.load.poison for experiment in experiments.values())
    prepare = _prepare_local_poison_run if has_poison else _prepare_local_run
    return _run_all(given, experiments, partial(play, world=prepare(given)))


def _prepare_simulation(args: argparse.Namespace) -> Callable[[Journal, Experiment], Run]:
    if args.model != "fast":
        from shardlane_lab.experiment.virtual import SimulatedRun

        return partial(play, world=partial(SimulatedRun, calibration=args.calibration))
    from shardlane_lab.predict.fast_run import fast_run
    from shardlane_lab.predict.model import CALIBRATIONS

    return lambda journal, experiment: journal.save(
        fast_run(experiment, CALIBRATIONS[args.calibration])
    )


def _run_all(
    args: argparse.Namespace,
    experiments: Mapping[str, Experiment],
    run_one: Callable[[Journal, Experiment], Run],
) -> int:
    from shardlane_lab.report import write_page
    from shardlane_lab.report.figures import figures
    from shardlane_lab.report.text import text_report

    journals = [Journal(args.out / name) for name in experiments]
    runs = [run_one(*pair) for pair in zip(journals, experiments.values(), strict=True)]
    run_figures = [figures(run) for run in runs]
    print(text_report(run_figures), flush=True)  # Print first, in case the disk is full.
    for journal in journals:
        journal.check()
    write_page(args.out / "report.html", run_figures)
    print(printable(f"report:  {args.out / 'report.html'}"))
    for journal in journals:
        print(printable(f"samples: {journal.folder / SAMPLES}"))
    return 0 if all(run.record.complete for run in runs) else 1


def play(journal: Journal, chosen: Experiment, world: Callable[..., Course]) -> Run:
    """Runs one experiment and saves its results to disk through the journal."""
    from shardlane_lab.experiment.progress import Progress
    from shardlane_lab.virtual_time import run_virtual

    run = world(chosen, Progress(chosen.name), journal.take)
    run_coroutine = run_virtual if run.target == "simulated" else asyncio.run
    with run.progress:
        return journal.keep(lambda: run_coroutine(run.run()), run.result)


def _prepare_local_run(args: argparse.Namespace) -> Callable[..., Course]:
    from shardlane_lab.experiment.local import LocalRun

    return partial(LocalRun, template=template(args))


def _prepare_local_poison_run(args: argparse.Namespace) -> Callable[..., Course]:
    """Prepares a local run that replaces the dev stage's ``park`` with a simulation's ``stop``.

    Any other policy, a policy from ``-c``, another stage and an assembly are used unchanged.
    """
    from shardlane_lab.experiment.local import LocalRun

    app = template(args, {"policy": "stop"} if uses_shipped_policy(args) else None)
    measured = (function for function in app.functions if "LABEL" in function.environment)
    for policy in sorted({function.environment.get("FAILURE_POLICY", "") for function in measured}):
        if policy:
            note = (
                f"The functions handle load.poison with the {policy} policy. For another policy, "
                "synthesize the app with -c policy=NAME."
            )
            print(printable(note), file=sys.stderr, flush=True)
    return partial(LocalRun, template=app)


def _prepare_aws_run(
    args: argparse.Namespace, experiments: Mapping[str, Experiment]
) -> Callable[..., Course]:
    """Prepares a run on AWS, and returns the function that creates the run.

    This function checks the experiments against the deployed stage, prints the estimated cost and
    asks for confirmation. It raises ``LabError`` if a check fails or the user declines.
    """
    from shardlane_cli.common.aws import Clients, format_account_options
    from shardlane_lab.experiment.aws import AwsRun, check_fits, left_behind, stack_outputs
    from shardlane_lab.experiment.parked_keys import find_parked_key_warnings
    from shardlane_lab.predict.prices import read_prices, run_cost

    clients, in_region = Clients(args), args.load == "region"
    outputs = stack_outputs(clients, args.stage, args.stack)
    for experiment in experiments.values():
        check_fits(experiment, clients, outputs, in_region=in_region)
    for name in left_behind(clients, outputs):
        print(f"Stream consumer {name} from another run is still registered and billed hourly.")
    options = format_account_options(args)
    for warning in find_parked_key_warnings(experiments.values(), clients, outputs, options):
        print(printable(f"warning: {warning}", multiline=True), file=sys.stderr, flush=True)
    region = outputs["StreamArn"].split(":")[3]
    prices = read_prices(region, args.prices)
    for experiment in experiments.values():
        estimate = f"{run_cost(experiment, prices)} in {region} ({prices})"
        print(
            printable(f"Estimated cost of {experiment.name}, without logs and metrics: {estimate}")
        )
    print(
        "The stream's other consumers also receive the test load, which can block one that rejects "
        "it. The experiment can also throttle their reads, and the writes of other producers.",
        file=sys.stderr,
    )
    if not confirm(f"Run the experiment on {outputs['StreamArn']}?", yes=args.yes):
        raise LabError("the run was canceled")
    variables = {"AWS_REGION": region, "AWS_DEFAULT_REGION": region}
    if args.profile:
        variables["AWS_PROFILE"] = args.profile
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
        help="compare the latency of four consumer types on this machine",
        description="Runs both rounds of a published latency measurement on this machine, then "
        "simulates how one failing key affects other keys. Prints a summary and writes an HTML "
        "report. No AWS account is needed.",
    )
    parser.add_argument(
        "--seconds", type=positive_seconds, default=30.0, help="duration of each round"
    )
    parser.add_argument(
        "--out", type=Path, default=Path("out/demo"), metavar="DIR", help="output folder"
    )
    parser.add_argument("--verbose", action="store_true", help="print all tables")
    add_app(parser, "shardlane's own app")
    parser.set_defaults(execute=execute_demo)


def execute_demo(given: argparse.Namespace) -> int:
    from shardlane_lab.experiment import file as experiment_file

    print("Synthesizing the CDK app …", flush=True)
    create_run = _prepare_local_run(given)
    journals = [Journal(given.out / name) for name in ROUNDS]
    runs = [
        play(
            journal,
            experiment_file.load(experiment_file.find(name)).shortened(given.seconds),
            create_run,
        )
        for name, journal in zip(ROUNDS, journals, strict=True)
    ]
    from shardlane_lab.report import write_page
    from shardlane_lab.report.figures import figures
    from shardlane_lab.report.poison import write_poison
    from shardlane_lab.report.text import short_report, text_report

    poison, run_figures = compared(), [figures(run) for run in runs]
    print()
    print(
        text_report(run_figures, poison) if given.verbose else short_report(run_figures, poison),
        flush=True,
    )
    for journal in journals:
        journal.check()
    write_poison(given.out / FOLDER, poison)
    write_page(given.out / "report.html", run_figures, poison)
    print(printable(f"report: {given.out / 'report.html'}"))
    return 0 if all(run.record.complete for run in runs) else 1


def add_report(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "report",
        help="show and compare the results of saved runs",
        description="Prints the results of one or more saved runs and compares their latency.",
    )
    parser.add_argument(
        "runs",
        nargs="+",
        type=Path,
        metavar="DIR",
        help="a run folder, or a folder that contains runs",
    )
    form = parser.add_mutually_exclusive_group()
    form.add_argument("--json", action="store_true", help="print JSON instead of tables")
    form.add_argument("--markdown", action="store_true", help="print the main tables as Markdown")
    parser.add_argument("--html", type=Path, metavar="FILE", help="also write an HTML report")
    compat.add_schema_flag(parser)
    parser.set_defaults(execute=execute_report)


def execute_report(given: argparse.Namespace) -> int:
    from shardlane_lab.report import read_figures, write_page
    from shardlane_lab.report.as_json import json_report
    from shardlane_lab.report.text import markdown_report, text_report

    render = json_report if given.json else markdown_report if given.markdown else text_report
    try:
        run_figures = read_figures(run_folders(given.runs))
    except (FileNotFoundError, ValueError) as error:
        raise LabError(str(error)) from error
    print(json_report(*run_figures, schema=1) if given.schema == 1 else render(*run_figures))
    if given.html is not None:
        write_page(given.html, *run_figures)
    return 0
