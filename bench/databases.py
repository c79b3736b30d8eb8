"""Checks outage classification against real PostgreSQL, MariaDB and Redis servers.

Each server is started in a temporary directory on a loopback port. A handler writes valid and
invalid rows while the server is shut down, killed and made read-only. The check passes if exactly
the invalid rows are parked and every valid row is stored.

Install the servers first. On Debian, the packages are postgresql, mariadb-server and redis-server.
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

import psycopg
import pymysql  # type: ignore[import-untyped]
import redis
import sqlalchemy
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, Outage, ParkingLot, Record
from shardlane.parking.stores import MemoryParkingStore

HOST = "127.0.0.1"
ROWS = 100
TIMEOUT_S = 120
USER = "nobody" if os.geteuid() == 0 else None
"""The user that runs the servers, because PostgreSQL and MariaDB refuse to run as root."""


@dataclass(frozen=True, kw_only=True)
class Product:
    """The commands and statements of one database. ``{port}`` and ``{folder}`` are filled in."""

    initialize: str = ""
    serve: str
    shutdown: signal.Signals = signal.SIGTERM
    crash: signal.Signals = signal.SIGKILL
    connect: Callable[[int], Any]
    dialect: str = ""
    schema: Sequence[str] = ()
    insert: str = "insert into shop.orders (id, amount) values ({}, 1)"
    select: str = "select id from shop.orders"
    read_only: str
    writable: str
    invalid: Sequence[str]


_SCHEMA = (
    "create schema shop",
    "create table shop.orders (id int primary key, amount int not null check (amount > 0), "
    "day date, code varchar(3), details json, note text unique)",
)
_INVALID = [
    f"insert into shop.orders {rest}"
    for rest in (
        "(id, amount, day) values (-1, 1, '2024-02-31')",
        "(id, amount, code) values (-1, 1, 'too long')",
        "(id, amount, details) values (-1, 1, '{')",
        f"(id, amount, note) values (-1, 1, '{Random(0).randbytes(40_000).hex()}')",
        "(id, amount, unknown_column) values (-1, 1, 1)",
        "(id) values (-1)",
        "(id, amount) values (-1, 'many')",
        "(id, amount) values (-1, 99999999999)",
        "(id, amount) values (-1, 0)",
        "(id, amount) values (0, 1)",
    )
]
PRODUCTS = {
    "postgresql": Product(
        initialize="initdb --no-sync --no-locale -E UTF8 -A trust -U postgres -D {folder}/data",
        serve=f"postgres -D {{folder}}/data -h {HOST} -p {{port}} -k {{folder}} -F",
        shutdown=signal.SIGINT,
        crash=signal.SIGQUIT,
        connect=lambda port: psycopg.connect(host=HOST, port=port, user="postgres"),
        dialect="postgresql+psycopg",
        schema=_SCHEMA,
        read_only="set default_transaction_read_only = on",
        writable="set default_transaction_read_only = off",
        invalid=_INVALID,
    ),
    "mariadb": Product(
        initialize="mariadb-install-db --no-defaults --datadir={folder}/data --skip-name-resolve "
        "--auth-root-authentication-method=normal",
        serve=f"mariadbd --no-defaults --datadir={{folder}}/data --bind-address={HOST} "
        "--port={port} --socket={folder}/socket",
        connect=lambda port: pymysql.connect(host=HOST, port=port, user="root"),
        dialect="mysql+pymysql",
        schema=_SCHEMA,
        read_only="set session transaction read only",
        writable="set session transaction read write",
        invalid=_INVALID,
    ),
    "redis": Product(
        serve=f"redis-server --bind {HOST} --port {{port}} --appendonly yes --appendfsync always",
        connect=lambda port: redis.Redis.from_url(f"redis://{HOST}:{port}"),
        insert="rpush orders {}",
        select="lrange orders 0 -1",
        read_only="config set min-replicas-to-write 1",
        writable="config set min-replicas-to-write 0",
        invalid=("incr orders", "incrby total many", "zadd scores nan a", "set a b ex -1"),
    ),
}


def program(name: str) -> str:
    """Find a server's program, also in the directories that Debian leaves off PATH."""
    folders = [*os.get_exec_path(), "/usr/sbin", *Path("/usr/lib/postgresql").glob("*/bin")]
    path = shutil.which(name, path=os.pathsep.join(map(str, folders)))
    return path or sys.exit(f"{name} was not found; see python -m bench.databases --help")


class Database:
    """A server process with one client connection."""

    def __init__(self, product: Product, folder: Path, use_sqlalchemy: bool) -> None:
        self.product, self._folder, self._use_sqlalchemy = product, folder, use_sqlalchemy
        with socket.create_server((HOST, 0)) as probe:
            self.port = probe.getsockname()[1]
        self._connection: Any = None
        self._process: subprocess.Popen[bytes] | None = None
        if USER:
            shutil.chown(folder, USER)
        if product.initialize and self._spawn(product.initialize).wait():
            sys.exit(f"initialization failed:\n{(folder / 'log').read_text()}")

    def start(self) -> None:
        self._process = self._spawn(self.product.serve)

    def stop(self, how: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(how)
            self._process.wait(TIMEOUT_S)

    def disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            with contextlib.suppress(pymysql.Error):
                connection.close()

    def execute(self, statement: str) -> Any:
        connection = self._connection = self._connection or self._connect()
        if not self.product.dialect:
            return connection.execute_command(*statement.split())
        if self._use_sqlalchemy:
            with connection.begin():
                result = connection.exec_driver_sql(statement)
                return list(result.scalars()) if result.returns_rows else []
        try:
            with connection.cursor() as cursor:
                cursor.execute(statement)
                rows = [row[0] for row in cursor] if cursor.description else []
            connection.commit()
        except Exception:
            connection.rollback()
            raise
        return rows

    def _connect(self) -> Any:
        if not self._use_sqlalchemy:
            return self.product.connect(self.port)
        return sqlalchemy.create_engine(
            f"{self.product.dialect}://",
            creator=lambda: self.product.connect(self.port),
            poolclass=sqlalchemy.NullPool,
        ).connect()

    def _spawn(self, command: str) -> subprocess.Popen[bytes]:
        name, *arguments = (
            word.format(folder=self._folder, port=self.port) for word in command.split()
        )
        with (self._folder / "log").open("ab") as log:
            return subprocess.Popen(
                [program(name), *arguments], cwd=self._folder, user=USER, stdout=log, stderr=log
            )


Fault = tuple[Callable[[], object], Callable[[], object]]
"""The function that starts an outage and the function that ends it."""


def deliver(
    database: Database, statements: Sequence[str], faults: Mapping[int, Fault]
) -> tuple[set[str], set[str]]:
    """Deliver one record per statement to the processor, and retry failures as Lambda does.

    ``faults`` maps a statement's index to an outage that starts just before that statement first
    runs. Returns the statements that were parked and the errors that paused the shard.
    """
    store, pending_faults, wait_reasons = MemoryParkingStore(), dict(faults), set[str]()
    park = FailurePolicy.park(ParkingLot(consumer="check", store=store), attempts=1)
    processor = KeyedBatchProcessor(on_failure={Outage: FailurePolicy.stop(), Exception: park})
    processor.metrics = None
    recovery: list[Callable[[], object]] = []

    def handle(record: Record) -> None:
        if fault := pending_faults.pop(int(record.sequence_number), None):
            fault[0]()
            # End the outage only before the third retry. If the server is down, the first retry
            # reuses the broken connection, and the second fails to open a new one.
            reconnect = database.disconnect if fault[1] == database.start else lambda: None
            recovery.extend([lambda: None, reconnect, fault[1]])
        database.execute(record.text())

    entries = [_build_entry(number, statement) for number, statement in enumerate(statements)]
    first, deadline = 0, time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        response = process_partial_response({"Records": entries[first:]}, handle, processor)
        if not response["batchItemFailures"]:
            return {statements[int(key.key)] for key in store.keys("check")}, wait_reasons
        first = int(str(response["batchItemFailures"][0]["itemIdentifier"]))
        failures = processor.outcome.first_failures
        wait_reasons |= {failure.reason for failure in failures if failure.action.value == "stop"}
        if recovery:
            recovery.pop(0)()
        time.sleep(0.02)
    sys.exit(f"the shard is blocked at record {first}: {sorted(wait_reasons)}")


def _build_entry(number: int, statement: str) -> Mapping[str, Any]:
    return Record(
        stream="orders",
        shard_id="shardId-000000000000",
        sequence_number=str(number),
        partition_key=str(number),
        data=statement.encode(),
        arrival_ms=round(time.time() * 1000),
    ).to_event()


def check(database: Database, label: str) -> bool:
    product = database.product
    statements = [*product.schema, *map(product.insert.format, range(ROWS))]
    for index, statement in enumerate(product.invalid):
        statements.insert(5 + 10 * index, statement)
    faults: dict[int, Fault] = {
        20: (lambda: database.stop(product.shutdown), database.start),
        50: (lambda: database.stop(product.crash), database.start),
        80: (
            lambda: database.execute(product.read_only),
            lambda: database.execute(product.writable),
        ),
    }
    parked, wait_reasons = deliver(database, statements, faults)
    stored, invalid = sorted(map(int, database.execute(product.select))), set(product.invalid)
    passed = stored == list(range(ROWS)) and parked == invalid and bool(wait_reasons)
    print(
        f"{'PASS' if passed else 'FAIL'} {label}: {len(stored)} of {ROWS} valid rows stored, "
        f"{len(parked - invalid)} parked; {len(parked & invalid)} of {len(invalid)} invalid parked"
    )
    for reason in sorted(wait_reasons):
        print(f"    waited for {reason}")
    return passed


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.databases", description=__doc__)
    parser.add_argument("--only", choices=PRODUCTS, help="Check one database (default: all)")
    only, passed = parser.parse_args().only, True
    logging.getLogger("shardlane").setLevel(logging.ERROR)
    for name in [only] if only else PRODUCTS:
        product = PRODUCTS[name]
        subprocess.run([program(product.serve.split()[0]), "--version"], check=True)
        for use_sqlalchemy in (False, True) if product.dialect else (False,):
            with tempfile.TemporaryDirectory() as folder:
                database = Database(product, Path(folder), use_sqlalchemy)
                try:
                    database.start()
                    passed &= check(database, name + " with SQLAlchemy" * use_sqlalchemy)
                finally:
                    database.stop(product.crash)
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
