"""Every record fails until a rollback. ``FULL_INCIDENTS=1`` makes that take an hour."""

import asyncio

import pytest

from shardlane.parking.redrive.requests import MAX_CONCURRENT_KEYS, RedriveLot
from tests.shardlane.consumer.sim.incident_app import FULL, App, bad_data
from tests.shardlane.consumer.sim.incident_app import table_latency as table_latency


@pytest.fixture(autouse=True)
def concurrent_requests(monkeypatch):
    """Count only the requests of the slowest key, because each counted request takes 5 ms."""

    def for_each(self, keys, step):
        assert len(keys) <= MAX_CONCURRENT_KEYS
        start = end = self.store.calls
        for key in keys:
            self.store.calls = start
            step(key)
            end = max(end, self.store.calls)
        self.store.calls = end

    monkeypatch.setattr(RedriveLot, "for_each", for_each)


@pytest.mark.parametrize(
    ("keys", "within_s"), [(1_000, 240), (10**9, 600)] if FULL else [(200, 70)]
)
async def test_the_worker_recovers_within_minutes_of_the_rollback(stage, keys, within_s):
    app, loop = App(stage, bad_data), asyncio.get_running_loop()
    app.start()
    await app.produce(3_600 if FULL else 260, 10 if FULL else 1, lambda n: f"bad-{n % keys}")
    parked, fixed_s = app.parked, loop.time()
    assert parked >= 200
    await app.recovers(within_s)
    print(f"{parked} keys recovered in {loop.time() - fixed_s:.0f} s")
