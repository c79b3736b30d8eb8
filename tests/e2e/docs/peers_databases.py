"""Shows on a PostgreSQL server how a transaction that handler calls share is found and reported."""

import re
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial

import pg8000.dbapi
import psycopg
import psycopg2
import pytest
from django.db import connection as connection_of_django
from django.db import transaction
from psycopg_pool import ConnectionPool
from sqlalchemy import NullPool, create_engine, make_url
from sqlalchemy.orm import Session

from bench.databases import HOST
from shardlane.consumer import by_key, workers
from tests.e2e.docs.blocks import named
from tests.e2e.docs.database_faults import PostgreSQL
from tests.e2e.docs.database_recipes import OrderRow, django_connected, documented_test, function_of
from tests.support.aborted_transaction import reports
from tests.support.database_servers import postgresql
from tests.support.entries import Context, reported, sequence
from tests.support.parking_function import event_from

LIBRARIES = ["psycopg 3", "psycopg 2", "SQLAlchemy Core", "SQLAlchemy ORM", "Django"]
INSERT = "insert into orders values (%(id)s, %(cents)s)"


@pytest.fixture(scope="module")
def port():
    with postgresql() as number:
        yield number


@pytest.fixture
def shop(port, monkeypatch):
    with ExitStack() as stack:
        shop = PostgreSQL(stack, port)
        monkeypatch.setenv("DATABASE_URL", shop.url("postgresql+psycopg"))
        yield shop


def connect(driver, shop):
    connection = driver.connect(host=HOST, port=shop.port, user="postgres")
    return shop.stack.enter_context(closing(connection))


@contextmanager
def commit_afterwards(connection):
    try:
        yield
    except Exception:
        connection.rollback()
        raise
    connection.commit()


def client_of(library, shop):
    """Return a function that writes an order, and one that opens a transaction."""
    if library.startswith("psycopg"):
        connection = connect(psycopg if library == "psycopg 3" else psycopg2, shop)
        return partial(connection.cursor().execute, INSERT), partial(commit_afterwards, connection)
    if library == "Django":
        model = shop.stack.enter_context(django_connected(shop.url("postgresql"), {}))

        def create(order):
            # An event loop has its own connection, which the test's thread cannot find later.
            shop.stack.callback(connection_of_django.connection.close)
            model.objects.create(**order)

        return create, transaction.atomic
    engine = create_engine(shop.url("postgresql+psycopg"), poolclass=NullPool)
    if library == "SQLAlchemy Core":
        connection = shop.stack.enter_context(engine.connect())
        return partial(connection.exec_driver_sql, INSERT), connection.begin
    session = shop.stack.enter_context(Session(engine))

    def write(order):
        session.add(OrderRow(**order))
        session.flush()

    return write, session.begin


def function_with(library, shop, *, is_shared):
    write, begin = client_of(library, shop)

    def handler(record):
        with nullcontext() if is_shared else begin():
            write(record.json())

    return function_of(handler, begin if is_shared else nullcontext)


@pytest.mark.parametrize("library", LIBRARIES)
def test_shared_transaction_loses_rows_and_is_reported(library, shop, caplog):
    function = function_with(library, shop, is_shared=True)
    for start in (0, 5):
        numbers = range(start, start + 5)
        orders = [(str(n), {"id": n, "cents": None if n == 8 else 1}) for n in numbers]
        assert reported(function(event_from(orders, start), Context(600_000))) is None
    assert shop.committed() == [0, 1, 2, 3, 4]
    (message,) = reports(caplog)
    assert f"sequence numbers {sequence(5)} to {sequence(9)}" in message


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("is_shared", [False, True])
def test_documented_test_fails_only_for_a_shared_transaction(
    library, is_shared, shop, kinesis_mapping, monkeypatch, caplog
):
    test = documented_test(function_with(library, shop, is_shared=is_shared), monkeypatch)
    with pytest.raises(AssertionError) if is_shared else nullcontext():
        test(partial(kinesis_mapping, timeout_s=600))
    assert shop.committed() == ([] if is_shared else [1, 3])
    assert len(reports(caplog)) == is_shared


@pytest.mark.parametrize("driver", [psycopg, psycopg2, pg8000.dbapi], ids=lambda x: x.__name__)
def test_worker_reports_a_connection_without_rollback(driver, shop, kinesis_worker, caplog):
    connection = connect(driver, shop)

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


def test_the_workers_database_url_takes_the_rest_from_the_pg_variables(shop, monkeypatch):
    full = make_url(shop.url("postgresql"))
    parts = {"HOST": full.host, "PORT": full.port, "USER": full.username, "DATABASE": full.database}
    for name, value in parts.items():
        monkeypatch.setenv(f"PG{name}", str(value))
    url = re.search(r'"DATABASE_URL": "(.+)"', named("worker-own-database").text)[1]
    with create_engine(url, poolclass=NullPool).begin() as connection:
        connection.exec_driver_sql(INSERT, {"id": 1, "cents": 100})
    with ConnectionPool("postgresql://", open=True) as pool, pool.connection() as connection:
        connection.execute(INSERT, {"id": 2, "cents": 100})
    assert shop.committed() == [1, 2]
    with pytest.raises(psycopg.ProgrammingError):
        psycopg.connect(url)
