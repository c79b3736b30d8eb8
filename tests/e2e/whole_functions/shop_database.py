"""The database in which the functions under test commit their effects."""

import importlib
import sqlite3
import time

SCHEMA = (
    "create table {t}_seen (id int primary key)",
    "create table {t} (object text, destination text, id int, cents int, at bigint)",
)


class Connection:
    """One DB-API connection. In a statement, ``{t}`` is the table and ``?`` a parameter."""

    def __init__(self, driver, folder, port, table):
        self.is_sqlite, self.table = driver == "sqlite3", table
        if self.is_sqlite:
            self.raw = sqlite3.connect(f"{folder}/{table}.db", check_same_thread=False)
            self.raw.execute("pragma synchronous = off")
        else:
            connect = importlib.import_module(driver).connect
            self.raw = connect(host="127.0.0.1", port=port, user="postgres")
        self.commit, self.rollback, self.close = self.raw.commit, self.raw.rollback, self.raw.close

    def execute(self, statement, *values):
        statement, cursor = statement.format(t=self.table), self.raw.cursor()
        cursor.execute(statement if self.is_sqlite else statement.replace("?", "%s"), values)
        return cursor

    def insert(self, destination, id_, cents=0, object_name=""):
        values = (object_name, destination, id_, cents, time.time_ns())
        self.execute("insert into {t} values (?, ?, ?, ?, ?)", *values)

    def slow_echo(self, value, seconds):
        """Return ``value`` after a delay.

        After an interrupted query, a connection can return that query's result instead.
        """
        if self.is_sqlite:
            time.sleep(seconds)
            return value
        return self.execute(f"select {value}, pg_sleep({seconds})").fetchone()[0]
