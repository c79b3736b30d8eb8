"""Measures the latency of each record. The app deploys this code twice: behind a standard event
source mapping, and behind one with enhanced fan-out.

Records are processed in order for each partition key. Each record adds an entry to a latency log
line and, unless it is redriven or resent, publishes two metric values. A record fails if its
payload lacks ``seq`` or ``sent_ms``, and the reason is logged.
"""

from __future__ import annotations

import os
from typing import Any

from aws_lambda_powertools import Logger, Metrics
from aws_lambda_powertools.metrics import MetricUnit
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import BadEvent, KeyedBatchProcessor, Record, failure_policy
from shardlane.clock import SystemClock
from shardlane.measurement.latency import (
    MESSAGE,
    are_redriven,
    load_payload_of,
    log_fields_of,
    sample_of,
)
from shardlane.telemetry import BatchMetrics

LABEL = os.environ.get("LABEL") or "order-latency"
"""The name of this consumer in samples and metric dimensions, such as ``lambda-efo``."""
LOG_KEYS = os.environ.get("LOG_KEYS") == "true"
"""Whether to log partition keys, which can contain personal data."""

# Powertools reads the service name and the log level from environment variables.
logger = Logger(location=None)
metrics = Metrics(namespace=os.environ.get("POWERTOOLS_METRICS_NAMESPACE") or "Shardlane")
metrics.set_default_dimensions(label=LABEL)
processor = KeyedBatchProcessor(
    workers=int(os.environ.get("WORKERS", "1")),
    on_failure=failure_policy(os.environ),
    log_keys=LOG_KEYS,
    logger=logger,
)
processor.metrics = BatchMetrics(os.environ.get("PARKING_CONSUMER") or LABEL)
clock = SystemClock()


@processor.entrypoint
@logger.inject_lambda_context
def lambda_handler(event: dict[str, Any], context: Any) -> Any:
    """Returns a partial batch response with the first sequence number to retry, if any."""
    invoked_ms = clock.wall_ms()  # The latency must not include the read of the parking table.
    records = event.get("Records") if isinstance(event, dict) else None
    if not isinstance(records, list):
        raise BadEvent("the event has no Records list; expected an event from a Kinesis mapping")
    if not records:
        return {"batchItemFailures": []}

    samples: list[dict[str, Any]] = []
    redriven = are_redriven(records)

    def record_handler(record: Record) -> None:
        called_ms = clock.wall_ms()
        payload = load_payload_of(record)
        # An experiment with a slow handler also measures the wait within the batch.
        recv_ms = called_ms if payload.handle_ms else invoked_ms
        sample = sample_of(
            record, payload, label=LABEL, recv_ms=recv_ms, batch=len(records), redriven=redriven
        )
        samples.append(sample if LOG_KEYS else sample | {"key": None})
        if payload.handle_ms:
            clock.sleep_s(payload.handle_ms / 1000)

    response = process_partial_response(
        event=event, record_handler=record_handler, processor=processor, context=context
    )
    publish_samples(list(samples))
    return response


def publish_samples(samples: list[dict[str, Any]]) -> None:
    """Writes log lines and embedded metrics to standard output, which Lambda sends to
    CloudWatch."""
    for fields in log_fields_of(samples):
        # The summary comes first, because Logs Insights extracts only 200 fields from a line.
        logger.info(MESSAGE, extra=summarize_line(fields) | {MESSAGE: fields})
    # The delay of a redriven or resent record measures the incident, and not the stream.
    from_stream = [sample for sample in samples if not sample["redriven"]]
    for sample in from_stream:
        # Each value compares the clocks of two machines, so it can be negative.
        for name, start_ms, end_ms in (
            ("ArrivalToReceive", sample["arrival_ms"], sample["recv_ms"]),
            ("SendToArrival", sample["sent_ms"], sample["arrival_ms"]),
        ):
            metrics.add_metric(name, MetricUnit.Milliseconds, end_ms - start_ms)
    if from_stream:
        metrics.flush_metrics()


def summarize_line(fields: dict[str, Any]) -> dict[str, Any]:
    """Returns the log field with a line's highest latency, unless the line is redriven or resent.

    The field belongs outside the ``latency`` object, whose parsers expect a new field to be an
    array.
    """
    if "redriven" in fields:
        return {}
    times = zip(fields["arrival_ms"], fields["recv_ms"], strict=True)
    return {"max_arrival_to_receive_ms": max(recv_ms - arrival_ms for arrival_ms, recv_ms in times)}
