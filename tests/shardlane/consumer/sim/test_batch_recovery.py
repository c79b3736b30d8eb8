"""Batches return to their full size after a failure, and keep each key's order."""

import asyncio

import pytest

from shardlane import FailurePolicy, ParkingLot
from shardlane.parking.stores import MemoryParkingStore
from tests.support.packed import packed


@pytest.mark.parametrize("failing", [{5}, {5, 6, 30, 31, 250}], ids=["once", "repeatedly"])
@pytest.mark.parametrize("parks", [False, True])
async def test_a_busy_key_catches_up_after_a_transient_failure(stage, parks, failing):
    handled, failing = [], set(failing)

    async def handle(records):
        await asyncio.sleep(0.01)
        numbers = [int(each.data) for each in records]
        if failing.intersection(numbers):
            if len(numbers) == 1:
                failing.remove(numbers[0])
            raise ValueError
        handled.extend(numbers)

    lot = ParkingLot(consumer="app", store=MemoryParkingStore(owns=stage.store.owns))
    stage.start_batches(handle, on_failure=FailurePolicy.park(lot) if parks else None)
    for first in range(0, 4_000, 20):
        data = packed([("tenant", b"%d" % number) for number in range(first, first + 20)])
        stage.call("PutRecord", PartitionKey="tenant", Data=data)
        await asyncio.sleep(0.1)
    await asyncio.sleep(1)
    assert len(handled) == 4_000
    assert handled == list(range(4_000))
