"""The ``shardlane-lab`` command, which parses the arguments and runs a subcommand.

Each subcommand imports its dependencies only when it runs. Help, error messages and the local
Kinesis therefore do not wait several seconds for the plotting and modeling modules to load.
"""

from __future__ import annotations

import argparse
import os
import platform
import sys
from collections.abc import Sequence
from importlib.metadata import version
from importlib.util import find_spec
from typing import Any

from shardlane.errors import ShardlaneError
from shardlane_cli.common.terminal import Parser, run_command
from shardlane_lab.cli import dashboard, experiments, invoke, poison, predictions, services, verify
from shardlane_lab.cli.ignored_options import report_ignored_options
from shardlane_lab.errors import EXTRAS, LabError


def parser() -> Parser:
    root_parser = Parser(
        prog="shardlane-lab",
        description="Runs Kinesis and Lambda on your machine, with the service limits, and "
        "compares the latency and cost of Kinesis consumers.",
    )
    version_text = f"shardlane-lab {version('shardlane-lab')}"
    root_parser.add_argument("--version", action="version", version=version_text)
    commands: Any = root_parser.add_subparsers(dest="command", metavar="COMMAND")
    for add in (
        *(invoke.add_invoke, services.add_up, verify.add_verify),
        *(experiments.add_demo, experiments.add_run, experiments.add_report),
        *(dashboard.add_dashboard, poison.add_poison, predictions.add_plan),
        *(predictions.add_validate, services.add_kinesis),
    ):
        add(commands)
    return root_parser


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs a subcommand and returns its exit status.

    An error that the user can fix prints a message and returns 2. Ctrl-C returns 130.
    """
    command_parser = parser()
    args = command_parser.parse_args(arguments)
    if args.command is None:
        command_parser.print_help()
        return 0
    return run_command("shardlane-lab", lambda: _execute(args), ShardlaneError)


def _starts_services(args: argparse.Namespace) -> bool:
    if args.command == "run":
        return bool(args.target != "simulated")
    return args.command in ("demo", "up", "invoke", "kinesis", "verify")


def _describe_missing_extra(command: str, module: str) -> LabError:
    """Return an error that names the extra with all of the command's dependencies."""
    extra = EXTRAS[module] if command in ("invoke", "up") else "lab"
    return LabError(
        f"`shardlane-lab {command}` requires {module}, which is not installed. "
        f'In a clone of the repository, run: pip install . "./lab[{extra}]"'
    )


def _execute(args: argparse.Namespace) -> int:
    if platform.system() == "Windows" and _starts_services(args):
        raise LabError(f"`shardlane-lab {args.command}` requires Linux, macOS or WSL")
    report_ignored_options(args)
    # Remove the variable by which shardlane detects Lambda. Simulations run handlers in this
    # process, and on Lambda, shardlane may end the process when a handler times out.
    os.environ.pop("AWS_LAMBDA_RUNTIME_API", None)
    # A child process imports the CDK, so its import error would not reach the handler below.
    if args.command == "verify" and find_spec("aws_cdk") is None:
        raise _describe_missing_extra(args.command, "aws_cdk")
    try:
        return int(args.execute(args))
    except ModuleNotFoundError as error:
        module = str(error.name).partition(".")[0]
        if module not in EXTRAS:
            raise
        raise _describe_missing_extra(args.command, module) from error
    except OSError as error:
        if error.filename is None:
            raise  # The error does not name a file that the user could correct.
        raise LabError(f"{error.filename}: {error.strerror}") from error


if __name__ == "__main__":
    sys.exit(main())
