"""Chooses the part of a cloud assembly to run: its top-level stacks, or one CDK ``Stage``."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from shardlane_cli.common.text import printable, quote_for_shell
from shardlane_lab.aws.assembly import all_stage_folders, has_stacks, read_stacks
from shardlane_lab.aws.function_lookup import find_function
from shardlane_lab.aws.intrinsics import FUNCTION, MAPPING
from shardlane_lab.aws.nested_stacks import with_nested
from shardlane_lab.aws.template import read_supported
from shardlane_lab.errors import LabError, UnknownFunction

_REQUIRED_TYPES = {"invoke": FUNCTION, "dashboard": "AWS::CloudWatch::Dashboard"}
"""The resource type that a command requires, if that is not an event source mapping."""


def select_assembly(folder: Path, args: argparse.Namespace) -> Path:
    """Returns ``folder``, or the assembly of its only ``Stage`` that has what the command requires.

    The top-level stacks take precedence. If several stages match, this raises a ``LabError`` that
    says how to choose one.
    """
    stages = [stage for stage in all_stage_folders(folder) if has_stacks(stage)]
    if not stages:
        return folder
    required_type = _REQUIRED_TYPES.get(args.command, MAPPING)
    matches = [stage for stage in stages if required_type in _resource_types(stage)]
    if not has_stacks(folder):
        return _only_stage(matches or stages, args.command)
    if not matches or _can_use_top_level(folder, args, required_type):
        return folder
    if args.command == "up" and len(matches) > 1:
        return folder  # `up` lists the stages that it skips, and says how to choose one.
    stage = _only_stage(matches, args.command)
    names = ", ".join(stack.name for stack in read_stacks(folder))
    warning = f"warning: using the stage in {stage}, without the stacks outside it: {names}."
    print(printable(warning), file=sys.stderr, flush=True)
    return stage


def _can_use_top_level(folder: Path, args: argparse.Namespace, required_type: str) -> bool:
    """Returns whether the stacks outside the stages have what the command requires."""
    if args.command == "invoke":
        return _has_function(folder, args.function)
    types = _resource_types(folder)
    if args.command == "up" and {FUNCTION, "AWS::Kinesis::Stream"} <= types:
        return True  # `up` can also run a stream and a function that have no mapping.
    return required_type in types


def _has_function(folder: Path, name: str) -> bool:
    try:
        find_function(read_supported(folder), folder, name)
    except LabError as error:  # Any other error is about a function that has this name.
        return not isinstance(error, UnknownFunction)
    return True


def _resource_types(folder: Path) -> set[str]:
    stacks = with_nested(read_stacks(folder), skip=lambda *_: None)
    return {resource["Type"] for stack in stacks for resource in stack.resources.values()}


def _only_stage(stages: list[Path], command: str) -> Path:
    if len(stages) > 1:
        choices = " or ".join(f"--assembly {quote_for_shell(str(stage))}" for stage in stages)
        raise LabError(
            f"the app has {len(stages)} CDK stages. To choose one, run `shardlane-lab {command}` "
            f"with {choices}. Omit any -c, --app or --watch, because the app is already "
            "synthesized."
        )
    return stages[0]
