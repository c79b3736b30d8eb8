"""Runs ``examples/kcl/worker.py`` in virtual time, with a stand-in for the engine."""

import runpy
import signal
from functools import partial
from types import SimpleNamespace

import pytest

from shardlane import kcl
from tests.e2e.docs.blocks import ROOT
from tests.support.entries import SHARD
from tests.support.stepped_clock import SteppedClock

pytestmark = pytest.mark.long("it simulates an hour of retries")

HOUR_S = 3600


class Engine:
    """Delivers one batch, and sends SIGTERM when that ends or has been retried for an hour."""

    def __init__(self, payloads):
        self.payloads, self.checkpoints, self.clock = payloads, [], SteppedClock()
        self._end_s = self.clock.now_s + HOUR_S

    def scheduler(self, _stream, _application, new_processor, **_settings):
        return SimpleNamespace(start=lambda: self._deliver(new_processor()), shutdown=lambda: None)

    def _deliver(self, processor):
        records = [
            SimpleNamespace(
                sequence_number=str(number),
                sub_sequence_number=0,
                partition_key=f"customer-{number}",
                binary_data=payload,
                timestamp_millis=1_780_000_000_000,
            )
            for number, payload in enumerate(self.payloads, 1)
        ]
        processor.initialize(SimpleNamespace(shard_id=SHARD))
        processor.process_records(SimpleNamespace(records=records, checkpointer=self))
        signal.raise_signal(signal.SIGTERM)

    def checkpoint(self, number, _sub_number):
        self.checkpoints.append(int(number))

    def wait(self, seconds):
        """Replaces the adapter's wait between retries, and returns whether to stop."""
        self.clock.now_s += seconds
        return self.clock.now_s >= self._end_s

    def set(self):
        self._end_s = self.clock.now_s


@pytest.fixture
def run_example(monkeypatch, caplog):
    """Returns the orders that the example logged, and its last checkpoint."""

    def run(*payloads):
        engine = Engine(payloads)
        monkeypatch.setattr("kcl_rs.Scheduler", engine.scheduler)
        monkeypatch.setattr("shardlane.kcl.adapter._stopping", engine)
        stepped = partial(kcl.KeyedRecordProcessor, clock=engine.clock)
        monkeypatch.setattr(kcl, "KeyedRecordProcessor", stepped)
        runpy.run_path(str(ROOT / "examples/kcl/worker.py"), run_name="__main__")
        orders = [each.args[0] for each in caplog.records if each.name == "orders"]
        return orders, engine.checkpoints[-1]

    on_sigterm = signal.getsignal(signal.SIGTERM)
    yield run
    signal.signal(signal.SIGTERM, on_sigterm)


def test_the_example_handles_and_checkpoints_every_order(run_example):
    assert run_example(b'{"id": 1}', b'{"id": 2}', b'{"id": 3}') == ([1, 2, 3], 3)


def test_the_example_never_checkpoints_past_a_failing_record(run_example):
    assert run_example(b'{"id": 1}', b'{"number": 2}', b'{"id": 3}') == ([1], 1)
