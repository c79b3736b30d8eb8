"""The commands that run local services: ``kinesis`` and ``up``."""

from __future__ import annotations

import argparse
import asyncio
import json
import shlex
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from textwrap import indent
from typing import TYPE_CHECKING, TypeVar

from shardlane_cli.common.text import printable
from shardlane_lab.cli.local_inputs import add_local_inputs, setup_script
from shardlane_lab.cli.options import add_app, assembly_folder
from shardlane_lab.errors import FilterError, LabError
from shardlane_lab.virtual_time import end_task

if TYPE_CHECKING:
    from shardlane_lab.aws.stack import StackOptions
    from shardlane_lab.aws.template import Template


T = TypeVar("T")

CERTIFICATE = Path("out/local-kinesis.pem")

_EPILOG = """\
Example --settings file (TOML). Omitted settings keep their defaults.

  [limits]
  get_records_per_s = 10
  write_bytes_per_s = "off"
  [delays]
  base = "measured"
  push_spread_ms = 300

Example --faults file (TOML or JSON).

  seed = 7
  [[fault]]
  kind = "throttle"
  operation = "GetRecords"
  probability = 0.05
  burst = 3

For all settings and faults, see docs/lab/local-kinesis.md.
"""


def port_number(text: str) -> int:
    """Parses a command-line TCP port number. Port 0 selects a free port."""
    if not text.isascii() or not text.isdigit() or int(text) > 65_535:
        raise argparse.ArgumentTypeError(f"must be a port number from 0 to 65535, got {text!r}")
    return int(text)


def _add_delays(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--delays",
        choices=("none", "measured"),
        default="none",
        help="respond immediately (default), or with the delays of the published measurement",
    )


def _add_seed(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seed", type=int, default=0, help="seed for random delays (default: 0)")


def add_kinesis(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "kinesis",
        help="run the local Kinesis service",
        description="Serves the Kinesis Data Streams API on 127.0.0.1 and enforces its quotas.\n"
        "One port accepts HTTP/1.1 and HTTP/2, with JSON or CBOR. Data is kept in\n"
        "memory until you stop the service with Ctrl+C or SIGTERM.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    port = "port to listen on, or 0 for any free port (default: 4567)"
    parser.add_argument("--port", type=port_number, default=4567, help=port)
    behaviour = parser.add_mutually_exclusive_group()
    _add_delays(behaviour)
    settings = "TOML file that overrides limits and delays"
    behaviour.add_argument("--settings", type=Path, metavar="FILE", help=settings)
    faults = "TOML or JSON file of faults to inject"
    parser.add_argument("--faults", type=Path, metavar="FILE", help=faults)
    _add_seed(parser)
    parser.add_argument(
        "--tls",
        type=Path,
        nargs="?",
        const=CERTIFICATE,
        metavar="CERTIFICATE",
        help="serve HTTPS with a temporary certificate, which is written to this "
        f"file for clients to trust (default: {CERTIFICATE})",
    )
    parser.set_defaults(execute=execute_kinesis)


def execute_kinesis(given: argparse.Namespace) -> int:
    from shardlane_lab.kinesis.faults import read_fault_plan
    from shardlane_lab.kinesis.limits import read_service_settings, service_settings
    from shardlane_lab.kinesis.model import Kinesis
    from shardlane_lab.kinesis.server import made_tls, serve

    settings = service_settings({"delays": {"base": given.delays}})
    if given.settings is not None:
        settings = _read(read_service_settings, given.settings)
    faults = None if given.faults is None else _read(read_fault_plan, given.faults)
    tls = None
    if given.tls is not None:
        given.tls.parent.mkdir(parents=True, exist_ok=True)
        tls = made_tls(given.tls)
    model = Kinesis(delays=settings.delays, limits=settings.limits, seed=given.seed, faults=faults)
    asyncio.run(
        serve(model, given.port, tls=tls, ready=lambda port: _print_variables(port, given.tls))
    )
    return 0


def _read(read: Callable[[Path], T], path: Path) -> T:
    """Returns ``read(path)``, and converts a ``ValueError`` to a ``LabError`` with the same
    text.
    """
    try:
        return read(path)
    except ValueError as error:
        raise LabError(str(error)) from error


def _print_variables(port: int, certificate: Path | None) -> None:
    endpoint = f"{'http' if certificate is None else 'https'}://127.0.0.1:{port}"
    variables = {
        "AWS_ENDPOINT_URL_KINESIS": endpoint,
        "AWS_REGION": "us-east-1",
        "AWS_DEFAULT_REGION": "us-east-1",  # boto3 reads this variable instead of AWS_REGION.
        "AWS_ACCESS_KEY_ID": "local",
        "AWS_SECRET_ACCESS_KEY": "local",
    }
    if certificate is not None:
        # boto3 and the AWS CLI read AWS_CA_BUNDLE, and Node.js reads NODE_EXTRA_CA_CERTS.
        variables |= dict.fromkeys(
            ("AWS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"), shlex.quote(str(certificate.resolve()))
        )
    assignments = " ".join(f"{name}={value}" for name, value in variables.items())
    print(f"Local Kinesis on {endpoint} (press Ctrl+C to stop). For the AWS CLI and SDKs:")
    print(f"  export {assignments}", flush=True)


FROM_SOURCE = {"aws:cdk:disable-asset-staging": True}
"""The context that makes the CDK refer to an asset's source folder instead of a staged copy."""
_OF_THE_SERVICE = ("INIT_START ", "START RequestId: ", "END RequestId: ", "REPORT RequestId: ")


def add_up(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "up",
        help="run a CDK app's streams, functions and tables locally",
        description="Runs the app's streams, stream consumers, functions and event source "
        "mappings, with local DynamoDB, SQS, SNS, S3, CloudWatch, Secrets Manager and SSM "
        "Parameter Store services. Prints the environment variables for the AWS CLI and SDKs, "
        "followed by the function logs. All services listen on 127.0.0.1 and discard their data "
        "when you press Ctrl+C.",
    )
    for name, service in (("--kinesis-port", "Kinesis"), ("--aws-port", "the other services")):
        help_text = f"port for {service} (default: any free port)"
        parser.add_argument(name, type=port_number, metavar="PORT", help=help_text)
    _add_delays(parser)
    _add_seed(parser)
    parser.add_argument(
        "--json", action="store_true", help="print the variables as JSON, and logs to stderr"
    )
    add_local_inputs(parser, writes_file=True)
    parser.add_argument(
        "--verbose",
        action="store_true",
        help="also print Lambda's platform logs (START, END, REPORT) and embedded metrics",
    )
    parser.add_argument("--quiet", action="store_true", help="do not print function logs")
    parser.add_argument(
        "--watch",
        action="store_true",
        help="run functions from their source folders and reload them when a file changes",
    )
    add_app(parser)
    parser.set_defaults(execute=execute_up)


def execute_up(given: argparse.Namespace) -> int:
    from shardlane_lab.aws.local_packages import with_local_packages
    from shardlane_lab.aws.template import read_supported
    from shardlane_lab.aws.visible_packages import hide_undeployed_packages
    from shardlane_lab.cli.local_warnings import report, report_skipped

    if given.watch and given.assembly is not None:
        raise LabError("--watch needs the source folders: use --app instead of --assembly")
    options = _build_stack_options(given)
    if given.assembly is None:
        print("Synthesizing the CDK app …", file=sys.stderr, flush=True)
    assembly = assembly_folder(given, FROM_SOURCE if given.watch else None)
    template = skip_invalid_filters(read_supported(assembly, variables=given.variables))
    functions = (with_local_packages(function, assembly) for function in template.functions)
    functions = (hide_undeployed_packages(function, watch=given.watch) for function in functions)
    template = replace(template, functions=tuple(functions))
    report(template.functions, given.assembly, given.context or ())
    report_skipped(template, assembly)
    asyncio.run(_serve(template, options, given))
    return 0


def skip_invalid_filters(deployed: Template) -> Template:
    """Skips each mapping whose filter would keep the whole local stack from starting."""
    from shardlane_lab.aws.filters import Filters
    from shardlane_lab.aws.intrinsics import MAPPING
    from shardlane_lab.aws.template import Skipped

    mappings, skipped = [], list(deployed.skipped)
    for mapping in deployed.mappings:
        try:
            Filters(mapping.config.filters)
            mappings.append(mapping)
        except FilterError as error:
            where = f"the mapping of {mapping.function} on {mapping.stream}"
            skipped.append(Skipped(where=where, type=MAPPING, reason=str(error)))
    return replace(deployed, mappings=tuple(mappings), skipped=tuple(skipped))


def log_text(entry: str, prefix: str = "") -> str:
    """Escapes control characters, except the line breaks and tabs of Lambda's log format."""
    fields = entry.replace("\xa0", " ").split("\t")  # The runtime indents with no-break spaces.
    return indent("\t".join(printable(field, multiline=True) for field in fields), prefix)


def _build_stack_options(args: argparse.Namespace) -> StackOptions:
    from shardlane_lab.aws.mapping import PollTiming
    from shardlane_lab.aws.stack import StackOptions
    from shardlane_lab.kinesis.limits import Delays

    has_delays = args.delays == "measured"
    return StackOptions(
        kinesis_port=args.kinesis_port or 0,
        aws_port=args.aws_port or 0,
        delays=Delays.measured() if has_delays else Delays.none(),
        timing=PollTiming.measured() if has_delays else PollTiming.exact(),
        seed=args.seed,
        watch=args.watch,
        setup=setup_script(args),
    )


async def _serve(template: Template, options: StackOptions, args: argparse.Namespace) -> None:
    from shardlane_lab.aws.stack import LocalStack
    from shardlane_lab.kinesis.server import stop_signal

    stop_event = stop_signal()

    def show(function_name: str, line: str) -> None:
        if args.verbose or not (line.startswith(_OF_THE_SERVICE) or '"_aws"' in line):
            # With --json, logs go to standard error so that standard output contains only JSON.
            print(
                log_text(line, f"{function_name}  "),
                file=sys.stderr if args.json else None,
                flush=True,
            )

    async def run() -> None:
        async with LocalStack(template, options, on_log=None if args.quiet else show) as stack:
            _print_stack_variables(stack.variables(), args)
            await stack.wait()

    # A signal also interrupts the start, because a setup script can run for any length of time.
    running, stopping = asyncio.create_task(run()), asyncio.create_task(stop_event.wait())
    done, _ = await asyncio.wait((running, stopping), return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()
    if running in done:
        running.result()  # This raises the exception of the component that failed.
    await end_task(running)
    if args.env is not None:
        # A leftover environment file would point clients to a stack that has stopped.
        args.env.unlink(missing_ok=True)


def _print_stack_variables(variables: Mapping[str, str], args: argparse.Namespace) -> None:
    exports = "\n".join(f"export {name}={value}" for name, value in variables.items())
    if args.env is not None:
        args.env.parent.mkdir(parents=True, exist_ok=True)
        args.env.write_text(exports + "\n", encoding="utf-8")
    if args.json:
        print(json.dumps(variables), flush=True)
        return
    print(exports, flush=True)
    print("# Running. Press Ctrl+C to stop.", flush=True)
