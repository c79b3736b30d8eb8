"""Measures the CPU time of a healthy batch with the real DynamoDB client, by size of the lot.

Each batch is compared with the same batch on an empty lot in the same run. The table is a stub in
another process on loopback, so the figures exclude TLS.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable
from statistics import median
from types import SimpleNamespace
from typing import Any

from aws_lambda_powertools.utilities.batch import process_partial_response

from bench.parked_keys import BATCH_SIZE, REASON, cpu_s, handle, record_of
from bench.table_stub import Item, table_of
from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.dynamodb.store import _serialize_key, build_keys_pk
from shardlane.parking.keys import ParkedKey, key_hash
from shardlane_lab.virtual_time import EPOCH_MS

ROUNDS = 30


def items_of(count: int) -> list[Item]:
    """Return ``count`` parked keys as DynamoDB items, for a consumer named ``str(count)``."""
    fields: Any = {"version": 1, "since_ms": int(EPOCH_MS), "reason": REASON, "stream": "orders"}
    names = sorted((f"bad-{number}" for number in range(count)), key=key_hash)
    return [_serialize_key(ParkedKey(consumer=str(count), key=name, **fields)) for name in names]


def invoker(count: int, batch_size: int) -> Callable[[], None]:
    lot = ParkingLot(table="parking", consumer=str(count))
    processor = KeyedBatchProcessor(on_failure=FailurePolicy.park(lot))
    processor.metrics = None
    batch = {
        "Records": [record_of(index + 1, f"good-{index}").to_event() for index in range(batch_size)]
    }
    context = SimpleNamespace(get_remaining_time_in_millis=lambda: 300_000)

    @processor.entrypoint
    def function(event: Any, context: Any) -> Any:
        return process_partial_response(event, handle, processor, context)

    def invoke() -> None:
        assert function(batch, context) == {"batchItemFailures": []}

    # Invoke once before the measurement, to create the DynamoDB client.
    invoke()
    return invoke


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.full_lot", description=__doc__)
    sizes = [50, 500, 1_000, 2_000, 10_000]
    parser.add_argument("--keys", type=int, nargs="+", default=sizes, help="Numbers of parked keys")
    parser.add_argument("--batch-size", type=int, default=BATCH_SIZE, help="Keys in each batch")
    args = parser.parse_args()
    with table_of({build_keys_pk(str(count)): items_of(count) for count in args.keys}) as variables:
        os.environ.update(variables)
        invoke_empty = invoker(0, args.batch_size)
        print("| Parked keys | CPU | Empty lot | Ratio |\n" + "| ---: " * 4 + "|")
        for count in args.keys:
            invoke_full = invoker(count, args.batch_size)
            pairs = [
                (1_000 * cpu_s(invoke_full), 1_000 * cpu_s(invoke_empty)) for _ in range(ROUNDS)
            ]
            full_ms, empty_ms = map(median, zip(*pairs, strict=True))
            ratio = median(full_time / empty_time for full_time, empty_time in pairs)
            print(f"| {count:,} | {full_ms:.1f} ms | {empty_ms:.1f} ms | {ratio:.1f} × |")


if __name__ == "__main__":
    main()
