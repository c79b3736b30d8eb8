from __future__ import annotations

import json
from typing import Any

import pytest

from shardlane import BadRecord, Record
from shardlane.measurement.latency import (
    load_payload_of,
    log_fields_of,
    sample_of,
    samples_in_text,
)
from tests.support.entries import SHARD, sequence


def record(payload: object) -> Record:
    return Record(
        stream="order-events",
        shard_id=SHARD,
        sequence_number=sequence(0),
        partition_key="alice",
        data=payload if isinstance(payload, bytes) else json.dumps(payload).encode(),
        arrival_ms=1_780_000_000_071,
    )


def sample(seq: int, shard_id: str = SHARD) -> dict[str, Any]:
    read = record({"seq": seq, "sent_ms": 1})
    found = sample_of(read, load_payload_of(read), label="lambda-efo", recv_ms=3.5, batch=4)
    return found | {"shard_id": shard_id}


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (b"\xff", "not UTF-8"),
        (b"order", "not JSON"),
        ([], "a JSON list, not an object"),
        ({"sent_ms": 1}, "field seq is missing"),
        ({"seq": 1}, "field sent_ms is missing"),
        ({"seq": "1", "sent_ms": 1}, "field seq is a JSON str"),
        ({"seq": True, "sent_ms": 1}, "field seq is a JSON bool"),
        ({"seq": None, "sent_ms": 1}, "field seq is a JSON NoneType"),
        ({"seq": 1.5, "sent_ms": 1}, "field seq must be an integer"),
        ({"seq": -1, "sent_ms": 1}, "field seq must be an integer"),
        ({"seq": 1, "sent_ms": float("nan")}, "not a finite number"),
        ({"seq": 1, "sent_ms": 1e300}, "field sent_ms is not a finite number"),
        ({"seq": 10**400, "sent_ms": 1}, "field seq is not a finite number"),
        ({"seq": 1, "sent_ms": 1, "scheduled_ms": None}, "field scheduled_ms is a JSON NoneType"),
    ],
)
def test_an_invalid_load_payload_is_rejected_with_the_reason(payload: object, reason: str) -> None:
    with pytest.raises(BadRecord, match=f'{reason}.*; expected .* "seq" and "sent_ms"'):
        load_payload_of(record(payload))


def test_a_line_is_read_back_as_the_records_that_went_in() -> None:
    samples = [sample(0), sample(1) | {"key": None, "scheduled_ms": 0.5}]
    (fields,) = log_fields_of(samples)
    read = samples_in_text(json.dumps({"message": "latency", "level": "INFO", "latency": fields}))
    assert read == [
        {name: value for name, value in each.items() if value is not None} for each in samples
    ]


def test_a_line_holds_500_records_of_one_shard() -> None:
    lines = list(log_fields_of(sample(seq, f"shard-{seq % 2}") for seq in range(1_002)))
    assert [(each["shard_id"], len(each["seq"])) for each in lines] == [
        ("shard-0", 500),
        ("shard-0", 1),
        ("shard-1", 500),
        ("shard-1", 1),
    ]
    assert sorted(seq for each in lines for seq in each["seq"]) == list(range(1_002))
    assert "scheduled_ms" not in lines[0]
    assert list(log_fields_of([])) == []


@pytest.mark.parametrize("other", ["START RequestId: 1", "[]", "{}", '{"message": "started"}'])
def test_an_unrelated_log_line_has_no_samples(other: str) -> None:
    assert samples_in_text(other) == []
