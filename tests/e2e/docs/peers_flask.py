"""Runs the Flask example of docs/guides/lambda.md inside an outer application context.

peers_recipes.py takes the same example through each kind of database failure.
"""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from flask import g

from shardlane import FailurePolicy, ParkingLot
from shardlane.consumer import Source, by_key, workers
from shardlane.kcl import adapter as kcl
from shardlane.parking.stores import MemoryParkingStore
from tests.e2e.docs.blocks import named
from tests.e2e.docs.deployed_recipes import (
    BATCH_SIZE,
    MAX_RETRIES,
    Function,
    copy_recipe,
    ports,
    shop,
)
from tests.shardlane.consumer.realtime import Stream, running
from tests.shardlane.kcl.fake_engine import Engine
from tests.support.database_servers import wait_until
from tests.support.parking_function import NO_WAIT
from tests.support.stepped_clock import SteppedClock

__all__ = ["ports", "shop"]

pytestmark = pytest.mark.parametrize("server", ["postgresql"])

NUMBERS, KEYS, BAD = list(range(200)), 20, 107
ORDERS = [(str(n % KEYS), json.dumps({"id": n, "cents": None if n == BAD else 1})) for n in NUMBERS]
WAITING = NUMBERS[BAD::KEYS]
"""The bad row, and the later rows of its key."""


@pytest.fixture
def names(shop, monkeypatch):
    shop.execute("alter table orders add position int generated always as identity")
    return copy_recipe("Flask-SQLAlchemy", shop, monkeypatch)


def charging_handler(names, shop):
    """Return the printed handler, which also changes an account just before it calls ``insert``."""
    shop.execute(f"insert into orders select -1 - n, 0 from generate_series(0, {BATCH_SIZE - 1}) n")

    def charge(record):
        g.account = names["db"].session.get(names["Order"], -1 - record.json()["id"])
        g.account.cents = 1

    names["charge"] = charge
    handler = "".join(named("flask-insert").text.partition("def record_handler")[1:])
    return handler.replace("insert(", "charge(record); insert(")


def charged(shop):
    return shop.execute("select sum(cents) from orders where id < 0")[0]


@pytest.mark.parametrize("policy", ["park", "stop"])
@pytest.mark.parametrize("count", [1, 4])
@pytest.mark.parametrize("is_async", [False, True])
def test_handler_commits_its_changes_outside_insert(names, shop, is_async, count, policy):
    handler = charging_handler(names, shop)
    if is_async:  # The other tasks run between the change and the commit.
        handler = "import asyncio\nasync " + handler.replace(";", "; await asyncio.sleep(0);")
    exec(handler, names)
    function = Function(shop, names | {"workers": count}, policy, "plain", names["app"].app_context)
    function.deliver(BATCH_SIZE, MAX_RETRIES)
    assert (charged(shop), function.lost(), function.errors) == (BATCH_SIZE, set(), [])


@pytest.mark.parametrize(("is_in_insert", "kept"), [(True, 0), (False, BATCH_SIZE)])
def test_one_worker_needs_no_context_but_one_in_insert_loses_changes(
    names, shop, is_in_insert, kept
):
    context, insert = names["app"].app_context, names["insert"]

    def insert_in_context(rows):
        with context():
            insert(rows)

    exec(charging_handler(names, shop).replace("with app.app_context()", "if True"), names)
    names |= {"workers": 1, "insert": insert_in_context if is_in_insert else insert}
    function = Function(shop, names, around_batch=context)
    function.deliver(BATCH_SIZE, MAX_RETRIES)
    assert (charged(shop), function.position, function.errors) == (kept, BATCH_SIZE, [])


def one_worker(names, shop, handle, policy, rolls_back):
    """Return a function whose calls share a context that was entered at import."""

    def record_handler(record):
        try:
            handle(record)
        except Exception:
            if rolls_back:
                names["db"].session.rollback()
            raise

    names |= {"workers": 1, "record_handler": record_handler}
    shop.stack.enter_context(names["app"].app_context())
    return Function(shop, names, policy)


@pytest.mark.parametrize("policy", ["park", "drop"])
@pytest.mark.parametrize("rolls_back", [True, False])
def test_bad_row_fails_one_workers_healthy_rows_unless_it_rolls_back(
    names, shop, rolls_back, policy
):
    bad = 5
    function = one_worker(
        names, shop, lambda record: names["insert"]([record.json()]), policy, rolls_back
    )
    function.payloads[bad] = {"id": bad, "cents": None}
    function.deliver(BATCH_SIZE)
    healthy = [n for n in range(BATCH_SIZE if rolls_back else bad) if n != bad]
    assert shop.committed() == healthy
    assert function.has_seen("PendingRollbackError") is not rolls_back
    if policy == "park":
        assert (function.parked() == {bad}) is rolls_back


@pytest.mark.parametrize("policy", ["park", "stop"])
@pytest.mark.parametrize("rolls_back", [True, False])
def test_failed_calls_change_is_committed_by_the_next_call_unless_it_rolls_back(
    names, shop, rolls_back, policy
):
    shop.execute("insert into orders values (-1, 0)")
    failing = {5}

    def charge(record):
        names["db"].session.get(names["Order"], -1).cents += 1
        if record.json()["id"] in failing:
            failing.clear()
            raise ValueError("the payment service failed")
        names["insert"]([record.json()])

    function = one_worker(names, shop, charge, policy, rolls_back)
    function.deliver(BATCH_SIZE, MAX_RETRIES)
    assert shop.committed() == list(range(-1, BATCH_SIZE))
    assert charged(shop) == BATCH_SIZE + (0 if rolls_back else 1)


class Incident:
    """A bad row that the database accepts after ``repair``."""

    def __init__(self, names, shop, policy):
        self._handler, self._shop, self._parks = names["record_handler"], shop, policy == "park"
        self._store, self._has_failed = MemoryParkingStore(), False
        lot = [ParkingLot(consumer="billing", store=self._store)] * self._parks
        self.policy = getattr(FailurePolicy, policy)(*lot, backoff=NO_WAIT)

    def handle(self, record):
        try:
            self._handler(record)
        except Exception:
            self._has_failed = True
            raise

    def _parked(self):
        keys = self._store.keys("billing")
        return sum(len(self._store.parked("billing", key.key_hash)) for key in keys)

    def has_begun(self):
        return self._parked() == len(WAITING) if self._parks else self._has_failed

    def repair(self):
        assert set(self._shop.committed()).isdisjoint(WAITING)
        self._shop.execute(self._shop.accept_null)

    def has_ended(self):
        return self._shop.committed() == NUMBERS and not self._parked()


def assert_committed_in_order(shop):
    rows = shop.execute(f"select id from orders order by mod(id, {KEYS}), position")
    assert rows == sorted(NUMBERS, key=lambda number: number % KEYS)


@pytest.mark.parametrize("policy", ["park", "stop"])
@pytest.mark.parametrize(
    "settings", [{}, {"source": Source.fan_out("billing")}], ids=["polling", "fan-out"]
)
def test_worker_in_a_flask_command_commits_every_row(names, shop, settings, policy):
    incident, stream = Incident(names, shop, policy), Stream(shards=4)
    for key, data in ORDERS:
        stream.put(data.encode(), key, shard=int(key) % 4)
    subscription = stream.subscription(on_failure=incident.policy, **settings)

    async def main():
        run = subscription.run(incident.handle, workers(8, by_key))
        async with running(subscription, run) as until:
            await until(incident.has_begun)
            incident.repair()
            if policy == "park":
                await subscription.redrive([str(BAD % KEYS)])
            await until(incident.has_ended)

    @names["app"].cli.command()
    def consume():
        asyncio.run(main())

    assert names["app"].test_cli_runner().invoke(consume, catch_exceptions=False).exit_code == 0
    assert_committed_in_order(shop)


@pytest.mark.parametrize("policy", ["park", "stop"])
@pytest.mark.parametrize("count", [1, 8])
def test_kcl_adapter_and_its_redrive_thread_commit_every_row(
    names, shop, monkeypatch, count, policy
):
    monkeypatch.setattr(kcl, "_stopping", threading.Event())
    monkeypatch.setattr(kcl, "REDRIVE_S", 0.05)
    incident, clock = Incident(names, shop, policy), SteppedClock()
    settings = {"workers": count, "on_failure": incident.policy, "clock": clock}

    def consume():
        with names["app"].app_context():
            Engine(kcl.KeyedRecordProcessor("orders", incident.handle, **settings)).deliver(ORDERS)

    with ThreadPoolExecutor(1) as pool:
        try:
            consuming = pool.submit(consume)
            wait_until(incident.has_begun)
            incident.repair()
            consuming.result(120)
            clock.now_s += 7_200
            wait_until(incident.has_ended)
        finally:
            kcl.stop()
    assert_committed_in_order(shop)
