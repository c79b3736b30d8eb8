"""Runs the database recipes of docs/guides/lambda.md on a PostgreSQL server on loopback."""

import os
import re
import sys
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace

import django
import django.db
import pg8000.dbapi
import psycopg
import psycopg2
import pytest
from django.conf import settings
from django.db import models, transaction
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import Session

from bench.databases import HOST
from shardlane import FailurePolicy, KeyedBatchProcessor, Record
from shardlane.consumer import by_key, workers
from tests.e2e.docs.blocks import ROOT
from tests.e2e.docs.database_recipes import (
    SCHEMA,
    OrderRow,
    documented_test,
    function_of,
    run_block,
)
from tests.support.aborted_transaction import reports
from tests.support.entries import Context, reported, sequence
from tests.support.parking_function import Deployment, event_from
from tests.support.postgresql import postgresql

GUIDE = (ROOT / "docs/guides/lambda.md").read_text("utf-8")
RECIPES = dict(re.findall(r"^\| ([^|,]+)[^|]* \| `(with [^`]+:)`", GUIDE, re.M))
"""The ``with`` statement of each library in the guide's table."""
INSERT = "insert into orders values (%(id)s, %(cents)s)"
ROWS, BATCH_SIZE, BAD = 300, 100, {50, 199, 200}
HEALTHY = sorted(set(range(ROWS)) - BAD)
TIMEOUT_MS = 600_000


def recipe(marker):
    """Run a block of the guide after the one that defines its constants."""
    names = {"os": os, "Record": Record, "KeyedBatchProcessor": KeyedBatchProcessor}
    names = run_block("lambda.md", "TIMEOUTS = ", policy=FailurePolicy.stop(), **names)
    return run_block("lambda.md", marker, **names)


@pytest.fixture(scope="module")
def port():
    with postgresql() as number:
        yield number


@pytest.fixture(scope="module")
def order_model(port):
    options = re.search(r"`OPTIONS` to\s`([^`]+)`", GUIDE)[1]
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
    database |= {"HOST": HOST, "PORT": port, "OPTIONS": eval(options, recipe("TIMEOUTS = "))}
    settings.configure(DATABASES={"default": database | {"CONN_HEALTH_CHECKS": True}})
    django.setup()

    class Order(models.Model):
        id = models.IntegerField(primary_key=True)
        cents = models.IntegerField()

        class Meta:
            app_label, db_table = "shop", "orders"

    return Order


class Shop:
    """An empty table, and clients that are closed after the test."""

    def __init__(self, port, order_model, stack):
        self.address = {"host": HOST, "port": port, "user": "postgres"}
        self.url = f"postgresql+psycopg://postgres@{HOST}:{port}/postgres"
        self.order_model, self.stack = order_model, stack
        self.observer = self.connect(psycopg, autocommit=True)
        self.observer.execute("drop table if exists orders")
        self.observer.execute(SCHEMA)

    def connect(self, driver, **options):
        return self.stack.enter_context(closing(driver.connect(**self.address, **options)))

    def committed(self):
        return [row[0] for row in self.observer.execute("select id from orders order by id")]

    def drop_connections(self):
        """End every other session, as a failover does."""
        self.observer.execute(
            "select pg_terminate_backend(pid, 60000) from pg_stat_activity "
            "where pid != pg_backend_pid() and backend_type = 'client backend'"
        )


@pytest.fixture
def shop(port, order_model, monkeypatch):
    monkeypatch.setitem(sys.modules, "shop.models", SimpleNamespace(Order=order_model))
    with ExitStack() as stack:
        shop = Shop(port, order_model, stack)
        monkeypatch.setenv("DATABASE_URL", shop.url)
        yield shop
        django.db.connection.close()
        django.db.connection.close_pool()


def deliver(function, rows=ROWS, batch_size=BATCH_SIZE, bad=BAD, first=0):
    for start in range(first, first + rows, batch_size):
        numbers = range(start, start + batch_size)
        orders = [(str(n), {"id": n, "cents": None if n in bad else 1}) for n in numbers]
        assert reported(function(event_from(orders, start), Context(TIMEOUT_MS))) is None


# --- a transaction in each call -----------------------------------------------------------------


@contextmanager
def commit_afterwards(connection):
    yield
    connection.commit()


def client_of(library, shop, *, autocommit=False):
    """Return the names that a handler uses, its write, and a transaction around the batch."""
    if library.startswith("psycopg"):
        driver = psycopg if library == "psycopg 3" else psycopg2
        connection = shop.connect(driver)
        connection.autocommit = autocommit and driver is psycopg
        write = "connection.cursor().execute(INSERT, order)"
        return {"connection": connection}, write, partial(commit_afterwards, connection)
    engine = create_engine(shop.url, poolclass=NullPool)
    if library == "SQLAlchemy Core":
        connection = shop.stack.enter_context(engine.connect())
        write = "connection.exec_driver_sql(INSERT, order)"
        return {"engine": engine, "connection": connection}, write, connection.begin
    if library == "SQLAlchemy ORM":
        session = shop.stack.enter_context(Session(engine))
        write = "session.add(OrderRow(**order)); session.flush()"
        return {"session": session, "OrderRow": OrderRow}, write, session.begin
    names = {"transaction": transaction, "Order": shop.order_model}
    return names, "Order.objects.create(**order)", transaction.atomic


def handler_of(names, write, block="if True:"):
    names = names | {"INSERT": INSERT}
    exec(f"def handler(record):\n order = record.json()\n {block}\n  {write}", names)
    return names["handler"]


def test_guide_has_a_recipe_for_each_library():
    assert [*RECIPES] == ["psycopg 3", "psycopg 2", "SQLAlchemy Core", "SQLAlchemy ORM", "Django"]


@pytest.mark.parametrize(
    ("library", "commits_after_batch"),
    [(each, True) for each in RECIPES] + [(each, False) for each in RECIPES if "ORM" not in each],
)
def test_recipe_commits_every_healthy_row(library, commits_after_batch, shop, caplog):
    names, write, around_batch = client_of(library, shop, autocommit=True)
    app, handler = Deployment(), handler_of(names, write, RECIPES[library])
    inner = app.function(handler).__wrapped__

    @app.processor.entrypoint
    def function(event, context):
        with around_batch() if commits_after_batch else nullcontext():
            return inner(event, context)

    deliver(function)
    assert (shop.committed(), set(map(int, app.parked()))) == (HEALTHY, BAD)
    shop.observer.execute("alter table orders alter cents drop not null, add check (id != 199)")
    app.redrive(function)
    assert (shop.committed(), app.parked()) == ([n for n in range(ROWS) if n != 199], {"199": 1})
    assert reports(caplog) == []


@pytest.mark.parametrize("library", RECIPES)
def test_shared_transaction_loses_rows_and_is_reported(library, shop, caplog):
    names, write, around_batch = client_of(library, shop)
    deliver(function_of(handler_of(names, write), around_batch), rows=10, batch_size=5, bad={8})
    assert shop.committed() == [0, 1, 2, 3, 4]
    (message,) = reports(caplog)
    assert f"sequence numbers {sequence(5)} to {sequence(9)}" in message


@pytest.mark.parametrize("library", RECIPES)
@pytest.mark.parametrize("is_shared", [False, True])
def test_documented_test_fails_only_for_a_shared_transaction(
    library, is_shared, shop, kinesis_mapping, monkeypatch, caplog
):
    monkeypatch.setenv("DJANGO_ALLOW_ASYNC_UNSAFE", "true")
    names, write, around_batch = client_of(library, shop, autocommit=not is_shared)
    handler = handler_of(names, write, "if True:" if is_shared else RECIPES[library])
    test = documented_test(function_of(handler, around_batch), monkeypatch)
    with pytest.raises(AssertionError) if is_shared else nullcontext():
        test(partial(kinesis_mapping, timeout_s=600))
    assert shop.committed() == ([] if is_shared else [1, 3])
    assert len(reports(caplog)) == is_shared


@pytest.mark.parametrize("driver", [psycopg, psycopg2, pg8000.dbapi], ids=lambda x: x.__name__)
def test_worker_reports_a_connection_without_rollback(driver, shop, kinesis_worker, caplog):
    connection = shop.connect(driver)

    def handler(record):
        connection.cursor().execute("insert into orders values (%s, %s)", record.json())
        connection.commit()

    trial = kinesis_worker(handler, workers(4, by_key))
    trial.put([0, 1], "0")
    trial.settle()
    trial.put_all([([n, None if n == 1 else 1], str(n)) for n in range(1, 20)])
    trial.run(90)
    assert 0 in shop.committed()
    assert len(reports(caplog)) == 2


# --- reconnecting and pools ---------------------------------------------------------------------


def deliver_until_settled(function, first):
    """Deliver one batch as Lambda does, from the first unsettled record on."""
    orders = [(str(n), {"id": n, "cents": 1}) for n in range(first + 40)]
    for _ in range(20):
        first = reported(function(event_from(orders[first:], first), Context(TIMEOUT_MS)))
        if first is None:
            return
    pytest.fail("the shard is blocked")


def test_handler_replaces_a_broken_connection(shop, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", shop.url.replace("+psycopg", ""))
    names, app = recipe("def connect()"), Deployment()
    shop.stack.callback(lambda: names["connect"]().close())
    function = app.function(names["record_handler"])
    deliver(function, rows=40, batch_size=40, bad={7})
    shop.drop_connections()
    deliver_until_settled(function, 40)
    assert (shop.committed(), app.parked()) == ([n for n in range(80) if n != 7], {"7": 1})
    assert names["connect"]().execute("show statement_timeout").fetchone() == ("5s",)


@pytest.mark.parametrize("marker", ["pool_pre_ping", "durable=True"], ids=["SQLAlchemy", "Django"])
def test_threads_of_all_batches_share_a_pool(marker, shop):
    shop.observer.execute("alter table orders add backend int default pg_backend_pid()")
    names, app = recipe(marker), Deployment(workers=16)
    if "engine" in names:
        shop.stack.callback(names["engine"].dispose)
    function = app.function(names["record_handler"])
    deliver(function, batch_size=10)
    assert (shop.committed(), set(map(int, app.parked()))) == (HEALTHY, BAD)
    (backends,) = shop.observer.execute("select count(distinct backend) from orders").fetchone()
    assert backends <= 16

    shop.drop_connections()
    deliver_until_settled(function, ROWS)
    app.redrive(function)  # A key can be parked while the pool replaces its connections.
    assert shop.committed() == [*HEALTHY, *range(ROWS, ROWS + 40)]
    assert set(map(int, app.parked())) == BAD
