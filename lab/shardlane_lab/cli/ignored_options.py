"""Reports ``-c``, ``--app`` and ``--assembly`` where a command accepts them without using them."""

from __future__ import annotations

import argparse
import sys

from shardlane_cli.common.text import printable, quote_for_shell
from shardlane_lab.errors import LabError

_APP_OPTIONS = {"context": "-c", "app": "--app", "assembly": "--assembly"}


def report_ignored_options(args: argparse.Namespace) -> None:
    """Print a warning if the command ignores an option that selects or configures the app.

    Raise ``LabError`` instead if ignoring the option would send load to the wrong stage.
    """
    if args.command == "run" and args.target == "aws" and args.stack is not None:
        _warn_of_unused_app(args, f"--target aws measures the stack {args.stack} as deployed")
    elif args.command == "run" and args.target == "aws":
        _check_stage(args)
        _warn_of_unused_app(args, f"--target aws measures the stage {args.stage} as deployed")
    elif args.command == "run" and args.target == "simulated":
        _warn_of_unused_app(args, "--target simulated reads only the experiment, and no CDK app")
    elif args.command == "invoke" and args.print_event and args.key is None:
        _warn_of_unused_app(args, "--print-event reads the app only with --key")
    elif args.command in ("run", "demo") and "shard_count" in dict(args.context or ()):
        _warn("-c shard_count", "the experiment sets the number of shards")


def _check_stage(args: argparse.Namespace) -> None:
    stage = dict(args.context or ()).get("stage", args.stage)
    if stage != args.stage:
        quoted = quote_for_shell(stage)
        raise LabError(
            f"-c stage={quoted} differs from --stage, which selects the deployed stack and is "
            f"{quote_for_shell(args.stage)}; pass --stage {quoted if stage else 'STAGE'} instead"
        )


def _warn_of_unused_app(args: argparse.Namespace, reason: str) -> None:
    if options := [option for name, option in _APP_OPTIONS.items() if getattr(args, name)]:
        _warn(" and ".join(options), reason)


def _warn(options: str, reason: str) -> None:
    print(printable(f"warning: ignoring {options}, because {reason}"), file=sys.stderr, flush=True)
