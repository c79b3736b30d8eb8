"""Derives a record's order key from its payload, for the ``key=`` setting."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from numbers import Number
from typing import Final
from uuid import UUID

from shardlane.errors import BadRecord
from shardlane.record import Record

KeyFunction = Callable[[Record], object]

MAX_VALUE_LENGTH: Final = 256
"""Longer values are hashed, because the key is stored with every parked record."""


def order_key_of(record: Record, key: KeyFunction) -> str:
    """Return ``PARTITION_KEY#VALUE``, where the value is the result of ``key(record)``.

    Different values can have the same text, such as ``1`` and ``"1"``. Their records then share a
    lane, which orders more than was requested but never less.

    Raises:
        BadRecord: The value has no stable text form. Errors raised by ``key`` propagate.
    """
    value = _text_of(key(record))
    if len(value) > MAX_VALUE_LENGTH or not value.isprintable():
        value = hashlib.sha256(value.encode("utf-8", "surrogatepass")).hexdigest()
    return f"{record.partition_key or ''}#{value}"


def unkeyed(record: Record) -> str:
    """Return the order key of a record for which the key function failed."""
    return f"{record.partition_key or ''}#?"


def _text_of(value: object) -> str:
    if isinstance(value, float) and value.is_integer():
        return str(int(value))  # JSON producers write the same id as 7 or 7.0
    if isinstance(value, str | Number | UUID):
        return str(value)
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, tuple | list):
        return "#".join(map(_text_of, value))
    raise BadRecord(
        "the key function must return a string, number, UUID, bytes or a tuple of these, "
        f"got {type(value).__name__}"
    )
