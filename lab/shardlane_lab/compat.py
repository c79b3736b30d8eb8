"""Deprecated command-line flags of ``shardlane-lab``."""

from __future__ import annotations

import argparse
import warnings
from typing import Any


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
    """Attributes the warning to ``__main__``, the only module for which Python shows it."""
    warnings.warn_explicit(message, DeprecationWarning, command, 0, module="__main__")
