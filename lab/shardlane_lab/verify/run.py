"""The steps of a verification: confirm, deploy, run the scenario, destroy and report."""

from __future__ import annotations

import argparse
import re
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

from shardlane import __version__
from shardlane.errors import ShardlaneError
from shardlane_cli.common.aws import open_clients, translate_aws_errors
from shardlane_cli.common.terminal import confirm
from shardlane_cli.common.text import format_options, format_shell_command, printable
from shardlane_lab.aws.sandbox import LOCAL_ACCOUNT, LOCAL_REGION
from shardlane_lab.aws.template import read_assembly
from shardlane_lab.errors import LabError
from shardlane_lab.predict.prices import read_prices
from shardlane_lab.verify.aws import NPX, DeploymentFailed, TemporaryStack
from shardlane_lab.verify.evidence import Evidence
from shardlane_lab.verify.local import local_stack
from shardlane_lab.verify.plan import Plan, synthesize_stack, unique_name
from shardlane_lab.verify.report import FAILED, function_logs, report, statuses
from shardlane_lab.verify.scenario import Scenario

MAX_RUN_S = 49 * 60
"""The time limit for the deployment and the scenario. It lets the deletion start within 50 minutes,
while credentials that last an hour are still valid."""
BILLED_HOURS = 2
CLOUDWATCH_USD_PER_MONTH = 11
"""The most that one consumer's alarms, metrics and dashboard cost. They are billed by the hour."""


def verify(given: argparse.Namespace, plan: Plan) -> int:
    """Runs a verification and returns the exit code, which is 1 if an assumption failed or a
    resource remains. The report is also written after an error or Ctrl-C."""
    _validate(given)
    given.out.mkdir(parents=True, exist_ok=True)
    evidence, stack, problems = Evidence(on_aws=given.target == "aws", plan=plan), None, []
    with ExitStack() as context:
        folder = Path(context.enter_context(tempfile.TemporaryDirectory()))
        context.enter_context(_treat_signals_as_interrupt())
        if evidence.on_aws:
            stack = TemporaryStack(context.enter_context(open_clients(given)), given.qualifier)
            stack.require_bootstrap()
            _confirm(stack, plan, yes=given.yes)
        try:
            with translate_aws_errors():
                if stack is None:
                    _run_locally(given, folder, evidence)
                else:
                    _run_on_aws(given, folder, evidence, stack)
        except DeploymentFailed as error:
            evidence.deploy_error = str(error)
        except BaseException as error:
            reason = str(error) if isinstance(error, ShardlaneError) else repr(error)
            problems.append(f"The run ended early: {reason}")
            raise
        finally:
            _write_report(given, evidence, stack, problems)
    return int(FAILED in statuses(evidence).values() or bool(stack and stack.leftovers))


def _validate(args: argparse.Namespace) -> None:
    if not re.fullmatch(r"[A-Za-z0-9_-]{1,10}", args.qualifier):
        raise LabError(
            "--qualifier must be 1 to 10 letters, digits, hyphens or underscores, "
            f"got {args.qualifier!r}"
        )
    if args.target != "aws" and (args.region or args.profile or args.yes):
        raise LabError("--region, --profile and --yes require --target aws")
    if args.target == "aws" and shutil.which(NPX) is None:
        raise LabError(f"`{NPX}` is not on the PATH: install Node.js with npm")


def _confirm(stack: TemporaryStack, plan: Plan, *, yes: bool) -> None:
    consumers, prices = plan.consumers.values(), read_prices("us-east-1")
    quantities = {
        "shard_hour": BILLED_HOURS,
        "efo_consumer_shard_hour": BILLED_HOURS * sum(consumer.fan_out for consumer in consumers),
        "lambda_gb_second": 3_600 * sum(consumer.memory_mb / 1_024 for consumer in consumers),
    }
    cloudwatch_usd = CLOUDWATCH_USD_PER_MONTH * len(consumers) * BILLED_HOURS / 730
    cost_usd = prices.cost(quantities).known_usd + cloudwatch_usd
    _print_status(
        f"Account:   {stack.account}\n"
        f"Region:    {stack.region}\n"
        f"Stack:     {stack.name}\n"
        "Duration:  about 40 minutes; deletion starts within 50; credentials must last an hour\n"
        f"Cost:      about ${cost_usd:.2f} (us-east-1 {prices})"
    )
    if not confirm("Deploy this stack with its IAM roles, test it and delete it?", yes=yes):
        raise LabError("the run was canceled")


def _run_locally(args: argparse.Namespace, folder: Path, evidence: Evidence) -> None:
    _print_status("Starting the local stack. The run takes about 20 minutes and does not use AWS.")
    environment = LOCAL_ACCOUNT, LOCAL_REGION, args.qualifier
    assembly = synthesize_stack(evidence.plan, folder, unique_name(), *environment)
    with local_stack(assembly, read_assembly(assembly), evidence.plan) as target:
        Scenario(target, evidence, _print_status).run()


def _run_on_aws(
    args: argparse.Namespace, folder: Path, evidence: Evidence, stack: TemporaryStack
) -> None:
    _print_status("Synthesizing and deploying the stack …")
    environment = stack.account, stack.region, stack.qualifier
    try:
        with _limit_time(MAX_RUN_S):
            assembly = synthesize_stack(evidence.plan, folder, stack.name, *environment)
            stack.deploy(assembly, args.profile)
            Scenario(stack, evidence, _print_status).run()
    finally:
        try:
            _print_status(f"Deleting the stack {stack.name}. This takes a few minutes …")
        finally:
            stack.destroy()


def _write_report(
    args: argparse.Namespace, evidence: Evidence, stack: TemporaryStack | None, problems: list[str]
) -> None:
    """Prints the resources that may remain, and then writes the report and the logs. The resources
    come first because writing the report can fail."""
    location, account_id = "the local stack, not on AWS", ""
    if stack is not None:
        location, account_id = f"AWS in {stack.region}", stack.account
        options = format_options(region=stack.region, profile=args.profile)
        for resource, reason, command in stack.leftovers:
            problems.append(f"{resource} may remain: {reason}")
            _print_status(
                f"{problems[-1]}\nTo remove it, run:\n{format_shell_command([*command, *options])}"
            )
        if not stack.leftovers:
            _print_status("Nothing remains in the account.")
    heading = f"shardlane {__version__}, verified on {location}, {datetime.now(UTC):%Y-%m-%d}"
    text = report(heading, evidence, problems, account_id)
    (args.out / "report.txt").write_text(text, "utf-8")
    (args.out / "functions.log").write_text(function_logs(evidence, account_id), "utf-8")
    sys.stdout.write(text)
    _print_status(f"report: {args.out / 'report.txt'}")


def _print_status(text: str) -> None:
    with suppress(OSError):  # A closed terminal must not prevent the deletion.
        sys.stderr.write(printable(text, multiline=True) + "\n")
        sys.stderr.flush()


class _OutOfTime(BaseException):
    """Raised when the time limit is reached. It derives from ``BaseException``, because botocore
    would treat an ``Exception`` as a failed request and retry that request."""


@contextmanager
def _limit_time(seconds: float) -> Iterator[None]:
    """Raises ``LabError`` after ``seconds``, interrupting the CDK or a request if necessary."""

    def interrupt(*_: object) -> None:
        raise _OutOfTime

    previous_handler = signal.signal(signal.SIGALRM, interrupt)
    try:
        signal.setitimer(signal.ITIMER_REAL, seconds)
        yield
    except _OutOfTime:
        raise LabError(f"the time limit of {seconds / 60:.0f} minutes was reached") from None
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous_handler)


@contextmanager
def _treat_signals_as_interrupt() -> Iterator[None]:
    """Treats termination and a closed terminal as Ctrl-C, unless the signal is ignored."""
    signal_numbers = [
        number
        for number in (signal.SIGTERM, signal.SIGHUP)
        if signal.getsignal(number) == signal.SIG_DFL
    ]
    for number in signal_numbers:
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        for number in signal_numbers:
            signal.signal(number, signal.SIG_DFL)
