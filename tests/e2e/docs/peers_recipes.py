"""Runs each database example of docs/guides/lambda.md, as printed, through each kind of failure.

The servers are PostgreSQL, PostgreSQL behind PgBouncer in transaction mode, and MariaDB.
"""

import asyncio
import inspect
import os
import re
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace

import django.db
import psycopg2
import pymysql
import pytest
from aws_lambda_powertools.utilities.idempotency import (
    BasePersistenceLayer,
    IdempotencyConfig,
    idempotent_function,
)
from aws_lambda_powertools.utilities.idempotency.exceptions import (
    IdempotencyItemAlreadyExistsError,
)
from psycopg_pool.base import AttemptWithBackoff
from sqlalchemy import NullPool, create_engine
from sqlalchemy.event import listens_for
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session

from bench.databases import HOST
from shardlane import FailurePolicy, KeyedBatchProcessor, PartialFailure, Record
from tests.e2e.docs.blocks import named
from tests.e2e.docs.database_faults import USER, MariaDB, PostgreSQL
from tests.e2e.docs.database_recipes import OrderRow, django_connected, flask_shop
from tests.e2e.docs.database_relay import COMMIT, INSERT
from tests.support.database_servers import mariadb, pgbouncer, postgresql, wait_until
from tests.support.entries import Context, reported
from tests.support.parking_function import Deployment, event_from

BLOCKS = {
    "psycopg 3": [],
    "psycopg 2": [],
    "PyMySQL": [],
    "SQLAlchemy Core": ["sqlalchemy-core"],
    "SQLAlchemy ORM": ["sqlalchemy-core", "sqlalchemy-orm"],
    "Django": ["django-insert"],
    "Flask-SQLAlchemy": ["flask-insert"],
    "Async psycopg 3": ["async-pool"],
}
"""The examples that a user of each library copies after the first one."""
RECIPES = [
    *((name, on) for on in ("postgresql", "pgbouncer") for name in BLOCKS if name != "PyMySQL"),
    *((name, "mariadb") for name in ("PyMySQL", "SQLAlchemy Core", "SQLAlchemy ORM")),
    *((f"SQLAlchemy {name} with psycopg 2", "postgresql") for name in ("Core", "ORM")),
    ("Flask-SQLAlchemy", "mariadb"),
    ("Flask-SQLAlchemy with psycopg 2", "postgresql"),
]
POLICIES = {
    "park": None,
    "stop": lambda lot: FailurePolicy.stop(),
    "drop": lambda lot: FailurePolicy.drop(attempts=1),
}
BATCH_SIZE, VICTIM = 40, 60
"""The first batch is healthy. The event hits the second one, where possible at the victim."""
DATABASE_ERRORS = (django.db.Error, SQLAlchemyError)
MAX_RETRIES = 10
"""Under `stop`, Lambda discards the batch after this many."""


@pytest.fixture(scope="module")
def ports():
    with postgresql() as port, pgbouncer(port, USER) as proxy_port, mariadb() as mariadb_port:
        yield {"postgresql": [port], "pgbouncer": [port, proxy_port], "mariadb": [mariadb_port]}


@pytest.fixture
def shop(server, ports):
    with ExitStack() as stack:
        yield (MariaDB if server == "mariadb" else PostgreSQL)(stack, *ports[server])


# --- the recipes --------------------------------------------------------------------------------


def run(block, names):
    exec(named(block).text, names)


def printed_options():
    """Return the connection options of each library, as the guide's table prints them."""
    return dict(re.findall(r"(?m)^\| \[(.+?)\]\S+ \| (.+) \|$", named("connection-options").text))


def options_of(library):
    return eval(printed_options()[library].strip("`"))


def copy_recipe(library, shop, monkeypatch):
    """Execute the library's examples with the changes that the guide names. Return their names."""
    names = {"os": os, "Record": Record, "PartialFailure": PartialFailure}
    names |= {"KeyedBatchProcessor": KeyedBatchProcessor, "policy": FailurePolicy.stop()}
    run("insert-handler", names)
    run("reconnect", names)
    scheme = "postgresql+psycopg" if "SQLAlchemy" in library else "postgresql"
    library, has_psycopg2, _ = library.partition(" with psycopg 2")
    if has_psycopg2:
        scheme = "postgresql+psycopg2"
    if has_psycopg2 or library == "psycopg 2":
        names |= {"psycopg": psycopg2, "OPTIONS": options_of("psycopg 2")}
    if isinstance(shop, MariaDB):
        ending = re.search(r"`(on duplicate .+?)`", named("other-drivers").text)[1]
        login = {"host": HOST, "port": shop.relay.port, "user": USER, "database": shop.database}
        driver = SimpleNamespace(connect=lambda url, **options: pymysql.connect(**login, **options))
        names |= {"psycopg": driver, "OPTIONS": options_of("PyMySQL")}
        scheme, names["INSERT"] = "mysql+pymysql", re.sub("on conflict.*", ending, names["INSERT"])
    if library == "Django":
        order = shop.stack.enter_context(django_connected(shop.url(scheme), options_of(library)))
        monkeypatch.setitem(sys.modules, "shop.models", SimpleNamespace(Order=order))
    monkeypatch.setitem(sys.modules, "shop.tables", SimpleNamespace(Order=OrderRow))
    monkeypatch.setenv("DATABASE_URL", shop.url(scheme))
    if library == "Flask-SQLAlchemy":
        monkeypatch.setitem(sys.modules, "shop", copy_flask_setup(names))
    for block in BLOCKS[library]:
        run(block, names)
    names["workers"] = 16 if BLOCKS[library] else 1
    close_afterwards(names, shop.stack)
    return names


def copy_flask_setup(names):
    """Copy the undecorated listener, and return a Flask app with the printed engine's options."""
    core = named("sqlalchemy-core").text
    exec(re.search(r"(?s)def replace_connections.*?\n\n", core)[0], names)
    call = re.search(r"(?s)create_engine\(.*?\)", core)[0]
    return eval(call, names | {"create_engine": flask_shop})


def close_afterwards(names, stack):
    pool_for, pools = names.get("pool_for"), {}
    names["pool_for"] = lambda loop: pools.setdefault(loop, pool_for(loop))

    @stack.callback
    def close():
        for loop, pool in pools.items():
            loop.run_until_complete(pool.close())
        if "engine" in names:
            names["engine"].dispose()
        if names["connect"].cache_info().currsize:
            names["connect"]().close()


def bulk_handler(names, block):
    """Return a bulk handler of the guide that calls the recipe's ``insert``."""
    own = names | {"dead_letter": lambda record: ValueError("not JSON")}
    run(block, own)
    if not inspect.iscoroutinefunction(insert := names["insert"]):
        own["insert"] = insert
        context = names["app"].app_context if "app" in names else nullcontext

        def write_in_context(records):
            with context():
                own["write_orders"](records)

        return write_in_context

    async def write_orders(records):  # The guide prints only synchronous ones.
        loop = asyncio.get_running_loop()
        own["insert"] = lambda rows: asyncio.run_coroutine_threadsafe(insert(rows), loop).result()
        await asyncio.to_thread(own["write_orders"], records)

    return write_orders


class MemoryPersistence(BasePersistenceLayer):
    def __init__(self, items):
        super().__init__()
        self._items = items

    def _get_record(self, idempotency_key):
        return self._items[idempotency_key]

    def _put_record(self, data_record):
        if self._items.setdefault(data_record.idempotency_key, data_record) is not data_record:
            raise IdempotencyItemAlreadyExistsError

    def _update_record(self, data_record):
        self._items[data_record.idempotency_key] = data_record

    def _delete_record(self, data_record):
        del self._items[data_record.idempotency_key]


def idempotent(handler):
    config = IdempotencyConfig(event_key_jmespath="eventID")
    config.register_lambda_context(Context(600_000))
    store = MemoryPersistence({})
    return idempotent_function(
        handler, data_keyword_argument="record", config=config, persistence_store=store
    )


class Function:
    """A deployed recipe, and the position of its shard."""

    def __init__(self, shop, names, policy="park", kind="plain", around_batch=nullcontext):
        self.shop, self.position, self.payloads, self.errors = shop, 0, {}, []
        handler, settings = names["record_handler"], {"workers": names["workers"]}
        if kind == "idempotent":
            handler = idempotent(handler)
        elif kind != "plain":
            handler = bulk_handler(names, kind)
            settings |= {"bulk_size": 500, "unique_keys": True}
        self.app = Deployment(policy=POLICIES[policy], **settings)
        inner = self.app.function(handler).__wrapped__

        def lambda_handler(event, context):
            with around_batch():
                return inner(event, context)

        self._function = self.app.processor.entrypoint(lambda_handler)

    def deliver(self, end, deliveries=1):
        """Deliver the records before ``end`` as Lambda does, which retries after an error too."""
        for _ in range(deliveries):
            if self.position == end:
                return
            numbers = range(self.position, end)
            orders = [(str(n), self.payloads.get(n, {"id": n, "cents": 1})) for n in numbers]
            try:
                first = reported(self._function(event_from(orders, numbers[0]), Context(600_000)))
            except DATABASE_ERRORS as error:
                self.errors.append(str(error))
            else:
                self.position = end if first is None else first
                outcome = self.app.processor.outcome
                self.errors += [each.reason for each in outcome.first_failures]
                self.errors += filter(None, [outcome.recovered_reason])

    def redrive(self):
        for _ in range(MAX_RETRIES):
            if self.parked():
                self.app.redrive(self._function)

    def parked(self):
        return set(map(int, self.app.parked()))

    def lost(self):
        """Return the records that are acknowledged, but neither committed nor parked."""
        return set(range(self.position)) - set(self.shop.committed()) - self.parked()

    def has_seen(self, text):
        return any(re.search(text, each, re.I) for each in self.errors)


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
