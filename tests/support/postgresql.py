"""Runs a temporary PostgreSQL server on loopback."""

import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg

from bench.databases import PRODUCTS, Database


@contextmanager
def postgresql():
    """Yields the port of a server that accepts connections."""
    server = PRODUCTS["postgresql"]
    with tempfile.TemporaryDirectory() as folder:
        database = Database(server, Path(folder), use_sqlalchemy=False)
        database.start()
        try:
            for _ in range(600):
                with suppress(psycopg.OperationalError), server.connect(database.port):
                    break
                time.sleep(0.1)
            yield database.port
        finally:
            database.stop(server.crash)
