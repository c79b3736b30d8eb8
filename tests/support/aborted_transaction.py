"""Imitates a PostgreSQL connection after a failed statement, and finds the logged reports."""

import logging

from psycopg.errors import InFailedSqlTransaction, NotNullViolation


class Connection:
    """``tests/e2e/docs/peers_databases.py`` checks this behavior with a real server."""

    def __init__(self):
        self.committed, self._pending, self._is_aborted = [], [], False

    def insert(self, given):
        """A handler for records or lists. It rejects a record whose field ``bad`` is true."""
        for record in given if isinstance(given, list) else [given]:
            if self._is_aborted:
                raise InFailedSqlTransaction("rejected")
            if record.json().get("bad"):
                self._is_aborted = True
                raise NotNullViolation("rejected")
            self._pending.append(record.json()["n"])

    def commit(self):
        if not self._is_aborted:
            self.committed += self._pending
        self.rollback()

    def rollback(self):
        self._pending, self._is_aborted = [], False


def reports(caplog):
    """Return the messages about aborted transactions that were logged as errors."""
    errors = [each.getMessage() for each in caplog.records if each.levelno == logging.ERROR]
    return [each for each in errors if each.startswith("[AbortedTransaction]")]
