"""Builds an ``OpenLot`` and records to park in it, for tests that need no processor."""

from __future__ import annotations

from typing import Any

from shardlane import ParkingLot, Record
from shardlane.parking.lot import OpenLot
from tests.shardlane.parking.lots import CONSUMER
from tests.support.entries import SHARD, sequence
from tests.support.stepped_clock import SteppedClock


def record(position: int, key: str = "alice", data: bytes = b"{}") -> Record:
    return Record(
        stream="order-events",
        shard_id=SHARD,
        sequence_number=sequence(position),
        partition_key=key,
        data=data,
        arrival_ms=1,
    )


def opened(
    store: Any, clock: SteppedClock | None = None, until_s: float | None = 2_000.0, **more: Any
) -> OpenLot:
    lot = ParkingLot(consumer=CONSUMER, store=store)
    return OpenLot(lot, clock=clock or SteppedClock(), until_s=until_s, draw=lambda: 0.5, **more)
