"""Measures the peak resident memory and CPU time of a function that receives 6 MB events.

    python -m bench.full_batches

Each run starts a new process under Lambda's runtime client, and invokes it until its memory levels
off. The figures depend on glibc's allocator, which Lambda uses, so they are measured only on Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.table_stub import empty_tls_table
from shardlane_lab.aws.sandbox import FunctionConfig, Sandbox, VisiblePackages
from shardlane_lab.aws.visible_packages import hide_undeployed_packages
from tests.support.entries import entry
from tests.support.packed import packed

SHAPES = {
    "large": ("100 records of 45 KB", 100),
    "plain": ("10,000 plain records", 10_000),
    "aggregates": ("100 aggregates of 400 records", 40_000),
    "deaggregated": ("100 aggregates of 400 records, through aws-kinesis-agg", 40_000),
    "parts": ("25 aggregates of 400 that Lambda has unpacked", 10_000),
    "decoded": ("1,000 orders that the function decodes, with key=", 1_000),
}
"""The description of each kind of event, and the number of handler calls that it causes."""
SETUPS = {
    "powertools": {},
    "1-worker": {"WORKERS": "1"},
    "4-workers": {"WORKERS": "4"},
    "4-workers-1-arena": {"WORKERS": "4", "MALLOC_ARENA_MAX": "1"},
    "16-workers": {"WORKERS": "16"},
    "16-workers-1-arena": {"WORKERS": "16", "MALLOC_ARENA_MAX": "1"},
}
DEPLOYED_MODULES = (
    *("shardlane", "aws_lambda_powertools", "typing_extensions"),
    *("aws_kinesis_agg", "google"),
)
STEADY_EVENTS = 20
MAX_STEADY_GROWTH = 0.02
MAX_EVENTS = 300


class Run(NamedTuple):
    peak_mib: int
    cpu_ms: float
    """The mean of the warm invocations, including the runtime client's work."""
    events: int


def event_json(shape: str) -> str:
    if shape in ("plain", "parts"):
        payloads = [_encode_order(number, lines=0) for number in range(10_000)]
    elif shape == "large":
        payloads = [json.dumps({"id": 1, "note": "x" * 45_000}).encode()] * 100
    elif shape == "decoded":
        payloads = [_encode_order(number, lines=78) for number in range(1_000)]
    else:
        payloads = [
            packed([(f"key-{index % 50}", _encode_order(index, lines=1)) for index in range(400)])
        ] * 100
    # Use a future arrival time, because the processor could treat an old batch as a retry.
    arrival_s = round(time.time()) + 3_600
    parts = 400 if shape == "parts" else 1
    entries = [
        entry(number // parts, f"key-{number % 50}", data, approximateArrivalTimestamp=arrival_s)
        for number, data in enumerate(payloads)
    ]
    return json.dumps({"Records": entries}, separators=(",", ":"))


def _encode_order(number: int, lines: int) -> bytes:
    items = [
        {"sku": f"sku-{index}", "cents": 4_200 + index, "tags": ["new"]} for index in range(lines)
    ]
    return json.dumps(
        {"id": number, "customer": f"customer-{number % 50}", "lines": items}
    ).encode()


def has_leveled_off(peaks_mib: Sequence[int]) -> bool:
    """Returns whether the last ``STEADY_EVENTS`` events have barely raised the peak."""
    earlier = peaks_mib[:-STEADY_EVENTS]
    return bool(earlier) and peaks_mib[-1] <= earlier[-1] * (1 + MAX_STEADY_GROWTH)


def _configure_function(variables: Mapping[str, str]) -> FunctionConfig:
    """Returns the function without access to optional packages, such as ``awscrt``, which boto3
    would load into its memory."""
    function = FunctionConfig(
        name="bench",
        handler="full_batch_function.lambda_handler",
        code_folder=Path(__file__).parent,
        environment=variables,
        timeout_s=300,
    )
    runtime = hide_undeployed_packages(function).visible_packages
    assert runtime is not None
    packages = VisiblePackages([*runtime.modules, *DEPLOYED_MODULES], runtime.distributions)
    return replace(function, visible_packages=packages)


async def measure(shape: str, setup: str, table: Mapping[str, str]) -> Run:
    """Measures one new process. ``table`` has the AWS variables of an empty parking table."""
    function = _configure_function({"SHAPE": shape, **SETUPS[setup]})
    event = event_json(shape).encode()
    _, calls = SHAPES[shape]
    peaks_mib: list[int] = []
    cpu_s = []
    with tempfile.TemporaryDirectory() as folder:
        sandbox = Sandbox(function, table, "bench", lambda line: None, Path(folder))
        try:
            while not has_leveled_off(peaks_mib):
                if len(peaks_mib) == MAX_EVENTS:
                    raise RuntimeError(f"memory still grows after {MAX_EVENTS} events: {peaks_mib}")
                result = await sandbox.run(event)
                assert not result.failed, result.error
                assert result.payload["handled"] == calls, result.log_lines
                assert result.max_memory_mb is not None
                peaks_mib.append(result.max_memory_mb)
                cpu_s.append(result.payload["cpu_s"])
        finally:
            await sandbox.stop()
    return Run(peaks_mib[-1], 1e3 * (cpu_s[-1] - cpu_s[0]) / (len(cpu_s) - 1), len(cpu_s))


def _summarize(values: Sequence[float]) -> str:
    return f"{median(values):.0f} ({min(values):.0f}–{max(values):.0f})"


def _print_row(name: str, *cells: str) -> None:
    print(f"{name:56}", *(f"{cell:>18}" for cell in cells), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.full_batches", description=__doc__)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=SHAPES, default=list(SHAPES))
    parser.add_argument("--setups", nargs="+", choices=SETUPS, default=list(SETUPS))
    args = parser.parse_args()
    if args.runs < 1:
        parser.error(f"--runs must be at least 1, got {args.runs}")
    if sys.platform != "linux":
        parser.error(f"this benchmark measures memory only on Linux, got {sys.platform}")
    with empty_tls_table() as table:
        for shape in args.only:
            _print_row(SHAPES[shape][0], "peak MiB (range)", "CPU ms (range)", "events (range)")
            # Powertools does not unpack aggregates.
            setups = [name for name in args.setups if (shape, name) != ("aggregates", "powertools")]
            rounds = [
                [asyncio.run(measure(shape, setup, table)) for setup in setups]
                for _ in range(args.runs)
            ]
            for setup, *runs in zip(setups, *rounds, strict=True):
                _print_row(f"  {setup}", *map(_summarize, zip(*runs, strict=True)))


if __name__ == "__main__":
    main()
