"""Deprecated command-line flags and price names of ``shardlane-lab``."""

from __future__ import annotations

import argparse
import warnings
from typing import Any

from shardlane_cli.common.terminal import integer_in_range


class DeprecatedFlag(argparse.Action):
    """Stores a flag that ``--help`` does not list, and warns when it is used.

    ``advice`` names the replacement. With ``nargs=0`` the flag stores ``const``::

        parser.add_argument("--old", action=DeprecatedFlag, advice="use --new instead", type=int)
    """

    def __init__(self, *arguments: Any, advice: str, **options: Any) -> None:
        super().__init__(*arguments, **options | {"help": argparse.SUPPRESS})
        self._advice = advice

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        warn_usage(parser.prog, f"{option_string} is deprecated; {self._advice}")
        setattr(namespace, self.dest, self.const if self.nargs == 0 else values)


def warn_usage(command: str, message: str) -> None:
    """Issues a deprecation warning for a command. The warning is attributed to ``__main__``, the
    only module for which Python shows it by default."""
    warnings.warn_explicit(message, DeprecationWarning, command, 0, module="__main__")


def add_run_flags(parser: argparse.ArgumentParser) -> None:
    advice = "use --target simulated without it, which supports every experiment"
    parser.add_argument(
        "--model", action=DeprecatedFlag, advice=advice, choices=("service", "fast")
    )


def add_validate_flags(parser: argparse.ArgumentParser) -> None:
    advice = "omit it, and lower --seeds for a faster check"
    parser.add_argument(
        "--processes",
        action=DeprecatedFlag,
        advice=advice,
        type=integer_in_range(1, 10_000),
        default=1,
    )


def add_schema_flag(parser: argparse.ArgumentParser) -> None:
    """Adds the deprecated ``--schema`` flag. ``--schema 1`` selects the original JSON layout for
    the fields whose type has changed."""
    advice = "read the default JSON layout instead (see docs/upgrading.md)"
    parser.add_argument("--schema", action=DeprecatedFlag, advice=advice, type=int, choices=(1,))


def current_price_name(name: str) -> str:
    if name != "lambda_x86_64_gb_second":
        return name
    warn_usage("shardlane-lab", f"the price {name} is deprecated; use lambda_gb_second instead")
    return "lambda_gb_second"
