"""The Lambda function that ``bench.full_batches`` measures.

Its imports count toward its memory, so it imports only what its environment variables select.
"""

from __future__ import annotations

import json
import os
import time
from base64 import b64decode
from typing import Any

from aws_lambda_powertools.utilities.batch import (
    BatchProcessor,
    EventType,
    process_partial_response,
)

SHAPE = os.environ["SHAPE"]
USES_SHARDLANE = "WORKERS" in os.environ


def _create_processor() -> Any:
    if not USES_SHARDLANE:
        return BatchProcessor(event_type=EventType.KinesisDataStreams)
    from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot

    return KeyedBatchProcessor(
        on_failure=FailurePolicy.park(ParkingLot(consumer="bench", table="parking")),
        workers=int(os.environ["WORKERS"]),
        key=(lambda record: record["order"]["customer"]) if SHAPE == "decoded" else None,
    )


def _prepare_event(event: dict[str, Any]) -> dict[str, Any]:
    if SHAPE == "deaggregated":
        from aws_kinesis_agg.deaggregator import deaggregate_records

        return {"Records": deaggregate_records(event["Records"])}
    if SHAPE == "decoded":
        for record in event["Records"]:
            record["order"] = json.loads(b64decode(record["kinesis"]["data"]))
    return event


def _read_order(record: Any) -> Any:
    if SHAPE == "decoded":
        return record["order"]
    return record.json() if USES_SHARDLANE else record.kinesis.data_as_json()


def _handle_event(event: dict[str, Any], context: Any) -> dict[str, Any]:
    """Returns the response with the number of handled records and the process's CPU time."""
    handled = bytearray()

    def handle(record: Any) -> None:
        _read_order(record)
        handled.append(1)

    response = process_partial_response(_prepare_event(event), handle, processor, context)
    return {**response, "handled": len(handled), "cpu_s": time.process_time()}


processor = _create_processor()
lambda_handler = processor.entrypoint(_handle_event) if USES_SHARDLANE else _handle_event
