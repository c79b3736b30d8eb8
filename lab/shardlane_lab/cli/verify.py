"""``shardlane-lab verify``: checks the assumptions about AWS on a temporary stack."""

from __future__ import annotations

import argparse
from pathlib import Path

DEFAULT_QUALIFIER = "hnb659fds"


def add_verify(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "verify",
        help="check shardlane's assumptions about AWS on a temporary stack",
        description="Deploys a temporary stack, sends bad, slow, hanging and crashing records and "
        "an outage, and checks loss, order, retries, metrics and alarms. Deletes the stack, also "
        "after an error or Ctrl+C. Writes report.txt and functions.log, which contain no account "
        "ID. Exits with 1 if an assumption failed or a resource remains. A local run takes about "
        "20 minutes. On AWS, a run takes about 40 minutes and costs less than $1, and deletion "
        "starts within 50 minutes.",
    )
    add = parser.add_argument
    add(
        "--target",
        choices=("local", "aws"),
        default="local",
        help="where to run: on the local stack (local) or in your account (aws)",
    )
    add("--out", type=Path, default=Path("out/verify"), metavar="DIR", help="output folder")
    add = parser.add_argument_group("options for --target aws").add_argument
    add("--region", help="AWS Region (default: from the environment or profile)")
    add("--profile", help="AWS profile to use")
    add("--qualifier", default=DEFAULT_QUALIFIER, help="qualifier of the CDK bootstrap")
    add("--yes", action="store_true", help="accept the estimated cost without a prompt")
    parser.set_defaults(execute=execute_verify, endpoint_url=None)


def execute_verify(given: argparse.Namespace) -> int:
    from shardlane_lab.verify.plan import Plan
    from shardlane_lab.verify.run import verify

    return verify(given, Plan())
