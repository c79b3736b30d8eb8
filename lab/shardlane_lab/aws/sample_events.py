"""Prepares the events that ``invoke`` sends."""

from __future__ import annotations

import base64
import copy
import json
from contextlib import suppress
from typing import Any

from shardlane.record import Record
from shardlane_lab.errors import LabError
from shardlane_lab.kinesis.account import LOCAL_ACCOUNT, LOCAL_REGION

_ARRIVAL = "approximateArrivalTimestamp"
_LOAD_TIMES = ("sent_ms", "scheduled_ms")
"""The payload fields in which the measurement app's producer writes its timestamps."""


def event_of(payload: bytes, key: str, stream: str, now_ms: float) -> dict[str, Any]:
    """Returns a Kinesis event with one record, which arrived at ``now_ms``."""
    record = Record(
        stream=stream,
        shard_id="shardId-000000000000",
        sequence_number="1",
        partition_key=key,
        data=payload,
        arrival_ms=round(now_ms),
        source_arn=f"arn:aws:kinesis:{LOCAL_REGION}:{LOCAL_ACCOUNT}:stream/{stream}",
    )
    return {"Records": [record.to_event()]}


def arrived_at(event: dict[str, Any], now_ms: float) -> dict[str, Any]:
    """Returns a copy of the event in which the newest record arrived at ``now_ms``. The intervals
    between the records stay the same."""
    event = copy.deepcopy(event)
    try:
        records = [record["kinesis"] for record in event["Records"]]
        shift_s = now_ms / 1000 - max((record[_ARRIVAL] for record in records), default=0)
    except (KeyError, TypeError) as error:
        raise LabError(
            f"--now requires a Kinesis event with a numeric {_ARRIVAL} in every record"
        ) from error
    for record in records:
        record[_ARRIVAL] = round(record[_ARRIVAL] + shift_s, 3)
        # A payload that is not from the measurement app stays unchanged.
        with suppress(KeyError, TypeError, ValueError, RecursionError):
            record["data"] = _shift_load_times(record["data"], round(shift_s * 1000))
    return event


def _shift_load_times(data: str, shift_ms: int) -> str:
    payload = json.loads(base64.b64decode(data))
    if not (isinstance(payload, dict) and payload.keys() >= {"seq", "sent_ms"}):
        return data
    payload |= {name: payload[name] + shift_ms for name in _LOAD_TIMES if name in payload}
    return base64.b64encode(json.dumps(payload).encode()).decode()
