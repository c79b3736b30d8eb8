"""The commands that serve on this machine: ``kinesis``, ``up``, ``invoke``, ``dashboard``."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shlex
import sys
import time
import webbrowser
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import urlsplit

from shardlane_lab.cli.options import ASSEMBLY, add_app, assembly_folder, template
from shardlane_lab.errors import LabError
from shardlane_lab.virtual_time import end_task

if TYPE_CHECKING:
    from shardlane_lab.aws.sandbox import InvokeResult
    from shardlane_lab.aws.stack import StackOptions
    from shardlane_lab.aws.template import Template
    from shardlane_lab.dashboard import Metric, Recorded


T = TypeVar("T")

CERTIFICATE = Path("out/local-kinesis.pem")

_EPILOG = """\
A file of limits and delays (TOML); what it does not say stays as it is:

  [limits]
  get_records_per_s = 10
  write_bytes_per_s = "off"
  [delays]
  base = "measured"
  push_spread_ms = 300

A file of faults (TOML or JSON):

  seed = 7
  [[fault]]
  kind = "throttle"
  operation = "GetRecords"
  probability = 0.05
  burst = 3

Every name is in docs/lab/local-kinesis.md; a name that is wrong is answered with those that exist.
"""


def port_number(text: str) -> int:
    """An argparse type: a TCP port, or 0 for any free one."""
    if not text.isascii() or not text.isdigit() or int(text) > 65_535:
        raise argparse.ArgumentTypeError(f"{text!r} is not a port: 0 (any free one) to 65535")
    return int(text)


def _add_delays(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--delays",
        choices=("none", "measured"),
        default="none",
        help="answer at once, or as late as the service did in the published measurement",
    )


def _add_seed(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seed", type=int, default=0, help="of the delays")


def add_kinesis(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "kinesis",
        help="run the local Kinesis alone until it is stopped",
        description="Serves the local Kinesis on 127.0.0.1 with the service's limits, until "
        "Ctrl-C or SIGTERM.\nHTTP/1.1 and HTTP/2, JSON and CBOR come to the same port. Nothing is "
        "kept.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    port = "0 takes any free one (default: 4567)"
    parser.add_argument("--port", type=port_number, default=4567, help=port)
    behaviour = parser.add_mutually_exclusive_group()
    _add_delays(behaviour)
    settings = "limits and delays, see below; it says the delays too, so --delays cannot"
    behaviour.add_argument("--settings", type=Path, metavar="FILE", help=settings)
    faults = "what goes wrong, where, how often; see below"
    parser.add_argument("--faults", type=Path, metavar="FILE", help=faults)
    _add_seed(parser)
    parser.add_argument(
        "--tls",
        type=Path,
        nargs="?",
        const=CERTIFICATE,
        metavar="CERTIFICATE",
        help="serve HTTPS with a certificate made for this run, and write the certificate to this "
        f"file for clients to trust (without a file: {CERTIFICATE})",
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
    asyncio.run(serve(model, given.port, tls=tls, ready=lambda port: _say(port, given.tls)))
    return 0


def _read(read: Callable[[Path], T], path: Path) -> T:
    """Raises ``LabError`` that names the file, the field, the value and what is allowed."""
    try:
        return read(path)
    except ValueError as error:
        raise LabError(str(error)) from error


def _say(port: int, certificate: Path | None) -> None:
    endpoint = f"{'http' if certificate is None else 'https'}://127.0.0.1:{port}"
    variables = {
        "AWS_ENDPOINT_URL_KINESIS": endpoint,
        "AWS_REGION": "us-east-1",
        "AWS_DEFAULT_REGION": "us-east-1",  # boto3 reads this one
        "AWS_ACCESS_KEY_ID": "local",
        "AWS_SECRET_ACCESS_KEY": "local",
    }
    if certificate is not None:
        # The first is read by boto3 and the AWS CLI, the second by Node.js.
        variables |= dict.fromkeys(
            ("AWS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS"), shlex.quote(str(certificate.resolve()))
        )
    shown = " ".join(f"{name}={value}" for name, value in variables.items())
    print(f"Local Kinesis on {endpoint} (Ctrl-C stops it). For the AWS CLI and SDKs:")
    print(f"  export {shown}", flush=True)


FROM_SOURCE = {"aws:cdk:disable-asset-staging": True}
"""Context with which the CDK names an asset's own folder instead of a copy of it."""
_OF_THE_SERVICE = ("INIT_START ", "START RequestId: ", "END RequestId: ", "REPORT RequestId: ")


def add_up(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "up",
        help="run the app's whole stack on this machine until it is stopped",
        description="Runs what the template deploys: the local Kinesis with the template's "
        "streams and consumers, its functions behind their event source mappings, and DynamoDB, "
        "SQS, SNS, S3, CloudWatch and Logs. Prints the variables that lead the AWS CLI and SDKs "
        "there, and what the functions log. Everything listens on 127.0.0.1, nothing reaches AWS, "
        "nothing is kept.",
    )
    for name, what in (("--kinesis-port", "Kinesis"), ("--aws-port", "all the other services")):
        of = f"of {what} (default: a free one)"
        parser.add_argument(name, type=port_number, metavar="PORT", help=of)
    _add_delays(parser)
    _add_seed(parser)
    parser.add_argument(
        "--json", action="store_true", help="print the variables as JSON, and logs to stderr"
    )
    parser.add_argument(
        "--env",
        type=Path,
        metavar="FILE",
        help="write the variables there, for other shells to read (`. FILE`); it is removed at "
        "the end",
    )
    parser.add_argument(
        "--verbose",
        action="store_true",
        help="also print the service's own lines in the logs (START, REPORT …) and metrics",
    )
    parser.add_argument(
        "--watch",
        action="store_true",
        help="run the functions from the app's own folders: what you change there is loaded by "
        "the next invocation",
    )
    add_app(parser)
    parser.set_defaults(execute=execute_up)


def execute_up(given: argparse.Namespace) -> int:
    if given.watch and given.assembly is not None:
        raise LabError("--watch needs the app's own folders: it goes with --app, not --assembly")
    if given.assembly is None:
        print("Synthesizing the CDK app …", file=sys.stderr, flush=True)
    deployed = template(given, FROM_SOURCE if given.watch else None)
    asyncio.run(_serve(deployed, _options_up(given), given))
    return 0


def _options_up(given: argparse.Namespace) -> StackOptions:
    from shardlane_lab.aws.mapping import PollTiming
    from shardlane_lab.aws.stack import StackOptions
    from shardlane_lab.kinesis.limits import Delays

    measured = given.delays == "measured"
    return StackOptions(
        kinesis_port=given.kinesis_port or 0,
        aws_port=given.aws_port or 0,
        delays=Delays.measured() if measured else Delays.none(),
        timing=PollTiming.measured() if measured else PollTiming.exact(),
        seed=given.seed,
        watch=given.watch,
    )


async def _serve(deployed: Template, options: StackOptions, given: argparse.Namespace) -> None:
    from shardlane_lab.aws.stack import LocalStack
    from shardlane_lab.kinesis.server import stop_signal

    stopped = stop_signal()

    def show(function_name: str, line: str) -> None:
        if given.verbose or not (line.startswith(_OF_THE_SERVICE) or '"_aws"' in line):
            # A program that reads JSON reads nothing else.
            print(f"{function_name}  {line}", file=sys.stderr if given.json else None, flush=True)

    async with LocalStack(deployed, options, on_log=show) as stack:
        _say_up(stack.variables(), given)
        failing = asyncio.create_task(stack.wait())
        stopping = asyncio.create_task(stopped.wait())
        done, _ = await asyncio.wait((failing, stopping), return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        if failing in done:
            failing.result()  # a part of the stack failed: this raises why
        await end_task(failing)
    if given.env is not None:
        given.env.unlink(missing_ok=True)  # who reads it later would look for a stack that is gone


def _say_up(variables: Mapping[str, str], given: argparse.Namespace) -> None:
    exports = "\n".join(f"export {name}={value}" for name, value in variables.items())
    if given.env is not None:
        given.env.parent.mkdir(parents=True, exist_ok=True)
        given.env.write_text(exports + "\n", encoding="utf-8")
    if given.json:
        print(json.dumps(variables), flush=True)
        return
    print(exports, flush=True)
    print("# Running, and reading the stream. Ctrl-C stops it.", flush=True)


def add_invoke(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "invoke",
        help="invoke a function of the template with an event of your own",
        description="Runs the function in the real runtime client with the template's "
        "environment, layers, memory and timeout, beside the app's tables, queues and streams, "
        "which are empty. The response goes to stdout, logs to stderr.",
    )
    parser.add_argument("function", help="the function's name, e.g. order-latency-efo")
    parser.add_argument("event", type=Path, help="a JSON file, e.g. tests/events/efo.json")
    add_app(parser)
    parser.set_defaults(execute=execute_invoke)


def execute_invoke(given: argparse.Namespace) -> int:
    event = read_event(given.event)
    result = asyncio.run(_invoked(template(given), given.function, event))
    for line in result.log_lines:
        print(line, file=sys.stderr)
    print(json.dumps(result.payload if result.error is None else result.error, indent=2))
    return 0 if result.error is None else 1


async def _invoked(deployed: Template, name: str, event: dict[str, Any]) -> InvokeResult:
    from shardlane_lab.aws.stack import LocalStack

    alone = replace(deployed, functions=(deployed.function(name),), mappings=(), schedules=())
    async with LocalStack(alone) as stack:
        return await stack.functions[name].invoke(event)


def read_event(path: Path) -> dict[str, Any]:
    """Raises ``LabError`` unless the file holds a JSON object."""
    try:
        event = json.loads(path.read_text(encoding="utf-8"))
    except ValueError as error:
        raise LabError(f"the event {path} is not JSON: {error}") from error
    if not isinstance(event, dict):
        raise LabError(
            f'the event {path} must be a JSON object such as {{"Records": [...]}}, '
            f"it is a {type(event).__name__}"
        )
    return event


ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_CLOUDWATCH", "AWS_ENDPOINT_URL")
LOOPBACK = ("127.0.0.1", "localhost", "::1")


def add_dashboard(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "dashboard",
        help="draw the app's CloudWatch dashboard with the metrics of a run or of `up`",
        description="Draws the dashboard that the template deploys, widget by widget, with the "
        "metrics of a run on disk or of a local stack that runs (`shardlane-lab up`). Writes one "
        f"HTML page and prints its path. `--assembly {ASSEMBLY}` takes the template that `up` or "
        "`run` synthesized in this folder, instead of synthesizing it again.",
    )
    source = parser.add_mutually_exclusive_group(required=True)
    source.add_argument("run", nargs="?", type=Path, metavar="DIR", help="folder of a run")
    source.add_argument(
        "--up",
        action="store_true",
        help="the local stack that AWS_ENDPOINT_URL leads to, as `up` prints it: its last hours",
    )
    parser.add_argument("--name", help="which dashboard, where the app deploys several")
    default = "default: dashboard.html in the run's folder, out/dashboard.html with --up"
    parser.add_argument("--out", type=Path, metavar="FILE", help=default)
    parser.add_argument("--open", action="store_true", help="open the page in the browser")
    add_app(parser)
    parser.set_defaults(execute=execute_dashboard)


def execute_dashboard(given: argparse.Namespace) -> int:
    from shardlane_lab.dashboard import read_dashboard, run_metrics, write_dashboard
    from shardlane_lab.experiment.record import RECORD

    # What can be wrong is looked at before the app is synthesized, which takes seconds.
    endpoint = _endpoint() if given.up else ""
    if not given.up and not (given.run / RECORD).is_file():
        raise LabError(f"{given.run} holds no run: {RECORD} is missing")
    assembly = assembly_folder(given)
    dashboard = read_dashboard(assembly, given.name)
    if given.up:
        folder, source = Path("out"), "the local stack"
        metrics = _metrics_at(endpoint, dashboard.metrics)
    else:
        folder, source = given.run, f"the run {given.run.resolve().name}"
        metrics = _read(partial(run_metrics, assembly, wanted=dashboard.metrics), folder)
    out: Path = given.out or folder / "dashboard.html"
    write_dashboard(dashboard, metrics, out, source=source)
    print(f"dashboard: {out}", flush=True)
    if given.open and not webbrowser.open(out.resolve().as_uri()):
        raise LabError(f"no browser to open; the page is {out}")
    return 0


def _metrics_at(endpoint: str, wanted: list[Metric]) -> Recorded:
    from botocore.exceptions import BotoCoreError, ClientError

    from shardlane_lab.aws.sandbox import LOCAL_REGION
    from shardlane_lab.aws.services import local_client
    from shardlane_lab.dashboard import local_metrics

    client = partial(local_client, endpoint=endpoint, region=LOCAL_REGION)
    try:
        return local_metrics(wanted, client, now_ms=time.time() * 1000)
    except (BotoCoreError, ClientError) as error:
        raise LabError(f"no metrics from the local stack at {endpoint}: {error}") from error


def _endpoint() -> str:
    """Only ever this machine: no call of this command may reach an account."""
    found = next((os.environ[name] for name in ENDPOINT_VARIABLES if name in os.environ), None)
    if found is None:
        raise LabError(
            "where is the local stack? Set AWS_ENDPOINT_URL as `shardlane-lab up` prints it"
        )
    if urlsplit(found).hostname not in LOOPBACK:
        raise LabError(f"{found} is not on this machine: allowed are {', '.join(LOOPBACK)}")
    return found
