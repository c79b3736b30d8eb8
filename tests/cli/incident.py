"""Provides an in-memory parking lot on which tests interrupt commands and advance the clock."""

import json
import threading
import time
from pathlib import Path

import pytest

from shardlane.clock import SystemClock
from shardlane.parking.redrive import redrive_event
from shardlane.parking.stores import MemoryParkingStore
from shardlane_cli.main import main
from tests.cli.function import Function
from tests.shardlane.parking.lots import CONSUMER, TABLE
from tests.support.entries import Context, entry
from tests.support.faulty_store import hooked

FUNCTION = ("--function", "billing")
WORKER = ("--table", TABLE, "--consumer", CONSUMER)


class Killed(BaseException):
    """Simulates a killed command. Every later step also raises it, which prevents any cleanup."""


class Incident(Function):
    """The function handles ``{"n": …, "cents": …}``. Commands call ``on_step`` around each call."""

    def __init__(self, monkeypatch, capsys, folder):
        self._monkeypatch, self._capsys, self._folder = monkeypatch, capsys, folder
        self._lock, self._resets, self.ahead_s = threading.Lock(), 0, 0
        self.reset()
        monkeypatch.setattr("shardlane_cli.common.aws.boto3.Session", lambda **_: None)
        monkeypatch.setattr("shardlane_cli.common.aws.Clients.__call__", lambda *_, **__: self)
        monkeypatch.setattr(
            "shardlane_cli.lot.location.DynamoDBParkingStore",
            lambda *_, **__: hooked(self.store, self.step, self.step),
        )
        now_ms = staticmethod(lambda: 1000 * (time.time() + self.ahead_s))
        monkeypatch.setattr(SystemClock, "wall_ms", now_ms)
        for module in ("redrive.keys", "repair.holds"):
            monkeypatch.setattr(f"shardlane_cli.{module}.time", self)

    def reset(self):
        self.store, self.handled, self.sent = MemoryParkingStore(), {}, 0
        self.on_step = self.on_sleep = lambda *_: None
        super().__init__(self.store)
        self._resets += 1
        (folder := self._folder / str(self._resets)).mkdir()
        self._monkeypatch.chdir(folder)

    def bill(self, record):
        order = record.json()
        order["cents"]
        self.handled.setdefault(record.partition_key, []).append(order["n"])

    def send(self, key, *orders):
        payloads = [
            each if isinstance(each, bytes) else json.dumps(each).encode() for each in orders
        ]
        records = [entry(self.sent + n, key, each) for n, each in enumerate(payloads)]
        self.sent += len(records)
        assert self.handler({"Records": records}, Context(30_000))["batchItemFailures"] == []

    def scheduled_redrive(self):
        self.handler(redrive_event(), Context(30_000))

    def parked(self):
        return {
            key.key: [json.loads(each.data) for each in self.store.parked(CONSUMER, key.key_hash)]
            for key in self.store.keys(CONSUMER)
        }

    def step(self, name):
        with self._lock:
            self.on_step(name)

    def sleep(self, seconds):
        self.ahead_s += seconds
        self.on_sleep()

    def invoke(self, **request):
        self.step("invoke")
        response = super().invoke(**request)
        self.step("invoke")
        return response

    def run(self, *arguments, lot=FUNCTION, status=0):
        """Returns the output on one line. ``status=None`` accepts any exit code."""
        self._capsys.readouterr()
        code = main([*arguments, *lot])
        output = " ".join("".join(self._capsys.readouterr()).split())
        assert status in (None, code), output
        return output


@pytest.fixture
def incident(monkeypatch, capsys, tmp_path):
    return Incident(monkeypatch, capsys, tmp_path)


def good(n):
    return {"n": n, "cents": 1}


def bad(n):
    return {"n": n}


def lines(path):
    return [json.loads(each) for each in Path(path).read_text().splitlines()]


def write_lines(path, records):
    Path(path).write_text("".join(json.dumps(each) + "\n" for each in records))


def corrected(line):
    return line | {"data": json.dumps(json.loads(line["data"]) | {"cents": 1})}


def export_and_correct(incident, *options):
    incident.run("export", "--all", "--output", "export.jsonl", *options)
    write_lines("fixed.jsonl", map(corrected, lines("export.jsonl")))
