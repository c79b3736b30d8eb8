"""The handler in the worker's image accepts orders and the app's test load."""

import json
import logging
import runpy

import pytest

from shardlane import Record
from shardlane.errors import BadRecord
from shardlane.measurement.load import POISON, LoadPlan, Planned
from tests.support.entries import entry
from tests.support.full_setup import ROOT

handle = runpy.run_path(str(ROOT / "examples/worker/orders.py"))["handle"]


def test_orders_and_the_test_load_are_accepted(caplog):
    caplog.set_level(logging.INFO, "orders")
    load = LoadPlan(seconds=1, rate_per_s=1).payload(Planned(0, "key-0", 0), 1.0, 1.0)
    for payload in (load, b'{"id": 7}'):
        handle(Record.from_event(entry(0, data=payload)))
    assert caplog.messages == ["test record 0", "order 7"]


def test_bad_records_still_fail():
    sample = json.loads((ROOT / "tests/events/bad-record.json").read_bytes())["Records"][2]
    for bad in (sample, *(entry(0, data=data) for data in (POISON, b"{}", b'{"seq": 1}'))):
        with pytest.raises((KeyError, ValueError, BadRecord)):
            handle(Record.from_event(bad))
