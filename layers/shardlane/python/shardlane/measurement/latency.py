"""Latency measured in a function, and the log line that carries it to a report.

One line holds up to 500 records as arrays, not a line a record: at 1,000 records/s per shard the
latter would cost more than the function.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby
from typing import Any, NamedTuple

from shardlane.errors import BadRecord
from shardlane.record import Record

MESSAGE = "latency"
"""The ``message`` of the log line, and the name of the field with the arrays."""
MOST_RECORDS_PER_LINE = 500
"""About 70 kB: a CloudWatch Logs event may have 256 kB (PutLogEvents, quotas)."""
MOST_HANDLE_MS = 60_000.0
"""A load record may ask for so much of its handler's time and no more."""


class LoadPayload(NamedTuple):
    """What a load record says about itself; times are the producer's, in epoch milliseconds."""

    seq: int
    sent_ms: float
    scheduled_ms: float | None
    handle_ms: float = 0.0
    """What handling it is to take, as a slow handler would."""


def load_payload_of(record: Record) -> LoadPayload:
    """Raises ``BadRecord`` with what is wrong; the reason never repeats the payload."""
    payload = record.json()
    if not isinstance(payload, dict):
        raise BadRecord(f"the payload is a JSON {type(payload).__name__}, not an object")
    seq = _number(payload, "seq")
    if seq != int(seq) or seq < 0:
        raise BadRecord("field seq must be an integer of at least 0")
    handle_ms = _number(payload, "handle_ms") if "handle_ms" in payload else 0.0
    if not 0 <= handle_ms <= MOST_HANDLE_MS:
        raise BadRecord(f"field handle_ms is not between 0 and {MOST_HANDLE_MS:g}")
    return LoadPayload(
        seq=int(seq),
        sent_ms=_number(payload, "sent_ms"),
        scheduled_ms=_number(payload, "scheduled_ms") if "scheduled_ms" in payload else None,
        handle_ms=handle_ms,
    )


def sample_of(
    record: Record, load: LoadPayload, *, label: str, recv_ms: float, batch: int
) -> dict[str, Any]:
    """What a consumer called ``label`` knows of a record when its handler is called (``recv_ms``).
    ``batch``: how many records came together with it."""
    return {
        "label": label,
        "seq": load.seq,
        "sent_ms": load.sent_ms,
        "scheduled_ms": load.scheduled_ms,
        "arrival_ms": record.arrival_ms,
        "recv_ms": recv_ms,
        "batch": batch,
        "key": record.partition_key,
        "shard_id": record.shard_id,
        "sequence_number": record.sequence_number,
    }


_SHARED = ("label", "shard_id")


def log_fields_of(samples: Iterable[Mapping[str, Any]]) -> Iterator[dict[str, Any]]:
    """The ``latency`` fields of as many log lines as it takes, one shard and label a line; what no
    record has is left out."""

    def place(sample: Mapping[str, Any]) -> tuple[str, str]:
        return sample["label"], sample["shard_id"]

    for shared, group in groupby(sorted(samples, key=place), place):
        rows = list(group)
        for start in range(0, len(rows), MOST_RECORDS_PER_LINE):
            chunk = rows[start : start + MOST_RECORDS_PER_LINE]
            columns = {name: [each[name] for each in chunk] for name in chunk[0]}
            yield dict(zip(_SHARED, shared, strict=True)) | {
                name: values
                for name, values in columns.items()
                if name not in _SHARED and any(each is not None for each in values)
            }


def samples_in_text(line: str) -> list[dict[str, Any]]:
    """The samples of a log line as a function wrote it; another line has none."""
    try:
        parsed = json.loads(line)
    except json.JSONDecodeError:
        return []
    if not isinstance(parsed, dict) or parsed.get("message") != MESSAGE:
        return []
    columns: dict[str, Any] = parsed[MESSAGE]
    shared = {name: columns.pop(name) for name in _SHARED}
    return [
        shared
        | {name: value for name, value in zip(columns, row, strict=True) if value is not None}
        for row in zip(*columns.values(), strict=True)
    ]


def _number(payload: Mapping[str, Any], name: str) -> float:
    if name not in payload:
        raise BadRecord(f"field {name} is missing")
    value = payload[name]
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise BadRecord(f"field {name} is a JSON {type(value).__name__}, not a number")
    # An integer may be too big for a float; both that and NaN would spoil every percentile.
    if not -1e15 < value < 1e15 or not math.isfinite(value):
        raise BadRecord(f"field {name} is not a finite number below 1e15")
    return value
