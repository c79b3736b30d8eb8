"""What an operator does with parked records: list, read, export, replace and reschedule."""

from __future__ import annotations

import base64
import json
import random
from collections.abc import Iterable, Iterator
from dataclasses import replace
from enum import Enum
from typing import Any

from shardlane.clock import Clock, SystemClock
from shardlane.errors import BadRecord
from shardlane.parking.hold import Hold
from shardlane.parking.keys import SKEW_MS, UNTRIED, ParkedKey
from shardlane.parking.lot import OpenLot, ParkingLot
from shardlane.parking.records import Parked, new_token
from shardlane.parking.selection import move_hint
from shardlane.parking.stores import ParkingStore
from shardlane.record import entry_json

LIST_PAGE_KEYS = 1_000
TIMEOUT_S = 60
"""Enough to write the largest Kinesis record to a throttled partition."""


class ReplaceResult(Enum):
    REPLACED = "replaced"
    BUSY = "busy"
    """A redrive holds the key. Nothing was changed."""
    CHANGED = "changed"
    """The record is no longer the key's first, or was replaced. Nothing was changed."""


def iter_keys(store: ParkingStore, consumer: str) -> Iterator[ParkedKey]:
    """Yield every parked key in hash order, reading one page at a time."""
    after = ""
    while True:
        page = store.keys(consumer, LIST_PAGE_KEYS, after)
        yield from page
        if len(page) < LIST_PAGE_KEYS:
            return
        after = page[-1].key_hash


def read_payload(store: ParkingStore, parked: Parked) -> bytes:
    """Return the data that the handler receives, or the event entry if that is not base64."""
    payload = store.payload(parked)
    try:
        return parked.record(payload).data
    except BadRecord:
        return payload


def export_event(store: ParkingStore, records: Iterable[Parked]) -> dict[str, Any]:
    """Return the records as a Lambda event."""
    entries = (entry_json(each.record(store.payload(each))) for each in records)
    return {"Records": [json.loads(entry) for entry in entries]}


def make_due(store: ParkingStore, key: ParkedKey) -> bool:
    """Have the next scheduled run try the key. Return False if it was tried since it was read."""
    lot = _open(store, key.consumer, SystemClock())
    if not lot.call(store.reschedule, key, UNTRIED):
        return False
    hint = replace(key, tries=UNTRIED).hint
    # The hint is always written, because an earlier release parked keys without one.
    move_hint(lot, None if key.hint == hint else key.hint, hint)
    return True


def replace_first(
    store: ParkingStore, head: Parked, payload: bytes, *, clock: Clock | None = None
) -> ReplaceResult:
    """Replace the data of a key's first record in its position, and make the key due.

    The original is deleted, so save ``read_payload`` first. The key is held meanwhile, which
    excludes the redrives of every release.
    """
    lot = _open(store, head.consumer, clock or SystemClock())
    key, now_ms = lot.call(store.key, head.consumer, head.key_hash), round(lot.clock.wall_ms())
    if key is None:
        return ReplaceResult.CHANGED
    held = lot.call(store.acquire, key, new_token(), now_ms, now_ms + TIMEOUT_S * 1000 + SKEW_MS)
    if held is None:
        return ReplaceResult.BUSY
    hold, replaced = Hold(lot, key, held), False
    try:
        hold.read_page(1)
        if [each.rev for each in hold.page] == [head.rev]:
            new = lot.call(store.fitted, _with_payload(lot, hold.page[0], payload))
            replaced = lot.call(store.overwrite, head, new)
    finally:
        hold.release(UNTRIED if replaced else key.tries, flowing=key.flowing)
    return ReplaceResult.REPLACED if replaced else ReplaceResult.CHANGED


def _with_payload(lot: OpenLot, old: Parked, payload: bytes) -> Parked:
    if old.whole_event:
        entry = json.loads(lot.call(lot.store.payload, old))
        entry["kinesis"]["data"] = base64.b64encode(payload).decode("ascii")
        payload = json.dumps(entry).encode()
    return replace(
        old,
        data=payload,
        parts=0,
        stored=None,
        digest=old.delivered_digest,
        replaced_ms=round(lot.clock.wall_ms()),
        rev=new_token(),
    )


def _open(store: ParkingStore, consumer: str, clock: Clock) -> OpenLot:
    lot = ParkingLot(consumer=consumer, store=store)
    return OpenLot(lot, clock=clock, until_s=clock.monotonic_s() + TIMEOUT_S, draw=random.random)
