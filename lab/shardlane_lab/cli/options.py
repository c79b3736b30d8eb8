"""Options that several commands share."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from shardlane_lab.aws.bundled_app import bundled_app, is_measurement_app
from shardlane_lab.errors import AssemblyError, LabError

if TYPE_CHECKING:
    from shardlane_lab.aws.template import Template

ASSEMBLY = Path("out/assembly")


def positive_seconds(text: str) -> float:
    """Parses a command-line duration in seconds, which must be above 0 and at most one day."""
    try:
        seconds = float(text)
    except ValueError:
        seconds = 0
    if not 0 < seconds <= 86_400:
        raise argparse.ArgumentTypeError(
            f"must be a number greater than 0 and at most 86,400, got {text!r}"
        )
    return seconds


def add_app(parser: argparse.ArgumentParser, default: str = "the current folder") -> None:
    """Adds ``--app``, ``--assembly`` and ``--context``, which select the template."""
    source = parser.add_mutually_exclusive_group()
    source.add_argument(
        "--app",
        type=Path,
        metavar="DIR",
        help=f"folder that contains the CDK app's cdk.json (default: {default})",
    )
    source.add_argument(
        "--assembly",
        type=Path,
        metavar="DIR",
        help="use an existing cloud assembly, such as cdk.out, instead of synthesizing",
    )
    parser.add_argument(
        "-c",
        "--context",
        type=_parse_context,
        action="append",
        metavar="KEY=VALUE",
        help="CDK context value, such as stage=prod; can be repeated",
    )


def _parse_context(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not name or not equals:
        raise argparse.ArgumentTypeError(f"must have the form KEY=VALUE, got {text!r}")
    return name, value


def template(given: argparse.Namespace, context: Mapping[str, object] | None = None) -> Template:
    """Returns the template for an experiment, from ``--assembly`` or from a new synthesis.

    ``context`` overrides ``-c``. The measured functions get local builds of their own packages.
    """
    from shardlane_lab.aws.local_packages import with_local_packages
    from shardlane_lab.aws.template import read_assembly, read_supported

    folder = assembly_folder(given, context)
    deployed = read_supported(folder)
    consumers = [deployed.function(mapping.function) for mapping in deployed.mappings]
    labels = {function.environment.get("LABEL") for function in consumers}
    if not {"lambda-standard", "lambda-efo"} <= labels:
        # If a consumer was skipped, raise an error with the reason, because the experiment may need
        # it. Ignore consumers that a user added to the measurement app, such as a function with a
        # database, because experiments do not use them.
        deployed = read_assembly(folder)
    functions = (
        with_local_packages(function, folder) if "LABEL" in function.environment else function
        for function in deployed.functions
    )
    return replace(deployed, functions=tuple(functions))


def assembly_folder(given: argparse.Namespace, context: Mapping[str, object] | None = None) -> Path:
    """Returns the ``--assembly`` folder, or else synthesizes the app and returns its assembly.

    If only a CDK ``Stage`` has what the command needs, this returns the assembly of that stage.
    """
    from shardlane_lab.aws.assembly import synthesize
    from shardlane_lab.cli.cdk_stages import select_assembly

    if given.assembly is None:
        app = given.app or _find_default_app(given)
        values = {**dict(given.context or ()), **(context or {})}
        return select_assembly(synthesize(app, ASSEMBLY, values), given)
    if given.context:
        raise LabError("--context applies during synthesis; use --app instead of --assembly")
    folder: Path = given.assembly
    if not (folder / "manifest.json").is_file():
        raise AssemblyError(f"{folder} is not a cloud assembly: manifest.json is missing")
    return select_assembly(folder, given)


def uses_shipped_policy(args: argparse.Namespace) -> bool:
    """Returns whether synthesis takes the policy ``park`` from the dev stage of ``cdk.json``."""
    from shardlane_lab.aws.assembly import read_context

    if args.assembly is not None:
        return False
    context = read_context(args.app or _find_default_app(args)) | dict(args.context or ())
    if (context.get("stage") or "dev") != "dev" or context.keys() & {"policy", "stages.dev.policy"}:
        return False
    match context:
        case {"stages": {"dev": {"policy": "park"}}}:
            return True
    return False


def _find_default_app(args: argparse.Namespace) -> Path:
    """Returns the current folder. An experiment falls back to the built-in measurement app."""
    folder = Path()
    if args.command == "demo":
        return folder if is_measurement_app(folder) else bundled_app()
    is_experiment = args.command == "run" or (args.command == "dashboard" and args.run)
    return bundled_app() if is_experiment and not (folder / "cdk.json").is_file() else folder
