"""Runs temporary PostgreSQL, MariaDB and PgBouncer servers on loopback."""

import signal
import tempfile
import time
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import psycopg
import pymysql

from bench.databases import HOST, PRODUCTS, Database

_PGBOUNCER = """[databases]
* = host={host} port={server_port}
[pgbouncer]
listen_addr = {host}
listen_port = {port}
unix_socket_dir =
auth_type = trust
auth_file = users
pool_mode = transaction
default_pool_size = 3
server_round_robin = 1
"""
"""Clients outnumber the server connections, and each transaction gets another one."""


def wait_until(condition, timeout_s=120):
    end_s = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < end_s, "the database did not reach the expected state"
        time.sleep(0.01)


def postgresql():
    return _server(PRODUCTS["postgresql"])


def postgresql_with_passwords():
    """Every role except ``postgres`` needs its password."""
    rules = f"host all postgres {HOST}/32 trust\nhost all all {HOST}/32 scram-sha-256\n"
    return _server(
        PRODUCTS["postgresql"], lambda folder, _: (folder / "data/pg_hba.conf").write_text(rules)
    )


def mariadb():
    return _server(PRODUCTS["mariadb"])


def pgbouncer(server_port, user):
    def configure(folder, port):
        (folder / "users").write_text(f'"postgres" ""\n"{user}" ""\n')
        settings = _PGBOUNCER.format(host=HOST, server_port=server_port, port=port)
        (folder / "pgbouncer.ini").write_text(settings)

    product = replace(PRODUCTS["postgresql"], initialize="", serve="pgbouncer pgbouncer.ini")
    return _server(replace(product, crash=signal.SIGKILL), configure)


@contextmanager
def _server(product, configure=lambda folder, port: None):
    """Yields the port of a server that accepts connections."""

    def accepts_connections():
        with suppress(psycopg.OperationalError, pymysql.Error), product.connect(database.port):
            return True
        return False

    with tempfile.TemporaryDirectory() as folder:
        database = Database(product, Path(folder), use_sqlalchemy=False)
        configure(Path(folder), database.port)
        database.start()
        try:
            wait_until(accepts_connections)
            yield database.port
        finally:
            database.stop(product.crash)
