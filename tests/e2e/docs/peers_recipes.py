"""Runs each database example of docs/guides/lambda.md, as printed, through each kind of failure.

The servers are PostgreSQL, PostgreSQL behind PgBouncer in transaction mode, and MariaDB.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import django.db
import pytest
from psycopg_pool.base import AttemptWithBackoff
from sqlalchemy import NullPool, create_engine
from sqlalchemy.event import listens_for
from sqlalchemy.orm import Session

from tests.e2e.docs.blocks import named
from tests.e2e.docs.database_faults import USER, MariaDB
from tests.e2e.docs.database_recipes import OrderRow, django_connected
from tests.e2e.docs.database_relay import COMMIT, INSERT
from tests.e2e.docs.deployed_recipes import (
    BATCH_SIZE,
    BLOCKS,
    MAX_RETRIES,
    VICTIM,
    Function,
    copy_recipe,
    ports,
    printed_options,
    shop,
)
from tests.support.database_servers import wait_until

__all__ = ["ports", "shop"]

RECIPES = [
    *((name, on) for on in ("postgresql", "pgbouncer") for name in BLOCKS if name != "PyMySQL"),
    *((name, "mariadb") for name in ("PyMySQL", "SQLAlchemy Core", "SQLAlchemy ORM")),
    *((f"SQLAlchemy {name} with psycopg 2", "postgresql") for name in ("Core", "ORM")),
    ("Flask-SQLAlchemy", "mariadb"),
    ("Flask-SQLAlchemy with psycopg 2", "postgresql"),
]


# --- the events ---------------------------------------------------------------------------------
# Each begins before the second batch. After some deliveries, it checks its effect and ends.


@contextmanager
def bad_row(function, shop):
    function.payloads[VICTIM] = {"id": VICTIM, "cents": None}
    yield
    assert function.parked() == {VICTIM} or function.position == VICTIM
    assert VICTIM not in shop.committed()
    shop.execute(shop.accept_null)


@contextmanager
def rejected_row(how, message, function, shop):
    with shop.rejecting(VICTIM, how):
        yield
        assert function.has_seen(message)
        assert VICTIM not in shop.committed()


@contextmanager
def invalid_payload(function, shop):
    function.payloads[VICTIM] = b"{"
    yield
    assert function.parked() == {VICTIM} or function.position == VICTIM
    assert set(range(2 * BATCH_SIZE)) - set(shop.committed()) == {VICTIM}


@contextmanager
def cut(statement, function, shop, **when):
    shop.relay.cut_at(statement, **when)
    yield
    assert shop.relay.has_cut
    assert function.errors


@contextmanager
def cut_between_batches(function, shop):
    shop.end_sessions()
    shop.relay.cut_all()
    yield


@contextmanager
def deadlock(function, shop):
    with shop.deadlock_at(VICTIM):
        yield
    assert function.errors


@contextmanager
def failover(function, shop):
    shop.demote()
    yield
    assert function.has_seen("read.only")
    shop.promote()


REJECTED_ROWS = {
    "failed CHECK": (partial(rejected_row, "check", "constraint .rejected"), "plain"),
    "invalid date": (partial(rejected_row, "date", "2026-02-30"), "plain"),
    "exception in a trigger": (partial(rejected_row, "raise", "rejected"), "plain"),
}
"""Some drivers raise OperationalError or InternalError for these, as they do in an outage."""
EVENTS = {
    **REJECTED_ROWS,
    "bad row": (bad_row, "plain"),
    "bad row in a bulk call": (bad_row, "bulk-handler"),
    "PartialFailure": (invalid_payload, "bulk-dead-letter"),
    "cut during a call": (partial(cut, INSERT, count=VICTIM - BATCH_SIZE), "plain"),
    "cut between batches": (cut_between_batches, "plain"),
    "deadlock": (deadlock, "plain"),
    "failed commit with idempotent_function": (partial(cut, COMMIT), "idempotent"),
    "commit succeeds but raises": (partial(cut, COMMIT, is_executed=True), "plain"),
    "writer becomes read-only": (failover, "plain"),
}
"""Each event, and the kind of handler or the name of a bulk handler in the guide."""


def go_through(event, function, shop):
    function.deliver(BATCH_SIZE, MAX_RETRIES)
    assert shop.committed() == list(range(BATCH_SIZE))
    with EVENTS[event][0](function, shop):
        function.deliver(2 * BATCH_SIZE, 3)
    function.deliver(2 * BATCH_SIZE, MAX_RETRIES - 3)
    function.redrive()


# --- the table ----------------------------------------------------------------------------------


def test_every_library_of_the_guide_is_tested():
    assert [*printed_options()] == [*BLOCKS]
    assert f"OPTIONS = {printed_options()['psycopg 3'].strip('`')}\n" in named("reconnect").text


@pytest.mark.parametrize("policy", ["park", "stop"])
@pytest.mark.parametrize(
    ("library", "server", "event"),
    [
        (library, server, event)
        for library, server in RECIPES
        for event, (_, kind) in EVENTS.items()
        # Powertools' decorator does not support async functions.
        if not (library.startswith("Async") and kind == "idempotent")
    ],
)
def test_recipe_commits_every_row(library, event, policy, shop, monkeypatch):
    function = Function(shop, copy_recipe(library, shop, monkeypatch), policy, EVENTS[event][1])
    check_every_row_is_committed(event, function, shop)


@pytest.mark.parametrize("policy", ["park", "stop"])
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize(("library", "server"), [x for x in RECIPES if "Flask" in x[0]])
def test_flask_recipe_commits_every_row_in_an_outer_context(
    library, event, policy, shop, monkeypatch
):
    names = copy_recipe(library, shop, monkeypatch)
    function = Function(shop, names, policy, EVENTS[event][1], names["app"].app_context)
    check_every_row_is_committed(event, function, shop)


def check_every_row_is_committed(event, function, shop):
    go_through(event, function, shop)
    assert function.lost() == set()
    invalid = {VICTIM} if event == "PartialFailure" else set()
    assert shop.committed() == sorted(set(range(2 * BATCH_SIZE)) - invalid)
    assert function.parked() <= invalid
    assert function.has_seen("deadlock") == (event == "deadlock")


@pytest.mark.parametrize("event", REJECTED_ROWS)
@pytest.mark.parametrize(("library", "server"), RECIPES)
def test_rejected_row_counts_as_a_bad_record(library, event, shop, monkeypatch):
    """`drop` would keep the record after an outage error, and commit it once the event ends."""
    function = Function(shop, copy_recipe(library, shop, monkeypatch), "drop")
    go_through(event, function, shop)
    assert shop.committed() == sorted(set(range(2 * BATCH_SIZE)) - {VICTIM})


@pytest.mark.parametrize("server", ["mariadb"])
def test_snapshot_conflict_counts_as_an_outage(shop, monkeypatch):
    names = copy_recipe("SQLAlchemy ORM", shop, monkeypatch)
    shop.execute("insert into orders values (0, 5)")
    rival = ["update orders set cents = 6"]

    @listens_for(names["engine"], "before_cursor_execute")
    def change_the_row_after_it_was_read(connection, cursor, statement, *_):
        cursor.execute("set innodb_snapshot_isolation = on")
        if statement.startswith("UPDATE") and rival:
            shop.execute(rival.pop())

    function = Function(shop, names, "drop")
    function.deliver(1, MAX_RETRIES)
    assert function.has_seen("Record has changed")
    assert shop.execute("select cents from orders") == [1]


@pytest.mark.parametrize("library", ["Django", "Async psycopg 3"])
@pytest.mark.parametrize("server", ["postgresql"])
def test_pool_recovers_from_a_long_outage(library, shop, monkeypatch):
    """The pool's backoff starts at the delay that it would reach late in an outage."""
    monkeypatch.setattr(AttemptWithBackoff, "INITIAL_DELAY", 256)
    function = Function(shop, copy_recipe(library, shop, monkeypatch), "drop")
    shop.execute(f"alter role {USER} nologin")
    function.deliver(1)
    assert function.position == 0
    shop.execute(f"alter role {USER} login")
    wait_until(lambda: function.deliver(1) or function.position == 1)
    assert shop.committed() == [0]


@pytest.mark.parametrize("event", [cut_between_batches, failover])
@pytest.mark.parametrize(("library", "server"), [x for x in RECIPES if x[1] != "pgbouncer"])
def test_one_failure_replaces_every_connection(library, event, shop, monkeypatch):
    """On a quiet shard, one failure for each connection of a pool would use up the retries."""
    function = Function(shop, copy_recipe(library, shop, monkeypatch), "stop")
    function.deliver(BATCH_SIZE, MAX_RETRIES)
    if event is failover:
        shop.demote()
        shop.promote()
    else:
        shop.end_sessions()
    function.deliver(BATCH_SIZE + 1, 2)
    assert shop.committed() == list(range(BATCH_SIZE + 1))


@pytest.mark.parametrize(("library", "server"), [x for x in RECIPES if x[1] == "pgbouncer"])
def test_several_clients_share_pgbouncer(library, shop, monkeypatch):
    functions = [Function(shop, copy_recipe(library, shop, monkeypatch)) for _ in range(4)]

    def consume(index):
        functions[index].position = index * BATCH_SIZE
        functions[index].deliver((index + 1) * BATCH_SIZE, MAX_RETRIES)

    with ThreadPoolExecutor(len(functions)) as pool:
        list(pool.map(consume, range(len(functions))))
    assert shop.committed() == list(range(len(functions) * BATCH_SIZE))
    assert not any(each.has_seen("prepared statement") for each in functions)


@pytest.mark.parametrize(("library", "server"), [x for x in RECIPES if x[1] != "mariadb"])
def test_statement_timeout_ends_the_wait_for_a_lock(library, shop, monkeypatch):
    shop.execute(named("statement-timeout").text)
    function = Function(shop, copy_recipe(library, shop, monkeypatch), "drop")
    shop.execute("begin", "lock table orders")
    function.deliver(1)
    shop.execute("rollback")
    assert (function.position, function.has_seen("statement timeout")) == (0, True)
    function.deliver(1, MAX_RETRIES)
    assert shop.committed() == [0]


# --- what the guide warns of --------------------------------------------------------------------


def with_savepoints(library, shop):
    """Return a handler with a savepoint, and the transaction around its batch."""
    if library == "Django":
        order = shop.stack.enter_context(django_connected(shop.url("postgresql"), {}))
        write, savepoint = order.objects.update_or_create, django.db.transaction.atomic

        def around_batch():
            django.db.connection.close_if_unusable_or_obsolete()
            return django.db.transaction.atomic()
    else:
        scheme = "mysql+pymysql" if isinstance(shop, MariaDB) else "postgresql+psycopg"
        engine = create_engine(shop.url(scheme), poolclass=NullPool)
        session = shop.stack.enter_context(Session(engine))
        savepoint, around_batch = session.begin_nested, session.begin

        def write(**row):
            session.merge(OrderRow(**row))

    def record_handler(record):
        with savepoint():
            write(**record.json())

    return {"record_handler": record_handler, "workers": 1}, around_batch


@pytest.mark.parametrize(
    ("library", "server", "event", "lost"),
    [
        ("Django", "postgresql", "bad row", 0),
        ("Django", "postgresql", "cut during a call", 19),
        ("Django", "postgresql", "failed commit with idempotent_function", BATCH_SIZE),
        ("SQLAlchemy ORM", "mariadb", "bad row", 0),
        ("SQLAlchemy ORM", "mariadb", "deadlock", 20),
        ("SQLAlchemy ORM", "mariadb", "failed commit with idempotent_function", BATCH_SIZE),
        ("SQLAlchemy ORM", "postgresql", "failed commit with idempotent_function", BATCH_SIZE),
    ],
)
def test_savepoints_survive_only_a_bad_row(library, event, lost, shop):
    names, around_batch = with_savepoints(library, shop)
    function = Function(shop, names, "park", EVENTS[event][1], around_batch)
    go_through(event, function, shop)
    assert len(function.lost()) == lost


@pytest.mark.parametrize("server", ["postgresql"])
def test_django_recipe_refuses_a_transaction_around_the_batch(shop, monkeypatch):
    names = copy_recipe("Django", shop, monkeypatch) | {"workers": 1}
    function = Function(shop, names, "stop", around_batch=django.db.transaction.atomic)
    function.deliver(BATCH_SIZE)
    assert (function.position, function.has_seen("durable")) == (0, True)
