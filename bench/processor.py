"""Compares the processor's CPU time per batch with that of Powertools' ``BatchProcessor``.

    python -m bench.processor

Both process the same events alternately in one process, and each round gives one ratio. The
exit status is 1 if a median ratio exceeds its limit. ``bench.full_batches`` measures memory.
"""

from __future__ import annotations

import argparse
import base64
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

from aws_lambda_powertools.utilities.batch import (
    BasePartialBatchProcessor,
    BatchProcessor,
    EventType,
    process_partial_response,
)
from aws_lambda_powertools.utilities.data_classes.kinesis_stream_event import KinesisStreamRecord

from bench.ratios import HEADER, Result
from bench.table_stub import empty_tls_table
from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot, Record
from shardlane.parking.stores import MemoryParkingStore
from shardlane.telemetry import BatchMetrics

SEQUENCE = 49_664_051_873_519_278_542_133_817_302_411_582_104_963_780_128_145_801_218
ARRIVAL_S = round(time.time()) + 3_600
"""The records' arrival time, which is in the future so that no record looks old.

The processor would treat a batch with a single old record as a retry, and make an extra write to
the parking table.
"""
IO_S = 0.010
IO_WORKERS = 16
MAX_RATIOS = {100: 1.5, 10_000: 1.0}
"""The limit for the CPU time ratio at each batch size, excluding the request to the table."""
MAX_RECONNECT_RATIO = 5.0
CONTEXT: Any = SimpleNamespace(get_remaining_time_in_millis=lambda: 30_000)

Event = dict[str, Any]
Invocation = Callable[[Event, Any], None]


def event_of(records: int, keys: int) -> Event:
    """Returns an event in the format that an event source mapping delivers."""
    return {"Records": [_build_entry(number, f"key-{number % keys}") for number in range(records)]}


def _build_entry(number: int, key: str) -> dict[str, Any]:
    order = {"order": number, "customer": key, "cents": 4_200 + number, "note": "as discussed"}
    sequence = str(SEQUENCE + number * 7)
    return {
        "kinesis": {
            "kinesisSchemaVersion": "1.0",
            "partitionKey": key,
            "sequenceNumber": sequence,
            "data": base64.b64encode(json.dumps(order).encode()).decode(),
            "approximateArrivalTimestamp": ARRIVAL_S + number / 1_000,
        },
        "eventSource": "aws:kinesis",
        "eventVersion": "1.0",
        "eventID": f"shardId-000000000000:{sequence}",
        "eventName": "aws:kinesis:record",
        "invokeIdentityArn": "arn:aws:iam::123456789012:role/orders",
        "awsRegion": "eu-west-1",
        "eventSourceARN": "arn:aws:kinesis:eu-west-1:123456789012:stream/orders",
    }


def decoding(
    *,
    parks: bool = False,
    entrypoint: bool = False,
    same_handler: bool = False,
    table: str | None = None,
) -> tuple[Invocation, Invocation]:
    """Returns functions that invoke shardlane's and Powertools' processors to decode JSON.

    Each processor gets the handler that its own documentation shows. With ``same_handler``, both
    get the Powertools handler.
    """

    def handle(record: Record) -> None:
        record.json()

    def handle_powertools(record: KinesisStreamRecord) -> None:
        record.kinesis.data_as_json()

    processor = KeyedBatchProcessor()
    if parks:
        lot = ParkingLot(
            consumer="bench", table=table, store=None if table else MemoryParkingStore()
        )
        processor = KeyedBatchProcessor(on_failure=FailurePolicy.park(lot))
        processor.metrics = BatchMetrics(lot.consumer, write=lambda line: None)
    invoke = _build_invocation(processor, handle_powertools if same_handler else handle)
    invoke_peer = _build_invocation(_create_powertools(), handle_powertools)
    return (processor.entrypoint(invoke) if entrypoint else invoke), invoke_peer


def waiting() -> tuple[Invocation, Invocation]:
    """Returns a function to invoke each processor with a handler that simulates 10 ms of I/O."""

    def handle(record: object) -> None:
        time.sleep(IO_S)

    processor = KeyedBatchProcessor(workers=IO_WORKERS)
    return _build_invocation(processor, handle), _build_invocation(_create_powertools(), handle)


def _create_powertools() -> BatchProcessor:
    return BatchProcessor(event_type=EventType.KinesisDataStreams)


def _build_invocation(
    processor: BasePartialBatchProcessor, handler: Callable[[Any], None]
) -> Invocation:
    def invoke(event: Event, context: Any) -> None:
        response = process_partial_response(
            event=event, record_handler=handler, processor=processor, context=context
        )
        assert response == {"batchItemFailures": []}

    return invoke


def compare(
    name: str,
    pair: tuple[Invocation, Invocation],
    event: Event,
    *,
    rounds: int,
    calls: int,
    max_ratio: float | None = None,
    now_s: Callable[[], float] = time.process_time,
) -> Result:
    """Times ``calls`` invocations of each processor in turn, for ``rounds`` rounds."""
    times_s = [[_time_calls(invoke, event, calls, now_s) for invoke in pair] for _ in range(rounds)]
    ours_s, peer_s = zip(*times_s, strict=True)
    return Result(name, ours_s, peer_s, max_ratio)


def _time_calls(invoke: Invocation, event: Event, calls: int, now_s: Callable[[], float]) -> float:
    began_s = now_s()
    for _ in range(calls):
        invoke(event, CONTEXT)
    return (now_s() - began_s) / calls


def measured(rounds: int) -> Sequence[Result]:
    setups = {
        "stop": decoding(),
        "park": decoding(parks=True),
        "park, entrypoint": decoding(parks=True, entrypoint=True),
        "park, entrypoint, unchanged handler": decoding(
            parks=True, entrypoint=True, same_handler=True
        ),
    }
    sizes = ((event_of(100, 50), 100 * rounds), (event_of(10_000, 1_000), rounds))
    return [
        *(
            compare(
                f"{len(event['Records']):,} records, {name}",
                pair,
                event,
                rounds=repeats,
                calls=1,
                max_ratio=None if "unchanged" in name else MAX_RATIOS[len(event["Records"])],
            )
            for name, pair in setups.items()
            for event, repeats in sizes
        ),
        compare(
            "10 ms of I/O, 100 records of 50 keys, 16 workers",
            waiting(),
            event_of(100, 50),
            rounds=max(2, rounds // 4),
            calls=1,
            max_ratio=1 / 8,
            now_s=time.perf_counter,
        ),
    ]


def with_real_client(rounds: int) -> Sequence[Result]:
    """Measures the processor with the real DynamoDB client and a stub table.

    CPU time excludes the wait for the table but includes every thread.
    """
    with empty_tls_table() as warm_table, empty_tls_table(closes=True) as closing_table:
        os.environ.update(closing_table)
        reconnecting, _ = decoding(parks=True, entrypoint=True, table="parking")
        os.environ.update(warm_table)
        pair = decoding(parks=True, entrypoint=True, table="parking")
        results = [
            compare(
                f"Batches of {records:,}, park, entrypoint, real client",
                pair,
                event_of(records, 50),
                rounds=rounds,
                calls=10 if records <= 100 else 1,
            )
            for records in (1, 10, 100, 1_000, 10_000)
        ]
        reconnect = compare(
            "10 records, new connection against an open one",
            (reconnecting, pair[0]),
            event_of(10, 50),
            rounds=rounds,
            calls=3,
            max_ratio=MAX_RECONNECT_RATIO,
        )
    return [*results, reconnect]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.processor", description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    args = parser.parse_args()
    if args.rounds < 2:
        parser.error(f"--rounds must be at least 2, got {args.rounds}")
    with tempfile.TemporaryDirectory() as folder:
        # With this variable, the processor watches for timeouts as it does in Lambda.
        os.environ.update(AWS_LAMBDA_RUNTIME_API="127.0.0.1:9", TMPDIR=folder)
        results = [*measured(args.rounds), *with_real_client(args.rounds)]
    print(HEADER, *results, sep="\n")
    return 0 if all(result.met for result in results) else 1


if __name__ == "__main__":
    sys.exit(main())
