"""Any memory limit can be turned off with ``math.inf``."""

import asyncio
from dataclasses import fields
from math import inf

import pytest

from shardlane.consumer import Bounds, by_key, workers

LIMITS = [each.name for each in fields(Bounds)]


@pytest.mark.parametrize("unlimited", [*([name] for name in LIMITS), LIMITS], ids="+".join)
async def test_a_slow_key_does_not_delay_other_lanes(stage, unlimited):
    async def handle(record):
        if record.text() == "a0":
            await asyncio.sleep(20)

    for data in ("a0", "a1", "a2", "b0", "b1"):
        stage.put(data, data[0])
    stage.start(handle, workers(8, by_key), bounds=Bounds(**dict.fromkeys(unlimited, inf)))
    await stage.until(5)
    assert stage.data == ["a0", "b0", "b1", "a1", "a2"]
