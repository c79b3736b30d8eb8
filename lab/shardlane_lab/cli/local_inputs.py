"""The options that supply what a template cannot: ``--setup`` and ``--env``."""

from __future__ import annotations

import argparse
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shardlane_lab.aws.variables import can_redirect_requests
from shardlane_lab.errors import LabError

if TYPE_CHECKING:
    from shardlane_lab.aws.setup_script import SetupScript


def add_local_inputs(parser: argparse.ArgumentParser, *, writes_file: bool = False) -> None:
    """Adds both options. The values of ``--env NAME=VALUE`` are parsed into ``variables``. With
    ``writes_file``, ``--env FILE`` is also accepted, and is parsed into ``env``."""
    parser.add_argument(
        "--setup",
        type=Path,
        metavar="FILE",
        help="Python script that runs with the local endpoints before the functions start, such "
        "as to create a secret",
    )
    text = "set a variable of the functions and the setup script; can be repeated"
    if writes_file:
        text += (
            ". With a file name instead, as in --env out/env, write the local endpoints to that "
            "file for other shells to source; it is deleted on exit"
        )
    parser.add_argument(
        "--env",
        type=_parse_variable_or_file if writes_file else _parse_variable,
        action=_StoreEnv,
        metavar="NAME=VALUE",
        help=text,
    )
    parser.set_defaults(variables={})


def setup_script(args: argparse.Namespace) -> SetupScript | None:
    """Returns the script of ``--setup``, if any. Raises ``LabError`` if it cannot be read."""
    from shardlane_lab.aws.setup_script import SetupScript

    if args.setup is None:
        return None
    if not os.access(args.setup, os.R_OK) or not args.setup.is_file():
        raise LabError(f"--setup must be an existing, readable file, got {str(args.setup)!r}")
    return SetupScript(args.setup, args.variables)


class _StoreEnv(argparse.Action):
    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: Any = None) -> None:
        if isinstance(values, Path):
            namespace.env = values
        else:
            namespace.variables = namespace.variables | values


def _parse_variable_or_file(text: str) -> dict[str, str] | Path:
    name, equals, _ = text.partition("=")
    return _parse_variable(text) if equals and "/" not in name else Path(text)


def _parse_variable(text: str) -> dict[str, str]:
    """Parses ``NAME=VALUE``. An error does not repeat the text, which can contain a password."""
    name, equals, value = text.partition("=")
    if not equals or not re.fullmatch(r"[A-Za-z][A-Za-z0-9_]*", name):
        raise argparse.ArgumentTypeError(
            "must have the form NAME=VALUE, where NAME starts with a letter and contains only "
            "letters, digits and underscores"
        )
    if can_redirect_requests(name):
        raise argparse.ArgumentTypeError(
            f"cannot set {name}, because names that start with AWS_, proxy variables and "
            "PYTHONPATH could redirect requests to AWS"
        )
    return {name: value}
