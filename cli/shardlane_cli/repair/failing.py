"""Reads the failing records of selected keys, with one large payload in memory at a time."""

from __future__ import annotations

import sys
from collections.abc import Iterator

from shardlane.errors import ParkingError, StoreUnavailable
from shardlane.parking.editing import has_failed
from shardlane.parking.operations import read_payload
from shardlane.parking.stores import Parked
from shardlane_cli.lot import Lot, position
from shardlane_cli.selection import Selection
from shardlane_cli.terminal import counted, shown_key, wrapped


def failing_records(lot: Lot, selection: Selection) -> Iterator[Parked]:
    """Streams each key's first record, unless it is only waiting for its first attempt."""
    waiting = 0
    for _, head in selection.matches(lot):
        if head is not None and has_failed(head):
            yield head
        else:
            waiting += 1
    if waiting:
        print(f"Omitted {counted(waiting, 'key')} without a failing record.", file=sys.stderr)


def readable_payload(lot: Lot, record: Parked) -> bytes | None:
    """Reports a large payload that is damaged or was just deleted, and returns None for it."""
    try:
        return read_payload(lot.store, record)
    except StoreUnavailable:
        raise
    except ParkingError as error:
        where = f"record {position(record)} of key {shown_key(record.key, in_clear=False)}"
        print(wrapped(f"Cannot read the payload of {where}: {error}"), file=sys.stderr)
        return None
