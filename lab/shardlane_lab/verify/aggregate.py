"""The Kinesis Producer Library (KPL) aggregate that a verification sends.

An aggregate is one Kinesis record that contains several user records, which are called parts here.
"""

from __future__ import annotations

import hashlib
import json

from shardlane.formats.aggregate import MAGIC
from shardlane_lab.verify.plan import STOP_FAN_OUT

AGGREGATE_KEY = "aggregate"
"""The partition key of the aggregate and of all its parts. They share one key, because Lambda
drops an aggregate that has a part outside its shard's hash key range."""
PARTS = range(1_000_000, 1_000_250)
"""The record numbers of the parts. The parts fill two and a half batches. Only the check of the
aggregate expects these numbers."""
FAILING_PART = PARTS[140]
"""The part that fails once. It is in the second batch, and is neither the first nor the last record
of either half of that batch."""

_KEY_TABLE_TAG, _RECORD_TAG, _DATA_TAG = b"\x0a", b"\x1a", b"\x1a"
_FIRST_KEY_INDEX = b"\x08\x00"


def build_aggregate() -> bytes:
    """Returns the encoded KPL aggregate, which tests how Lambda retries an aggregate.

    ``FAILING_PART`` is marked to fail once in the ``STOP_FAN_OUT`` consumer. That consumer's
    ``stop`` policy reports the failure to Lambda, which then retries. The ``park`` policy would
    park the part instead, so Lambda would have nothing to retry.
    """
    message = _encode_field(_KEY_TABLE_TAG, AGGREGATE_KEY.encode())
    for seq in PARTS:
        faults = {STOP_FAN_OUT: "once"} if seq == FAILING_PART else {}
        data = json.dumps({"seq": seq, "faults": faults}).encode()
        message += _encode_field(_RECORD_TAG, _FIRST_KEY_INDEX + _encode_field(_DATA_TAG, data))
    return MAGIC + message + hashlib.md5(message, usedforsecurity=False).digest()


def _encode_field(tag: bytes, value: bytes) -> bytes:
    """Returns a protobuf field whose length fits into one byte."""
    assert len(value) < 0x80
    return tag + bytes([len(value)]) + value
