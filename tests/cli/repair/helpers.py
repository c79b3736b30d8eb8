"""Helpers for the tests of the commands that repair parked records."""

import io

from shardlane.parking.stores import key_hash
from tests.shardlane.parking.lots import CONSUMER


def prompt(monkeypatch, answer, meanwhile=lambda: None):
    """Make standard input a terminal that calls ``meanwhile`` and then enters ``answer``."""

    class Terminal(io.StringIO):
        def isatty(self):
            return True

        def readline(self):
            meanwhile()
            return answer

    monkeypatch.setattr("sys.stdin", Terminal())


def head(incident, key):
    """Return the first parked record of a key."""
    return incident.store.parked(CONSUMER, key_hash(key))[0]
