"""Replaces parking tables with in-memory stores in tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from shardlane.parking.lot import _OPENED, ParkingLot


@contextmanager
def without_tables() -> Iterator[None]:
    """For tests: every lot of this process that names a table has an empty one in memory instead,
    so that no test touches what a deployed function, or another test, has parked."""
    before = ParkingLot.stand_ins
    if before is None:
        _OPENED.clear()
        ParkingLot.stand_ins = {}
    try:
        yield
    finally:
        ParkingLot.stand_ins = before


def parked_lots() -> list[ParkingLot]:
    """The lots that this process has opened and that have parked keys, for tests that play the
    redrive schedule."""
    return [lot for lot in list(_OPENED) if lot.open().keys(lot.consumer, 1)]
