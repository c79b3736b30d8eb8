"""``shardlane-lab invoke``: runs one function of a CDK app with one event."""

from __future__ import annotations

import argparse
import asyncio
import codecs
import json
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shardlane_cli.common.files import InputError, decode, read_bytes, read_json
from shardlane_cli.common.payloads import (
    MAX_PAYLOAD_BYTES,
    describe_payload,
    is_json_document,
    is_plain_text,
)
from shardlane_cli.common.terminal import pluralize
from shardlane_lab.aws.sample_events import arrived_at, event_of
from shardlane_lab.cli.local_inputs import add_local_inputs, setup_script
from shardlane_lab.cli.options import ASSEMBLY, add_app, assembly_folder
from shardlane_lab.cli.services import log_text
from shardlane_lab.errors import LabError

if TYPE_CHECKING:
    from shardlane_lab.aws.sandbox import InvokeResult
    from shardlane_lab.aws.setup_script import SetupScript
    from shardlane_lab.aws.template import Template

MAX_KEY_CHARACTERS = 256
_MAX_ARRIVAL_S = 1e11
"""A timestamp that is in the year 5138 as epoch seconds, and in 1973 as epoch milliseconds."""
_BYTE_ORDER_MARKS = (codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_PAYLOAD_HINT = "If the file is a record's payload, add --key KEY to wrap it in a Kinesis event."


def add_invoke(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    parser = commands.add_parser(
        "invoke",
        help="invoke one of a CDK app's functions with a sample event or payload",
        description="Runs the function in the Lambda runtime interface client with the "
        "environment, layers and timeout from the template. The app's tables, queues and streams "
        "are available and empty. Writes the response to stdout and the logs to stderr.",
    )
    parser.add_argument(
        "function",
        help="function name, such as order-latency-efo, or the function's construct ID or path",
    )
    parser.add_argument(
        "event",
        type=Path,
        help="JSON event, or a record's payload with --key; - reads standard input",
    )
    parser.add_argument(
        "--key",
        type=_parse_partition_key,
        help="send the file as the payload of one Kinesis record with this partition key",
    )
    parser.add_argument(
        "--now",
        action="store_true",
        help="move the event's timestamps so that its newest record has just arrived",
    )
    parser.add_argument(
        "--print-event",
        action="store_true",
        help="print the prepared event instead of running the function, such as for "
        "`aws lambda invoke`; the app is read only with --key",
    )
    add_local_inputs(parser)
    add_app(parser)
    parser.set_defaults(execute=execute_invoke)


def _parse_partition_key(text: str) -> str:
    if not 1 <= len(text) <= MAX_KEY_CHARACTERS:
        raise argparse.ArgumentTypeError(
            f"must have 1 to {MAX_KEY_CHARACTERS} characters, got {len(text)}"
        )
    return text


def execute_invoke(given: argparse.Namespace) -> int:
    from shardlane_lab.aws.function_lookup import find_function
    from shardlane_lab.aws.local_packages import with_local_packages
    from shardlane_lab.aws.template import read_supported
    from shardlane_lab.aws.visible_packages import hide_undeployed_packages
    from shardlane_lab.cli.local_warnings import report, report_skipped_dependencies

    # The files are checked before synthesis, which is slow.
    setup = setup_script(given)
    content = read_event(given.event) if given.key is None else read_payload(given.event)
    if isinstance(content, dict):
        _warn_about_milliseconds(content)
        event = arrived_at(content, time.time() * 1000) if given.now else content
        if given.print_event:
            print(json.dumps(event))
            return 0
    if given.assembly is None:
        _print_note("Synthesizing the CDK app …")
    folder = assembly_folder(given)
    template = read_supported(folder, variables=given.variables)
    if given.assembly is None:
        _print_note(f"Until the app or its code changes, `--assembly {ASSEMBLY}` skips this step.")
    function = find_function(template, folder, given.function)
    stream = next((mapping.stream for mapping in template.mappings_of(function.name)), "stream")
    if given.print_event and isinstance(content, bytes):
        print(json.dumps(event_of(content, given.key, stream, time.time() * 1000)))
        return 0
    function = hide_undeployed_packages(with_local_packages(function, folder))
    report([function], given.assembly, given.context or ())
    report_skipped_dependencies(template)

    def event_at(now_ms: float) -> dict[str, Any]:
        if isinstance(content, dict):
            return arrived_at(content, now_ms) if given.now else content
        _print_note(
            f"Sending one record: {pluralize(len(content), 'byte')}, {describe_payload(content)}."
        )
        return event_of(content, given.key, stream, now_ms)

    function_template = replace(template, functions=(function,), mappings=(), schedules=())
    result = asyncio.run(_invoke_function(function_template, event_at, setup))
    for line in result.log_lines:
        _print_note(log_text(line))
    print(json.dumps(result.payload if result.error is None else result.error, indent=2))
    is_other_event = isinstance(content, dict) and "Records" not in content
    if is_other_event and result.failed and template.mappings_of(function.name):
        _print_note(f'The event has no "Records". {_PAYLOAD_HINT}')
    return 0 if result.error is None else 1


async def _invoke_function(
    template: Template, event_at: Callable[[float], dict[str, Any]], setup: SetupScript | None
) -> InvokeResult:
    """Invokes the template's only function. The result has the whole log, which starts with the
    function's initialization."""
    from shardlane_lab.aws.stack import LocalStack, StackOptions

    lines: list[str] = []
    options = StackOptions(setup=setup)
    async with LocalStack(template, options, on_log=lambda _, line: lines.append(line)) as stack:
        (function,) = stack.functions.values()
        init_count = len(lines)
        result = await function.invoke(event_at(time.time() * 1000))
    # If the initialization failed, the invocation has repeated it, so omit the first attempt.
    is_repeated = lines[init_count].startswith("INIT_START")
    return replace(result, log_lines=tuple(lines[init_count:] if is_repeated else lines))


def _warn_about_milliseconds(event: dict[str, Any]) -> None:
    """Prints one warning if any record's arrival time is too large to be in epoch seconds."""
    records = event.get("Records")
    for index, record in enumerate(records if isinstance(records, list) else ()):
        with suppress(KeyError, TypeError, ValueError, OverflowError):
            if float(record["kinesis"]["approximateArrivalTimestamp"]) >= _MAX_ARRIVAL_S:
                _print_note(
                    f"warning: Records[{index}].kinesis.approximateArrivalTimestamp looks like "
                    "epoch milliseconds, but Lambda sends seconds."
                )
                return


def _print_note(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def read_event(path: Path) -> dict[str, Any]:
    """Reads an event file. Raises ``LabError`` unless the file contains a JSON object."""
    event = read_json(path)
    if not isinstance(event, dict):
        raise LabError(
            f'the event {path} must be a JSON object such as {{"Records": [...]}}, '
            f"got {type(event).__name__}. {_PAYLOAD_HINT}"
        )
    return event


def read_payload(path: Path) -> bytes:
    """Returns the file's bytes. Text in another Unicode encoding is converted to plain UTF-8."""
    data = read_bytes(path, max_bytes=MAX_PAYLOAD_BYTES)
    if data.startswith(_BYTE_ORDER_MARKS) or is_json_document(data):
        with suppress(InputError):  # Binary data can start like a byte order mark.
            if is_plain_text(text := decode(data, path, newline=None).encode()):
                return text
    return data
