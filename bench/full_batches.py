"""Measures the CPU time and peak resident memory of a function that receives a 6 MB event.

``python -m bench.processor`` runs this module in a new process for each measurement.
"""

from __future__ import annotations

import json
import resource
import subprocess
import sys
import time
from base64 import b64decode
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import quantiles
from typing import Any

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot, Record
from shardlane.telemetry import BatchMetrics
from tests.support.entries import Context, entry
from tests.support.packed import packed

SHAPES = {
    "plain": "10,000 plain records",
    "aggregates": "100 aggregates of 400 records",
    "deaggregated": "The same through aws-kinesis-agg",
    "parts": "25 aggregates of 400 that Lambda has unpacked",
    "decoded": "1,000 orders that the function decodes, with key=",
}
INVOCATIONS = 3
"""The number of invocations in each process.

The peak memory appears only after the first invocation, because the processor still holds the
previous batch's results when the next batch arrives.
"""


def report(rounds: int, folder: Path) -> Iterator[str]:
    """Measures each kind of batch in ``SHAPES``, and yields the lines of the report.

    The caller must first set the AWS environment variables to a DynamoDB endpoint with an empty
    parking table, because the measured processes inherit those variables.
    """
    yield f"{'Full batches':52} {'CPU ms (quartiles)':>20} {'peak MiB (quartiles)':>22}"
    path = folder / "event.json"
    for shape, name in SHAPES.items():
        path.write_text(event_json(shape))
        command = [sys.executable, "-m", "bench.full_batches", shape, str(path)]
        runs = [json.loads(subprocess.check_output(command)) for _ in range(rounds)]
        cpu_ms, peak_mib = map(_summarize, zip(*runs, strict=True))
        yield f"{name:52} {cpu_ms:>20} {peak_mib:>22}"


def _summarize(values: Sequence[float]) -> str:
    low, median, high = quantiles(values, n=4, method="inclusive")
    return f"{median:.0f} ({low:.0f}–{high:.0f})"


def event_json(shape: str) -> str:
    if shape in ("plain", "parts"):
        payloads = [_encode_order(number, lines=0) for number in range(10_000)]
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


def _prepare_event(shape: str, event: dict[str, Any]) -> dict[str, Any]:
    if shape == "deaggregated":
        from aws_kinesis_agg.deaggregator import deaggregate_records

        return {"Records": deaggregate_records(event["Records"])}
    if shape == "decoded":
        for record in event["Records"]:
            record["order"] = json.loads(b64decode(record["kinesis"]["data"]))
    return event


def measure(shape: str, path: Path) -> tuple[float, float]:
    """Returns the mean CPU milliseconds of the warm invocations, and the peak MiB."""
    lot = ParkingLot(consumer="bench", table="parking")
    key = (lambda record: record["order"]["customer"]) if shape == "decoded" else None
    processor = KeyedBatchProcessor(on_failure=FailurePolicy.park(lot), key=key)
    processor.metrics = BatchMetrics(lot.consumer, write=lambda line: None)

    def handle(record: Record) -> None:
        _ = record["order"] if shape == "decoded" else record.json()

    @processor.entrypoint
    def function(event: dict[str, Any], context: Any) -> Any:
        return process_partial_response(_prepare_event(shape, event), handle, processor, context)

    times_s = []
    for _ in range(INVOCATIONS):
        event = json.loads(path.read_bytes())
        began_s = time.process_time()
        response = function(event, Context())
        times_s.append(time.process_time() - began_s)
        assert response == {"batchItemFailures": []}
    return 1e3 * sum(times_s[1:]) / (INVOCATIONS - 1), _read_peak_mib()


def _read_peak_mib() -> float:
    if sys.platform == "darwin":
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20
    # Read the peak from /proc, because on Linux ru_maxrss includes the parent process's memory.
    return int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]) / 2**10


if __name__ == "__main__":
    print(json.dumps(measure(sys.argv[1], Path(sys.argv[2]))))
