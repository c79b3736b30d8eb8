"""A batch does not wait again and again for parked keys that fail slowly or hang."""

from collections import defaultdict, deque

import pytest

from shardlane.parking.redrive import redrive_event
from shardlane.parking.stores import MemoryParkingStore
from tests.support.entries import Context
from tests.support.parking_function import Deployment, event_from
from tests.support.stepped_clock import SteppedClock

TIMEOUT_S = 30
BATCH_INTERVAL_S = 12


class Killed(BaseException):
    """Stands for the end of the process."""


class Fleet:
    """Execution environments that take turns with one shard's batches and the scheduled runs."""

    def __init__(self, environments):
        self.store, self.clock = MemoryParkingStore(), SteppedClock()
        self.failing_s = {}
        """For each key that fails, the duration of its calls."""
        self.written, self.sent = defaultdict(list), defaultdict(list)
        self._functions = deque(self._cold_start() for _ in range(environments))
        self._position, self._next_run_s = 0, self.clock.now_s + 60

    def send(self, keys):
        """Deliver a record of each key, and return for how long that blocked the shard."""
        self._wait()
        pairs = [(key, len(self.sent[key])) for key in keys]
        for key, number in pairs:
            self.sent[key].append(number)
        event, began_s = event_from(pairs, self._position), self.clock.now_s
        self._position += len(pairs)
        while not self._invoke(event):
            pass
        return self.clock.now_s - began_s

    def _wait(self):
        now_s = self.clock.now_s + BATCH_INTERVAL_S
        while self._next_run_s <= now_s:  # A scheduled run does not use the shard's time.
            self.clock.now_s, self._next_run_s = self._next_run_s, self._next_run_s + 60
            self._invoke(redrive_event())
        self.clock.now_s = now_s

    def _invoke(self, event):
        self._functions.rotate()
        try:
            assert self._functions[0](event, Context(1000 * TIMEOUT_S))["batchItemFailures"] == []
        except Killed:
            self._functions[0] = self._cold_start()
            return False
        return True

    def _cold_start(self):
        return Deployment(self.store, clock=self.clock).function(self._handle)

    def _handle(self, record):
        if (call_s := self.failing_s.get(record.partition_key)) is None:
            self.written[record.partition_key].append(record.json())
            return
        self.clock.now_s += call_s
        if call_s >= TIMEOUT_S:
            raise Killed
        raise TimeoutError("read timed out") if call_s else KeyError("rejected")


def with_parked_keys(count, environments):
    fleet, keys = Fleet(environments), [f"bad-{number}" for number in range(count)]
    fleet.failing_s = dict.fromkeys(keys, 0)
    fleet.send(keys)
    return fleet, keys


@pytest.fixture(autouse=True)
def in_lambda(monkeypatch):
    monkeypatch.setenv("AWS_LAMBDA_RUNTIME_API", "127.0.0.1:1")


@pytest.mark.parametrize("environments", [1, 10])
@pytest.mark.parametrize(("count", "call_s"), [(1, 10), (5, 10), (20, TIMEOUT_S)])
def test_slow_keys_delay_one_batch_in_ten_minutes(count, call_s, environments):
    fleet, keys = with_parked_keys(count, environments)
    fleet.failing_s = dict.fromkeys(keys, call_s)
    # With 20 keys, the one that hung is not in every batch.
    blocked_s = [
        fleet.send(["healthy", *(keys[n % 4 :: 4] if count > 5 else keys)]) for n in range(50)
    ]
    assert [each for each in blocked_s if each] == [call_s]
    assert len(fleet.written["healthy"]) <= 50 + (call_s == TIMEOUT_S)
    fleet.failing_s = {}
    for _ in range(180 // BATCH_INTERVAL_S):
        fleet.send(["healthy"])
    assert [fleet.written[key] for key in keys] == [fleet.sent[key] for key in keys]


def test_batches_redrive_due_keys_again_once_the_schedule_has_retried_the_slow_key():
    fleet, (slow,) = with_parked_keys(1, environments=10)
    fleet.failing_s[slow] = 10
    assert sum(fleet.send([slow]) for _ in range(15)) == 10
    fleet.failing_s["brief"] = 0
    fleet.send(["brief"])
    del fleet.failing_s["brief"]
    assert fleet.send([slow, "brief"]) == 0
    assert fleet.written["brief"] == [0, 1]


def test_batches_redrive_due_keys_again_although_one_key_keeps_hanging():
    fleet, (hanging,) = with_parked_keys(1, environments=10)
    fleet.failing_s[hanging] = TIMEOUT_S
    assert sum(fleet.send([hanging]) for _ in range(26)) == TIMEOUT_S
    fleet.failing_s["brief"] = 0
    fleet.send(["brief"])
    del fleet.failing_s["brief"]
    assert fleet.send([hanging, "brief"]) == 0
    assert fleet.written["brief"] == [0, 1]
