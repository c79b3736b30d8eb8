"""A group of identical consumers, checked against the service quotas without simulation.

Sources: "Quotas and limits" (Kinesis Data Streams Developer Guide) and "Lambda quotas".
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

from shardlane_lab.experiment.file import FAN_OUT_KINDS, MAPPING_KINDS
from shardlane_lab.experiment.record import Kind
from shardlane_lab.predict.model import H0, MAX_EVENT_BYTES, event_bytes, records_per_batch
from shardlane_lab.predict.question import Question
from shardlane_lab.predict.sizing import MAX_HANDLER_UTILIZATION, MAX_LANES, MIB, Sizing

READS_PER_S, READ_BYTES_PER_S = 5, 2 * MIB
MAX_BATCH_MS = 450_000
"""Half of Lambda's longest timeout."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    kind: Kind
    count: int
    interval_ms: float
    lanes: int
    """The ParallelizationFactor of a mapping, or the workers of a boto3 consumer."""
    window_ms: float = 0.0
    batch_size: int
    handler_ms: float

    @property
    def is_mapping(self) -> bool:
        return self.kind in MAPPING_KINDS

    @property
    def fans_out(self) -> bool:
        return self.kind in FAN_OUT_KINDS

    def handler_utilization(self, sizing: Sizing) -> float:
        return sizing.rate_per_s * self.handler_ms / 1000.0 / self.lanes


def group_for(question: Question, sizing: Sizing, kind: Kind, max_lanes: int = MAX_LANES) -> Group:
    """Returns a group of all the workload's consumers, with the lowest concurrency that keeps up
    with the busiest shard."""
    lanes = math.ceil(sizing.rate_per_s * question.handler_ms / 1000.0 / MAX_HANDLER_UTILIZATION)
    return Group(
        kind=kind,
        count=question.consumers,
        interval_ms=question.poll_interval_ms,
        lanes=max(1, min(lanes, max_lanes, question.keys)),
        batch_size=max(1, min(100, int(MAX_BATCH_MS / max(question.handler_ms, 1)))),
        handler_ms=question.handler_ms,
    )


def exceeded_limits(question: Question, sizing: Sizing, group: Group) -> Iterator[str]:
    """Yields each reason why the group cannot consume the stream."""
    if sizing.write_utilisation > 1:
        yield (
            f"the busiest shard receives {sizing.rate_per_s:,.0f} records/s and "
            f"{sizing.bytes_per_s / MIB:.2f} MiB/s; the limits are 1,000 records/s and 1 MiB/s"
        )
    if group.kind == "lambda-standard" and group.count > READS_PER_S:
        yield f"{group.count} mappings poll a shard {group.count} times per second; the limit is 5"
    read_bytes = group.count * sizing.bytes_per_s
    if not group.fans_out and read_bytes > READ_BYTES_PER_S:
        yield f"the consumers read {read_bytes / MIB:.1f} MiB/s per shard; the limit is 2 MiB/s"
    if question.rate_per_s / question.keys * group.handler_ms >= 1000:
        yield "the records of one key arrive faster than the handler can process them in order"
    elif group.handler_utilization(sizing) >= 1:
        yield f"{group.lanes} concurrent handlers per shard cannot keep up; add shards"
    size = event_bytes(question.record_bytes)
    if group.is_mapping and size > MAX_EVENT_BYTES:
        yield f"one record produces a {size / MIB:.1f} MB event; Lambda's limit is 6 MB"


def catch_up_minutes(question: Question, sizing: Sizing, group: Group) -> float | None:
    """The time to clear the busiest shard's backlog after the outage; None if it never clears."""
    if not question.outage_minutes:
        return 0.0
    size = question.record_bytes
    spare_per_s = (
        min(_estimate_read_rate(group, size), _estimate_handling_rate(group, sizing, size))
        - sizing.rate_per_s
    )
    return sizing.rate_per_s * question.outage_minutes / spare_per_s if spare_per_s > 0 else None


def _estimate_read_rate(group: Group, record_bytes: int) -> float:
    byte_limited_rate = READ_BYTES_PER_S / record_bytes
    if group.fans_out:
        return byte_limited_rate
    calls_per_s = READS_PER_S / group.count
    if not group.is_mapping:
        calls_per_s = min(calls_per_s, 1000.0 / max(group.interval_ms, 1.0))
    records_per_call = min(
        H0.limits.records_per_read, max(1, H0.limits.bytes_per_read // record_bytes)
    )
    return min(byte_limited_rate / group.count, calls_per_s * records_per_call)


def _estimate_handling_rate(group: Group, sizing: Sizing, record_bytes: int) -> float:
    record_ms = group.handler_ms
    if group.is_mapping:
        record_ms += H0.function_overhead_ms / records_per_batch(group.batch_size, record_bytes)
    return min(group.lanes, sizing.busiest_keys) * 1000.0 / record_ms if record_ms else math.inf
