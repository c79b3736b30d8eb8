"""Parking lots and failure policies for the worker scenarios."""

from __future__ import annotations

from dataclasses import replace

from shardlane import Backoff, FailurePolicy, ParkingLot
from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.consumer.sim.stage import SharedMemoryStore, Stage
from tests.shardlane.parking.lots import CONSUMER, parked

QUICK = Backoff(first_ms=10, most_ms=100)


def lot_of(stage: Stage, most: int = 100) -> tuple[MemoryParkingStore, ParkingLot]:
    """Return an empty store that checks the stage's leases, and a parking lot on it."""
    assert isinstance(stage.store, SharedMemoryStore)
    store = MemoryParkingStore(owns=stage.store.owns)
    return store, ParkingLot(consumer="app", store=store, max_parked_keys=most)


def park(lot: ParkingLot, attempts: int = 2) -> FailurePolicy:
    """Return a parking policy with a short backoff."""
    return FailurePolicy.park(lot, attempts, QUICK)


def lot_with_keys(stage, keys, records=1, stream="orders", **fields):
    """Return a store with these keys, and the policy that uses it."""
    store = MemoryParkingStore(owns=stage.store.owns)
    for key in keys:
        first, *rest = (parked(n, key.key, stream=stream, data=b"%d" % n) for n in range(records))
        store.park_first(replace(key, **fields), first)
        store.park_behind(CONSUMER, key.key_hash, rest)
    return store, FailurePolicy.park(ParkingLot(consumer=CONSUMER, store=store))


def policy_of(stage, name):
    """Return the failure policy with this name. For ``park``, it has a new parking lot."""
    if name != "park":
        return getattr(FailurePolicy, name)()
    store = MemoryParkingStore(owns=stage.store.owns)
    return FailurePolicy.park(ParkingLot(consumer="app", store=store))
