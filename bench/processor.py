"""Compares the processor's CPU time per batch with that of Powertools' ``BatchProcessor``.

    python -m bench.processor

Both process the same events alternately in one process, and the best round of each counts. The
exit status is 1 if a ratio misses its target.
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
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from aws_lambda_powertools.utilities.batch import (
    BasePartialBatchProcessor,
    BatchProcessor,
    EventType,
    process_partial_response,
)
from aws_lambda_powertools.utilities.data_classes.kinesis_stream_event import KinesisStreamRecord

from bench.table_stub import empty_table
from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot, Record
from shardlane.parking.stores import MemoryParkingStore
from shardlane.telemetry import BatchMetrics

SEQUENCE = 49_664_051_873_519_278_542_133_817_302_411_582_104_963_780_128_145_801_218
IO_S = 0.010
IO_WORKERS = 16
CONTEXT: Any = SimpleNamespace(get_remaining_time_in_millis=lambda: 30_000)

Event = dict[str, Any]
Invocation = Callable[[Event, Any], None]


@dataclass(frozen=True, slots=True)
class Result:
    """Seconds of the best round of each."""

    name: str
    ours_s: float
    powertools_s: float
    records: int
    most_ratio: float | None
    """The target for ``ratio``; None for a row that is only reported."""

    @property
    def ratio(self) -> float:
        return self.ours_s / self.powertools_s

    @property
    def met(self) -> bool:
        return self.most_ratio is None or self.ratio <= self.most_ratio

    def __str__(self) -> str:
        ours_us, theirs_us = (
            each / self.records * 1e6 for each in (self.ours_s, self.powertools_s)
        )
        line = f"{self.name:52} {ours_us:9.2f} {theirs_us:10.2f} µs/record  ratio {self.ratio:5.3f}"
        if self.most_ratio is None:
            return line
        return f"{line}, target {self.most_ratio:5.3f}: {'met' if self.met else 'MISSED'}"


def event_of(records: int, keys: int) -> Event:
    """As a mapping delivers it."""
    return {"Records": [_entry(number, f"key-{number % keys}") for number in range(records)]}


def _entry(number: int, key: str) -> dict[str, Any]:
    order = {"order": number, "customer": key, "cents": 4_200 + number, "note": "as discussed"}
    sequence = str(SEQUENCE + number * 7)
    return {
        "kinesis": {
            "kinesisSchemaVersion": "1.0",
            "partitionKey": key,
            "sequenceNumber": sequence,
            "data": base64.b64encode(json.dumps(order).encode()).decode(),
            "approximateArrivalTimestamp": 1_780_000_000.071 + number / 1_000,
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
    """Both processors, each with the handler from its own documentation unless ``same_handler``."""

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
    ours = _invocation(processor, handle_powertools if same_handler else handle)
    theirs = _invocation(_powertools(), handle_powertools)
    return (processor.entrypoint(ours) if entrypoint else ours), theirs


def waiting() -> tuple[Invocation, Invocation]:
    """A handler that waits for something for 10 ms."""

    def handle(record: object) -> None:
        time.sleep(IO_S)

    ours = KeyedBatchProcessor(workers=IO_WORKERS)
    return _invocation(ours, handle), _invocation(_powertools(), handle)


def _powertools() -> BatchProcessor:
    return BatchProcessor(event_type=EventType.KinesisDataStreams)


def _invocation(processor: BasePartialBatchProcessor, handler: Callable[[Any], None]) -> Invocation:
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
    most_ratio: float | None,
    now_s: Callable[[], float] = time.process_time,
) -> Result:
    """``calls`` of one, then as many of the other, ``rounds`` times."""
    best = [float("inf"), float("inf")]
    for _ in range(rounds):
        for which, invoke in enumerate(pair):
            best[which] = min(best[which], _seconds(invoke, event, calls, now_s))
    return Result(name, best[0], best[1], len(event["Records"]), most_ratio)


def _seconds(invoke: Invocation, event: Event, calls: int, now_s: Callable[[], float]) -> float:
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
                most_ratio=None if "unchanged" in name else 1.0,
            )
            for name, pair in setups.items()
            for event, repeats in sizes
        ),
        compare(
            "2 records, park, entrypoint",
            setups["park, entrypoint"],
            event_of(2, 2),
            rounds=100 * rounds,
            calls=1,
            most_ratio=None,
        ),
        compare(
            "10 ms of I/O, 100 records of 50 keys, 16 workers",
            waiting(),
            event_of(100, 50),
            rounds=max(2, rounds // 4),
            calls=1,
            most_ratio=1 / 8,
            now_s=time.perf_counter,
        ),
    ]


def with_real_client(records: int, rounds: int, calls: int) -> Result:
    """CPU time excludes the wait for the table but includes every thread."""
    pair = decoding(parks=True, entrypoint=True, table="parking")
    name, event = f"{records:,} records, park, entrypoint, boto3", event_of(records, 50)
    return compare(name, pair, event, rounds=rounds, calls=calls, most_ratio=None)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.processor", description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    given = parser.parse_args()
    print(f"{'':52} {'shardlane':>9} {'Powertools':>9}")
    with empty_table() as variables, tempfile.TemporaryDirectory() as folder:
        # With this variable, the processor watches for timeouts as it does in Lambda.
        os.environ.update(variables, AWS_LAMBDA_RUNTIME_API="127.0.0.1:9", TMPDIR=folder)
        results = [
            *measured(given.rounds),
            with_real_client(100, given.rounds, calls=20),
            with_real_client(10_000, given.rounds, calls=1),
        ]
    for result in results:
        print(result)
    return 0 if all(result.met for result in results) else 1


if __name__ == "__main__":
    sys.exit(main())
