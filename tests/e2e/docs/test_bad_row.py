"""Runs the database test of docs/guides/testing.md without a server.

After a failed flush, SQLAlchemy's ORM aborts its transaction on any database, including SQLite.
``peers_databases.py`` runs the same test on PostgreSQL.
"""

from functools import partial

import pytest
from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import Session

from tests.e2e.docs.database_recipes import SCHEMA, OrderRow, documented_test, function_of
from tests.support.aborted_transaction import reports


@pytest.fixture
def session(tmp_path, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", url := f"sqlite:///{tmp_path / 'orders.db'}")
    engine = create_engine(url, poolclass=NullPool)
    with engine.begin() as connection:
        connection.exec_driver_sql(SCHEMA)
    with Session(engine) as session:
        yield session


@pytest.fixture
def mapping(kinesis_mapping):
    return partial(kinesis_mapping, timeout_s=600)


def test_documented_test_passes_with_a_transaction_in_each_call(session, mapping, monkeypatch):
    def handler(record):
        with session.begin():
            session.merge(OrderRow(**record.json()))

    documented_test(function_of(handler), monkeypatch)(mapping)


def test_documented_test_fails_with_a_shared_transaction(session, mapping, monkeypatch, caplog):
    def handler(record):
        session.merge(OrderRow(**record.json()))
        session.flush()

    test = documented_test(function_of(handler, session.begin), monkeypatch)
    with pytest.raises(AssertionError):
        test(mapping)
    assert session.query(OrderRow).count() == 0
    assert len(reports(caplog)) == 1
