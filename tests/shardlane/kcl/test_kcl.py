"""Tests of the KCL record processor with a fake KCL engine.

The engine delivers each batch once, and records before a checkpoint cannot be read again.
"""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import sys
import threading
import weakref
from collections.abc import Callable
from random import Random
from types import SimpleNamespace

import pytest
from pydantic import RootModel

from shardlane import Backoff, Drop, FailurePolicy, ParkingLot, Record
from shardlane.errors import ParkingError
from shardlane.kcl import adapter as kcl
from shardlane.parking.stores import MemoryParkingStore, key_hash
from tests.shardlane.kcl.fake_engine import Engine
from tests.support.allocations import peak_bytes
from tests.support.entries import SHARD
from tests.support.faulty_store import hooked
from tests.support.stepped_clock import SteppedClock

STREAM = "orders"


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """Removes the waits between retries, and makes the redrive thread exit immediately."""
    waits = SimpleNamespace(wait=lambda seconds: seconds == kcl.REDRIVE_S)
    monkeypatch.setattr(kcl, "_stopping", waits)


def failing(times: int, on: str, seen: list[str]) -> Callable[[Record], None]:
    left = {on: times}

    def handle(record: Record) -> None:
        data = record.text()
        if left.get(data, 0):
            left[data] -= 1
            raise ValueError("not yet")
        seen.append(data)

    return handle


def test_a_checkpoint_follows_what_is_handled_and_the_shard_can_end() -> None:
    seen: list[str] = []
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, failing(0, "", seen)))
    engine.deliver([("alice", "a1"), ("bob", "b1"), (None, "x")])
    engine.end_shard()
    assert seen == ["a1", "b1", "x"]
    assert engine.checkpoints == [("3", 0), "SHARD_END"]


def test_a_failing_record_is_retried_until_it_succeeds_and_no_record_is_repeated() -> None:
    seen: list[str] = []
    policy = FailurePolicy.stop(attempts=1)
    handle = failing(3, "b1", seen)
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, handle, on_failure=policy, workers=4))
    engine.deliver([("alice", "a1"), ("bob", "b1"), ("bob", "b2"), ("carol", "c1")])
    assert sorted(seen) == ["a1", "b1", "b2", "c1"]
    assert seen.index("b1") < seen.index("b2")
    assert engine.checkpoints[-1] == ("4", 0)
    assert ("2", 0) not in engine.checkpoints[:1], "the first checkpoint is before the failed one"


def test_advice_about_parked_keys_names_the_table_instead_of_a_function(caplog):
    lot = ParkingLot(consumer="billing", store=MemoryParkingStore())
    settings = {"on_failure": FailurePolicy.park(lot, 1), "logger": logging.getLogger("billing")}
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, failing(1, "b1", []), **settings))
    engine.deliver([("alice", "a1"), ("bob", "b1")])
    engine.deliver([("bob", "b2")], first=3)
    assert "`shardlane parked --table TABLE --consumer NAME`" in caplog.text
    assert "--function" not in caplog.text


@pytest.mark.parametrize("action", ["stop", "drop", "park"])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("settings", [{}, {"workers": 4}, {"bulk_size": 10}], ids=str)
def test_failed_calls_are_freed_without_the_collector(action, is_async, settings, request):
    variables = []

    def handle(argument):
        records = argument if "bulk_size" in settings else [argument]
        if len(variables) < 5 and any(each.text() == "bad" for each in records):
            variable = threading.Event()
            variables.append(weakref.ref(variable))
            raise ValueError

    async def handle_async(argument):
        handle(argument)

    lot = [ParkingLot(consumer="billing", store=MemoryParkingStore())] * (action == "park")
    policy = getattr(FailurePolicy, action)(*lot, 2, Backoff(0, 1, 0))
    handler = handle_async if is_async else handle
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, handler, on_failure=policy, **settings))
    gc.disable()
    request.addfinalizer(gc.enable)
    engine.deliver([("alice", "a1"), ("bob", "bad"), ("carol", "c1")])
    engine.deliver([("alice", "a2")], first=4)
    assert variables
    assert not any(each() for each in variables)


def test_invalid_records_cost_a_bulk_handler_no_write():
    writes = []

    def insert(records):
        writes.append([each.value.root for each in records])

    settings = {"model": RootModel[int], "bulk_size": 10, "on_failure": FailurePolicy.drop()}
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, insert, **settings))
    engine.deliver(zip("abcde", "1x3x5", strict=True))
    assert (writes, engine.checkpoints) == ([[1, 3, 5]], [("5", 0)])


def test_no_record_is_handled_or_checkpointed_after_the_lease_is_lost() -> None:
    seen: list[str] = []
    policy = FailurePolicy.stop(attempts=1)
    engine = Engine(
        kcl.KeyedRecordProcessor(STREAM, failing(99, "b1", seen), on_failure=policy),
        refusal="ShutdownException",
    )
    engine.deliver([("alice", "a1"), ("bob", "b1")])
    engine.deliver([("carol", "c1")], first=3)
    engine.refusal = None
    engine.end_shard()
    assert seen == ["a1"]
    assert engine.checkpoints == [], "a checkpoint would pass what nobody has handled"


def test_the_next_checkpoint_covers_a_throttled_one() -> None:
    seen: list[str] = []
    engine = Engine(
        kcl.KeyedRecordProcessor(STREAM, failing(0, "", seen)), refusal="ThrottlingException"
    )
    engine.deliver([("alice", "a1")])
    engine.refusal = None
    engine.deliver([("alice", "a2")], first=2)
    assert (seen, engine.checkpoints) == (["a1", "a2"], [("2", 0)])


def test_a_dropped_record_does_not_block_its_key() -> None:
    seen: list[str] = []
    drop = FailurePolicy.drop(attempts=1)
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, failing(99, "b1", seen), on_failure=drop))
    engine.deliver([("bob", "b1"), ("bob", "b2")])
    assert (seen, engine.checkpoints) == (["b2"], [("2", 0)])


def test_a_parked_record_is_tried_again_while_no_record_comes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen: list[str] = []
    lot = ParkingLot(consumer="billing", store=MemoryParkingStore())
    clock = SteppedClock()
    policy, handle = FailurePolicy.park(lot, attempts=1), failing(1, "b1", seen)
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, handle, on_failure=policy, clock=clock))
    engine.deliver([("bob", "b1"), ("bob", "b2"), ("alice", "a1")])
    assert (seen, engine.checkpoints) == (["a1"], [("3", 0)])

    def a_minute_passes(seconds: float) -> bool:
        clock.now_s += seconds
        return "b2" in seen

    monkeypatch.setattr(kcl, "_stopping", SimpleNamespace(wait=a_minute_passes))
    engine.processor.redrive_each_minute()
    assert seen == ["a1", "b1", "b2"]


class Incident:
    """Engines that share a parking table and a clock, with the recommended policy."""

    def __init__(self, monkeypatch):
        self.clock, self.store, self.seen = SteppedClock(), MemoryParkingStore(), []
        self.policy = FailurePolicy.park(ParkingLot(consumer="billing", store=self.store))
        self._redrives, self._thread = 0, threading.current_thread()
        monkeypatch.setattr(kcl, "_stopping", self)

    def wait(self, seconds):
        if threading.current_thread() is not self._thread:
            return True
        self.clock.now_s += seconds
        self._redrives -= seconds == kcl.REDRIVE_S
        return seconds == kcl.REDRIVE_S and self._redrives < 0

    def engine(self, handler, **settings):
        settings = {
            "on_failure": self.policy,
            "clock": self.clock,
            "draw": Random(1).random,
        } | settings
        return Engine(kcl.KeyedRecordProcessor(STREAM, handler, **settings))

    def redrive(self, engine, minutes):
        self._redrives = minutes
        engine.processor.redrive_each_minute()

    @property
    def parked(self):
        return {key.key for key in self.store.keys("billing")}


@pytest.fixture
def incident(monkeypatch, _no_waiting):
    return Incident(monkeypatch)


@pytest.mark.parametrize(("checks_repeats", "late"), [(False, ["0"]), (True, [])])
def test_a_lease_lost_during_an_outage_stops_the_batch(incident, checks_repeats, late):
    def handle(record):
        if record.text() != "before" and incident.clock.now_s < 1_100:
            engine.refusal = "ShutdownException"
            raise ConnectionError
        incident.seen.append(record.text())

    engine = incident.engine(handle, on_failure=FailurePolicy.stop())
    engine.checks_repeats = checks_repeats
    engine.deliver([("k", "before")])
    engine.deliver([(str(n), str(n)) for n in range(1_000)], first=2)
    assert incident.seen == ["before", *late]
    assert engine.checkpoints == [("1", 0)]


@pytest.mark.parametrize("sink", ["stdout", "daemon", "custom"])
def test_metrics_stay_out_of_the_daemons_protocol(incident, sink, monkeypatch, capsys):
    lines = []
    if sink == "daemon":
        monkeypatch.setitem(sys.modules, "amazon_kclpy", SimpleNamespace())
    write = lines.append if sink == "custom" else None
    engine = incident.engine(failing(3, "bad", []), write_metrics=write)
    engine.deliver([("k", "bad")])
    incident.redrive(engine, 3)
    out, err = capsys.readouterr()
    written = {"stdout": out.splitlines(), "daemon": err.splitlines(), "custom": lines}
    metrics = [json.loads(line) for line in written.pop(sink)]
    for name in ("ParkedRecords", "RedrivenRecords"):
        assert sum(each.get(name, 0) for each in metrics) == 1
    assert not any(written.values())


class Killed(BaseException):
    """The end of the process."""


@pytest.mark.parametrize("bulk_size", [None, 50])
def test_a_record_that_kills_the_process_is_parked_after_three_crashes(incident, bulk_size):
    records, deadly = [(f"k{n % 10}", str(n)) for n in range(300)], {"253"}

    def handle(given):
        for record in given if bulk_size else [given]:
            if record.text() in deadly:
                raise Killed
            incident.seen.append(int(record.text()))

    done = 0
    for _ in range(3):
        engine = incident.engine(handle, bulk_size=bulk_size)
        with pytest.raises(Killed):
            engine.deliver(records[done:], first=done + 1)
        done = int(engine.checkpoints[-1][0]) if engine.checkpoints else done
    engine = incident.engine(handle, bulk_size=bulk_size)
    engine.deliver(records[done:], first=done + 1)
    assert (done, engine.checkpoints[-1], incident.parked) == (200, ("300", 0), {"k3"})
    held_back = list(range(253, 300, 10))
    assert sorted(set(range(300)) - set(incident.seen)) == held_back
    deadly.clear()
    incident.redrive(engine, 5)
    assert incident.seen[-5:] == held_back


@pytest.mark.parametrize("end", ["shutdown_requested", "lease_lost", None])
def test_only_the_first_batch_after_a_crash_runs_one_record_at_a_time(incident, end):
    sizes = []
    previous = incident.engine(print)
    if end:
        getattr(previous.processor, end)(None)
    engine = incident.engine(lambda records: sizes.append(len(records)), bulk_size=10)
    engine.deliver([])
    for first in (1, 3):
        engine.deliver([("a", "1"), ("b", "2")], first)
    assert sizes == ([2, 2] if end else [1, 1, 2])


@pytest.mark.parametrize("error", [ValueError, ConnectionError], ids=["release", "tenant"])
def test_hundreds_of_failing_keys_do_not_block_healthy_ones(incident, error):
    broken = {"bad"}

    def handle(record):
        if record.text() in broken:
            raise error
        incident.seen.append(record.partition_key)

    engine = incident.engine(handle)
    for start in range(0, 1_000, 100):
        began_s = incident.clock.now_s
        numbers = range(start, start + 100)
        engine.deliver([(str(n), "ok" if n % 4 else "bad") for n in numbers], start + 1)
        assert incident.clock.now_s - began_s < 10
    assert (len(incident.seen), len(incident.parked)) == (750, 250)
    broken.clear()
    incident.redrive(engine, 5)
    assert sorted(map(int, incident.seen)) == list(range(1_000))


@pytest.mark.long("it simulates whole incidents")
def test_an_outage_of_an_hour_parks_few_keys_and_recovers(incident):
    def handle(record):
        if incident.clock.now_s < 1_000 + 3_600:
            raise ConnectionError
        incident.seen.append(int(record.text()))

    engine = incident.engine(handle)
    engine.deliver([(str(n % 200), str(n)) for n in range(400)])
    assert 0 < len(incident.parked) <= 100
    incident.redrive(engine, 5)
    by_key = sorted(range(400), key=lambda n: n % 200)
    assert sorted(incident.seen, key=lambda n: n % 200) == by_key


def test_a_bulk_handler_with_an_order_key_parks_only_the_bad_row(incident):
    def write(records):
        rows = [record.text() for record in records]
        if "b1" in rows:
            raise ValueError
        incident.seen += rows

    engine = incident.engine(write, bulk_size=10, key=lambda record: record.text()[0])
    engine.deliver(("table", row) for row in ("a1", "b1", "a2", "b2", "c1"))
    assert (incident.seen, engine.checkpoints[-1]) == (["a1", "a2", "c1"], ("5", 0))
    assert len(incident.parked) == 1


@pytest.mark.parametrize("error_messages", [True, False])
def test_a_failure_is_logged_and_stored_with_its_traceback(incident, error_messages, caplog):
    def charge(record):
        raise ValueError(record.text())

    engine = incident.engine(charge, error_messages=error_messages)
    engine.deliver([("k", "secret")])
    incident.redrive(engine, 3)
    (parked,) = incident.store.parked("billing", key_hash("k"))
    for text in (caplog.text, parked.traceback):
        assert "in charge" in text
        assert ("secret" in text) == error_messages


def test_a_bad_record_can_be_dropped_once_later_records_succeed_again(incident):
    def handle(record):
        if incident.clock.now_s > 2_000:
            pytest.fail("the shard is stuck")
        if incident.clock.now_s < 1_100 or int(record.text()) < 110:
            raise ValueError
        incident.seen.append(record.text())

    engine = incident.engine(handle, on_failure=FailurePolicy.drop(attempts=2), draw=lambda: 0.5)
    engine.deliver([(str(n), str(n)) for n in range(120)])
    assert (len(incident.seen), engine.checkpoints[-1]) == (10, ("120", 0))


def test_a_throttled_checkpoint_is_repeated_at_shutdown():
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, failing(0, "", [])))
    engine.refusal = "ThrottlingException"
    engine.deliver([("alice", "a1")])
    engine.refusal = None
    engine.processor.shutdown_requested(SimpleNamespace(checkpointer=engine))
    assert engine.checkpoints == [("1", 0)]


def engine_with_table_errors(incident, handler, rejected):
    """Return an engine whose table rejects one request for each name in the list ``rejected``."""

    def before(name):
        if name in rejected:
            rejected.remove(name)
            raise ParkingError("access denied")

    lot = ParkingLot(consumer="billing", store=hooked(incident.store, before))
    return incident.engine(handler, on_failure=FailurePolicy.park(lot, attempts=1))


@pytest.mark.parametrize("name", ["keys", "count_attempt"], ids=["batch", "initialize"])
def test_records_are_handled_before_their_checkpoint_despite_a_table_error(incident, name):
    engine = engine_with_table_errors(incident, failing(0, "", incident.seen), rejected := [name])
    engine.deliver([("alice", "a1"), ("alice", "a2")])
    assert (rejected, incident.seen, engine.checkpoints[-1]) == ([], ["a1", "a2"], ("2", 0))


def test_redrives_continue_after_one_has_raised(incident):
    engine = engine_with_table_errors(incident, failing(1, "a1", incident.seen), rejected := [])
    engine.deliver([("alice", "a1")])
    rejected.append("acquire")
    incident.redrive(engine, 3)
    assert (rejected, incident.seen, incident.parked) == ([], ["a1"], set())


def test_a_lease_lost_while_the_first_record_fails_stops_the_batch(incident):
    policy = FailurePolicy.stop(attempts=1)
    engine = incident.engine(failing(1, "a1", incident.seen), on_failure=policy)
    engine.processor.initialize(SimpleNamespace(shard_id=SHARD, sequence_number="7"))
    engine.refusal = "ShutdownException"
    engine.deliver([("alice", "a1")], first=8)
    assert (incident.seen, engine.checkpoints) == ([], [])


@pytest.mark.parametrize(("start", "kept"), [(("7", 3), [("7", 3)]), (("TRIM_HORIZON", 0), [])])
def test_a_failing_first_record_does_not_move_the_checkpoint_back(incident, start, kept):
    policy = FailurePolicy.stop(attempts=1)
    engine = incident.engine(failing(1, "a1", incident.seen), on_failure=policy)
    engine.processor.initialize(
        SimpleNamespace(shard_id=SHARD, sequence_number=start[0], sub_sequence_number=start[1])
    )
    engine.deliver([("alice", "a1")], first=8)
    assert (incident.seen, engine.checkpoints) == (["a1"], [*kept, ("8", 0)])


def test_a_record_without_its_optional_fields_is_parked_and_redriven(incident):
    engine = incident.engine(failing(3, "a1", incident.seen))
    record = SimpleNamespace(sequence_number="1", partition_key="alice", binary_data=b"a1")
    record.sub_sequence_number = record.timestamp_millis = None
    engine.processor.process_records(SimpleNamespace(records=[record], checkpointer=engine))
    assert (incident.parked, engine.checkpoints) == ({"alice"}, [("1", 0)])
    engine.processor.redrive()
    assert (incident.seen, incident.parked) == (["a1"], set())


def test_stop_ends_the_retries_and_leaves_the_record_to_the_next_owner(monkeypatch):
    monkeypatch.setattr(kcl, "_stopping", threading.Event())
    seen, policy = [], FailurePolicy.stop(attempts=1)
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, failing(1, "b1", seen), on_failure=policy))
    kcl.stop()
    engine.deliver([("alice", "a1"), ("bob", "b1")])
    engine.end_shard()
    assert (seen, engine.checkpoints) == (["a1"], [("1", 0)])


def test_records_of_another_stream_are_redriven_only_on_request(incident):
    incident.engine(failing(3, "order", [])).deliver([("k", "order")])
    handle = failing(0, "", incident.seen)
    clicks = kcl.KeyedRecordProcessor(
        "clicks", handle, on_failure=incident.policy, clock=incident.clock
    )
    incident.redrive(Engine(clicks), 3)
    assert (incident.seen, incident.parked) == ([], {"k"})
    assert clicks.redrive(STREAM)["keys"][key_hash("k")]["handled"] == 1
    assert (incident.seen, incident.parked) == (["order"], set())


def test_parking_adds_little_memory_to_a_healthy_batch() -> None:
    def peak_of(policy: FailurePolicy) -> int:
        engine = Engine(kcl.KeyedRecordProcessor(STREAM, lambda record: None, on_failure=policy))
        peak = peak_bytes(lambda: engine.deliver([("alice", "a")] * 10_000))
        assert engine.checkpoints == [("10000", 0)]
        engine.end_shard()
        return peak

    lot = ParkingLot(consumer="orders", store=MemoryParkingStore())
    assert peak_of(FailurePolicy.park(lot)) / peak_of(FailurePolicy.stop()) < 1.1


def start_with_immediate_solo_calls(handler, **settings):
    """Return an engine that has found an oversized call, so that its solo calls do not wait."""
    clock, lot = SteppedClock(), ParkingLot(consumer="billing", store=MemoryParkingStore())

    async def handle(records):
        rows = [record.text() for record in records]
        if rows in (["outage"], ["large", "large"]):
            clock.now_s += 5
            raise ConnectionError
        if rows != ["large"]:
            await handler(rows)

    settings |= {"on_failure": FailurePolicy.park(lot, 1), "clock": clock, "draw": lambda: 0.0}
    engine = Engine(kcl.KeyedRecordProcessor(STREAM, handle, bulk_size=2, **settings))
    for number in range(1, 6):  # The first solo call needs five failed batches.
        engine.deliver([(f"k{number}", "outage")], first=number)
    engine.deliver([("carol", "large")] * 2, first=6)
    return engine


def test_a_record_that_is_dropped_in_a_solo_call_is_not_retried():
    written, errors = [], [ConnectionError(), Drop("a test order")]

    async def write(rows):
        if errors:
            raise errors.pop(0)
        written.extend(rows)

    engine = start_with_immediate_solo_calls(write)
    engine.deliver([("alice", "a1"), ("alice", "a2"), ("alice", "a3")], first=11)
    assert (written, engine.checkpoints[-1]) == (["a2", "a3"], ("13", 0))


def test_no_record_is_repeated_if_a_call_fails_after_another_has_stopped_the_batch():
    written, second_call_started, solo_call_failed = [], asyncio.Event(), asyncio.Event()

    async def write(rows):
        if solo_call_failed.is_set() or rows == ["a1", "a2"]:
            written.extend(rows)
            return
        if rows == ["a3", "a4"]:
            await second_call_started.wait()
        elif rows == ["a3"]:
            solo_call_failed.set()
        else:
            second_call_started.set()
            await solo_call_failed.wait()
        raise ConnectionError

    engine = start_with_immediate_solo_calls(write, workers=2)
    rows = ["a1", "a2", "a3", "a4", "b1", "b2"]
    engine.deliver([(row[0], row) for row in rows], first=11)
    assert (written, engine.checkpoints[-1]) == (rows, ("16", 0))
