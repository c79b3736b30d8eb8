"""Replaces parking tables with in-memory stores in tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from shardlane.parking.lot import _OPENED, ParkingLot


@contextmanager
def without_tables() -> Iterator[None]:
    """Give every ``ParkingLot`` that names a table an empty in-memory store instead.

    Inside the block, a test cannot touch what a deployed function or another test has parked.
    """
    before = ParkingLot.stand_ins
    if before is None:
        _OPENED.clear()
        ParkingLot.stand_ins = {}
    try:
        yield
    finally:
        ParkingLot.stand_ins = before


def opened_lots() -> list[ParkingLot]:
    """Return the parking lots that this process has opened."""
    return list(_OPENED)


def parked_lots() -> list[ParkingLot]:
    """Return the opened parking lots that have parked keys."""
    return [lot for lot in opened_lots() if lot.open().keys(lot.consumer, 1)]
