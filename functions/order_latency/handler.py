"""Measures the latency of each record. The app deploys this code twice: behind a standard event
source mapping, and behind one with enhanced fan-out.

Records are processed in order for each partition key. Each record adds an entry to a latency log
line and, unless it is redriven or resent, publishes two metric values. A record fails if its
payload lacks ``seq`` or ``sent_ms``, and the reason is logged.

With the stage setting ``"payloads": "any"``, records from the stream are only timed. They bypass
``record_handler``, so any work that you add there is not done for them.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from aws_lambda_powertools import Logger, Metrics
from aws_lambda_powertools.metrics import MetricUnit
from aws_lambda_powertools.metrics.provider.cloudwatch_emf.constants import MAX_METRICS
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import BadEvent, BadRecord, KeyedBatchProcessor, Record, failure_policy
from shardlane.clock import SystemClock
from shardlane.measurement.latency import (
    MESSAGE,
    LoadPayload,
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
ANY_PAYLOAD = os.environ.get("PAYLOADS") == "any"
"""Whether records from the stream are timed without being processed."""
MAX_SEND_TO_ARRIVAL_MS = 365 * 86_400_000
"""A larger difference means that ``sent_ms`` is not a time in epoch milliseconds."""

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


@contextmanager
def flushing_metrics() -> Iterator[None]:
    """Publishes the metrics that are pending when a call ends, including any that you added."""
    add_function_dimensions()  # add_metric also publishes a line, when a metric has 100 values.
    try:
        yield
    finally:
        try:
            flush_metrics()
        finally:
            # An unused dimension, or a value that failed the flush, must not affect the next call.
            metrics.clear_metrics()


@processor.entrypoint
@logger.inject_lambda_context
@flushing_metrics()
def lambda_handler(event: dict[str, Any], context: Any) -> Any:
    """Returns a partial batch response with the first sequence number to retry, if any."""
    invoked_ms = clock.wall_ms()  # The latency must not include the read of the parking table.
    records = event.get("Records") if isinstance(event, dict) else None
    if not isinstance(records, list):
        raise BadEvent("the event has no Records list; expected an event from a Kinesis mapping")
    if not records:
        return {"batchItemFailures": []}

    redriven = are_redriven(records)
    # Redrives and resends stay strict, because accepting such a record deletes its stored copy.
    if ANY_PAYLOAD and not redriven:
        publish_arrivals(records, invoked_ms)
        return {"batchItemFailures": []}

    samples: list[dict[str, Any]] = []

    def record_handler(record: Record) -> None:
        # With "payloads": "any", no record from the stream reaches this function.
        # Metrics is not thread-safe, so add your own metrics after the batch, and not here.
        called_ms = clock.wall_ms()
        payload = parse_test_load(record)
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
    # Call metrics.add_metric here, as in docs/guides/lambda.md#your-own-metrics. Like
    # record_handler, this line is bypassed with "payloads": "any".
    return response


def parse_test_load(record: Record) -> LoadPayload:
    """Returns the payload of a test record, or raises a ``BadRecord`` that names the setting."""
    try:
        return load_payload_of(record)
    except BadRecord as error:
        advice = (
            '"payloads": "any" does not apply to redriven or resent records'
            if ANY_PAYLOAD
            else 'to time other payloads, set "payloads": "any" in the stage'
        )
        raise BadRecord(f"{error}; {advice}") from error


def publish_arrivals(records: list[dict[str, Any]], recv_ms: float) -> None:
    """Publishes the latency of each Kinesis record, without reading its payload or key."""
    try:
        # The parts of an aggregate share a sequence number. Count them once, because only a fan-out
        # mapping unpacks them.
        latencies_ms = {
            kinesis["sequenceNumber"]: recv_ms - kinesis["approximateArrivalTimestamp"] * 1000
            for kinesis in (entry["kinesis"] for entry in records)
        }
        source = {"label": LABEL, "shard_id": str(records[0].get("eventID", "")).partition(":")[0]}
    except (KeyError, TypeError) as error:
        raise BadEvent(
            "a record lacks kinesis.sequenceNumber or a numeric approximateArrivalTimestamp; "
            "expected an event from a Kinesis mapping"
        ) from error
    # CloudWatch computes no percentiles for a period that has a negative value.
    values_ms = [max(0, round(latency_ms)) for latency_ms in latencies_ms.values()]
    logger.info(MESSAGE, extra={"max_arrival_to_receive_ms": max(values_ms), MESSAGE: source})
    publish_metrics({"ArrivalToReceive": values_ms})


def publish_samples(samples: list[dict[str, Any]]) -> None:
    """Writes log lines and embedded metrics to standard output, which Lambda sends to
    CloudWatch."""
    for fields in log_fields_of(samples):
        # The summary comes first, because Logs Insights extracts only 200 fields from a line.
        logger.info(MESSAGE, extra=summarize_line(fields) | {MESSAGE: fields})
    # The delay of a redriven or resent record measures the incident, and not the stream.
    from_stream = [sample for sample in samples if not sample["redriven"]]
    # Each value compares the clocks of two machines, so it can be negative. One negative
    # ArrivalToReceive would suppress the percentiles of the dashboard's whole time range.
    to_receive_ms = [max(0, sample["recv_ms"] - sample["arrival_ms"]) for sample in from_stream]
    to_arrival_ms = [sample["arrival_ms"] - sample["sent_ms"] for sample in from_stream]
    plausible_ms = [value for value in to_arrival_ms if abs(value) <= MAX_SEND_TO_ARRIVAL_MS]
    if omitted := len(to_arrival_ms) - len(plausible_ms):
        logger.warning(
            "SendToArrival omits %d of %d records, whose sent_ms is more than a year from their "
            "arrival; sent_ms must be in epoch milliseconds, not seconds",
            omitted,
            len(to_arrival_ms),
        )
    publish_metrics({"ArrivalToReceive": to_receive_ms, "SendToArrival": plausible_ms})


def publish_metrics(values_ms: Mapping[str, Sequence[float]]) -> None:
    """Publishes each metric's values, with at most 100 in a line.

    It passes whole lists to Powertools, because ``add_metric`` formats all earlier values on every
    call.
    """
    for start in range(0, max(map(len, values_ms.values())), MAX_METRICS):
        for name, values in values_ms.items():
            if chunk := values[start : start + MAX_METRICS]:
                metrics.metric_set[name] = {"Unit": MetricUnit.Milliseconds.value, "Value": chunk}
        flush_metrics()


def flush_metrics() -> None:
    """Publishes the pending metrics, if there are any, with both dimension sets."""
    if metrics.metric_set:
        add_function_dimensions()
        metrics.flush_metrics()
        add_function_dimensions()  # A flush removes them, and further metrics can follow.


def add_function_dimensions() -> None:
    """Adds the dashboard's dimension set, unless the next line already has it.

    The default set is not enough, because stages can share a service and a label.
    """
    if function := os.environ.get("AWS_LAMBDA_FUNCTION_NAME"):
        dimensions = metrics.default_dimensions | {"label": LABEL, "function": function}
        if dimensions not in metrics.provider.dimension_sets:
            metrics.add_dimensions(label=LABEL, function=function)


def summarize_line(fields: dict[str, Any]) -> dict[str, Any]:
    """Returns the log field with a line's highest latency, unless the line is redriven or resent.

    The field belongs outside the ``latency`` object, whose parsers expect a new field to be an
    array.
    """
    if "redriven" in fields:
        return {}
    times = zip(fields["arrival_ms"], fields["recv_ms"], strict=True)
    return {"max_arrival_to_receive_ms": max(recv_ms - arrival_ms for arrival_ms, recv_ms in times)}
