"""Deploys a database example of docs/guides/lambda.md, as printed, with a real server."""

import asyncio
import inspect
import os
import re
import sys
from contextlib import ExitStack, nullcontext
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
from sqlalchemy.exc import SQLAlchemyError

from bench.databases import HOST
from shardlane import FailurePolicy, KeyedBatchProcessor, PartialFailure, Record
from tests.e2e.docs.blocks import named
from tests.e2e.docs.database_faults import USER, MariaDB, PostgreSQL
from tests.e2e.docs.database_recipes import OrderRow, django_connected, flask_shop
from tests.support.database_servers import mariadb, pgbouncer, postgresql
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
