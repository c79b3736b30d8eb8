"""Production incidents under ``FailurePolicy.park(lot)``, in virtual time.

A record takes 1 ms and a table call 5 ms. ``make soak`` sets ``FULL_INCIDENTS=1`` for full sizes.
"""

import asyncio
import json

import pytest

from shardlane import FailurePolicy
from shardlane.consumer import EmbeddedMetricStats
from shardlane.consumer.parking import client as lot_client
from shardlane.consumer.parking import parked_keys
from shardlane.parking.stores import key_hash
from tests.shardlane.consumer.sim.incident_app import FULL, App, bad_data, until
from tests.shardlane.consumer.sim.incident_app import table_latency as table_latency

pytestmark = pytest.mark.long("it simulates whole incidents")


async def refused():
    raise ConnectionRefusedError


async def times_out():
    await asyncio.sleep(8)
    raise TimeoutError


async def test_a_trickle_of_bad_records_never_delays_healthy_keys(stage):
    app, every, lines = App(stage, bad_data), 1_000 if FULL else 10, []
    app.start(report_to=EmbeddedMetricStats("orders", "app", write=lines.append))
    await app.produce(1.2 * every, 100, lambda n: f"ok-{n}" if n % every else f"bad-{n}")
    await asyncio.sleep(190)
    assert app.parked == json.loads(lines[-1])["ParkedKeys"] == 120
    assert app.is_complete("ok")
    assert app.max_healthy_wait_s < 10


@pytest.mark.parametrize("lanes", [0, 1])
async def test_keys_that_a_release_breaks_are_parked_and_recover(stage, lanes):
    app, keys = App(stage, bad_data), 5_000 if FULL else 300
    app.start(lanes)
    await app.produce(keys / 50, 100, lambda n: f"ok-{n % 50}" if n % 2 else f"bad-{n}")
    await app.produce(20, 10, lambda n: "ok")
    assert app.parked == keys
    await asyncio.gather(app.recovers(900), app.produce(120, 2, lambda n: "ok"))
    assert app.max_healthy_wait_s < 10


async def test_a_record_that_always_times_out_is_parked(stage):
    app = App(stage, times_out)
    app.start()
    await app.produce(150, 5, lambda n: "bad" if n == 20 else f"ok-{n % 9}")
    await until(lambda: app.is_complete("ok"), 30)
    assert app.parked == 1
    assert app.max_healthy_wait_s < 30


async def test_redrives_that_time_out_leave_time_for_the_stream(stage):
    app = App(stage, times_out)
    app.park(f"bad-{n}" for n in range(30))
    app.start()
    await app.produce(200, 5, lambda n: "ok")
    await until(lambda: app.is_complete("ok"), 10)
    assert app.max_healthy_wait_s < 10


async def test_retries_that_time_out_leave_time_for_the_stream(stage):
    app = App(stage, times_out)
    stage.start(lambda record: app.handle([record]), on_failure=FailurePolicy.stop())
    await app.produce(120, 10, lambda n: f"bad-{n}" if n in (0, 200, 400) else "ok")
    await until(lambda: app.is_complete("ok"), 10)
    assert app.max_healthy_wait_s < 30


async def test_only_the_tenant_whose_endpoint_is_down_waits(stage):
    app = App(stage, refused)
    app.start(4)
    await app.produce(3_600 if FULL else 60, 20, lambda n: f"{'ok' if n % 5 else 'bad'}-{n % 100}")
    assert app.parked == 20
    await app.recovers(3_600)
    assert app.max_healthy_wait_s < 10


@pytest.mark.parametrize(
    ("seconds", "keys"), [(3_600, 150), (21_600, 50)] if FULL else [(2, 30), (200, 30)]
)
async def test_a_database_outage_parks_few_keys_and_recovers(stage, seconds, keys):
    app = App(stage, refused)
    app.start(4)
    await app.produce(1, keys, lambda n: f"bad-{n}")
    await asyncio.sleep(seconds)
    assert app.parked <= max(5, 100 * seconds / 3_600)
    await app.recovers(3_600)


@pytest.mark.parametrize("lanes", [0, 1, 4])
@pytest.mark.parametrize("per_s", [50, 500] if FULL else [50])
async def test_a_hot_parked_key_drains_while_it_keeps_receiving(stage, per_s, lanes):
    app = App(stage, bad_data)
    app.start(lanes)
    await app.produce(100 if FULL else 10, per_s, lambda n: "bad")
    assert app.parked == 1
    app.broken = False
    producing = asyncio.create_task(app.produce(400, per_s, lambda n: "bad"))
    await until(lambda: not app.parked, 300)
    producing.cancel()
    await app.recovers(20)


async def test_a_recoverable_key_does_not_wait_behind_permanently_failing_keys(stage):
    app = App(stage, bad_data)
    app.park(f"bad-{n}" for n in range(1_000 if FULL else 150))
    app.start()
    await asyncio.sleep(130)
    app.park(["recoverable"])
    await until(lambda: app.is_complete("recoverable"), 300)


@pytest.mark.parametrize("lanes", [0, 4])
async def test_more_parked_keys_than_the_cache_holds_keep_their_order(stage, lanes, monkeypatch):
    app, keys = App(stage, bad_data), 30_000 if FULL else 400
    if not FULL:
        monkeypatch.setattr(lot_client, "PAGE_KEYS", 20)
        monkeypatch.setattr(lot_client, "MAX_LISTED_KEYS", 130)
        monkeypatch.setattr(parked_keys, "MAX_CACHED_KEYS", 150)
    app.park(f"bad-{n}" for n in range(0, 2 * keys, 2))
    app.broken = False
    subscription = app.start(lanes)
    for _ in range(keys // 100):
        await app.produce(1, 200, lambda n: f"ok-{n}" if n % 2 else f"bad-{n}")
        assert len(subscription._run.parking.client.keys._known) <= parked_keys.MAX_CACHED_KEYS
    await app.recovers(3_600)
    assert app.max_healthy_wait_s < 10


@pytest.mark.parametrize("lanes", [0, -4, 1, 8])
async def test_a_record_that_kills_the_process_is_parked_within_five_minutes(stage, lanes):
    """A new process starts 45 s after each crash."""
    crashed = asyncio.Event()

    async def kill():
        await asyncio.sleep(0.002)
        crashed.set()
        await asyncio.Future()

    async def supervise():
        while True:
            subscription = app.start(lanes)
            await crashed.wait()
            await stage.kill(subscription)
            crashed.clear()
            await asyncio.sleep(45)

    app = App(stage, kill)
    supervisor = asyncio.create_task(supervise())
    await app.produce(4, 100, lambda n: "bad" if n in (255, 256, 390) else f"ok-{n % 20}")
    await until(lambda: app.parked and app.is_complete("ok"), 290)
    (key,) = app.store.keys("app")
    assert key.reason.startswith("ProcessCrashed")
    assert [int(x.data) for x in app.store.parked("app", key_hash("bad"))] == [255, 256, 390]

    app.park(["ok-parked"])  # Redrives kill the process again, but starve no other key.
    await app.produce(200, 1, lambda n: "ok")
    await until(lambda: app.is_complete("ok"), 100)
    await app.recovers(1_200)
    supervisor.cancel()


async def test_an_unrelated_crash_costs_two_writes_per_second_of_stream(stage):
    app = App(stage, bad_data)
    first = app.start()
    await asyncio.sleep(2)
    await stage.kill(first)
    await app.produce(5, 200, lambda n: f"ok-{n}")
    before = app.lot.open().calls
    app.start(4)
    await app.recovers(30)
    await app.produce(5, 20, lambda n: "ok")
    assert app.lot.open().calls - before == 1 + 2 * 6
