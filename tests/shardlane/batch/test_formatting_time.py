"""Formatting earlier errors uses the invocation's time, but not that of the records."""

import asyncio
import threading
from collections import Counter
from contextlib import nullcontext

import pytest

from shardlane import FailurePolicy, KeyedBatchProcessor, PartialFailure
from shardlane.batch.host import Host
from shardlane.batch.recovery.note_stores import MemoryNotes
from tests.support.entries import Countdown, event_of, reported
from tests.support.parking_function import NO_WAIT, Deployment
from tests.support.stepped_clock import SteppedClock

BULK_SIZE = 10


@pytest.fixture
def clock(monkeypatch):
    """The clock of a small Lambda function, on which formatting a traceback takes 0.2 seconds."""
    clock = SteppedClock()
    host = Host(watch=lambda *_, **__: nullcontext(), notes=MemoryNotes(), has_runtime=lambda: True)
    monkeypatch.setattr(KeyedBatchProcessor, "_host", lambda self: host)
    monkeypatch.setattr(
        "shardlane.policy.format_traceback", lambda *_, **__: clock.sleep_s(0.2) or "traceback"
    )
    return clock


class ThrottlingSink:
    def __init__(self, clock, call_s, rejections):
        self.clock, self.call_s, self.rejections = clock, call_s, rejections
        self.attempts, self.committed = Counter(), set()

    def write(self, records):
        self.clock.now_s += self.call_s
        errors = {}
        for index, record in enumerate(records):
            self.attempts[number := record.json()["n"]] += 1
            if number % BULK_SIZE and self.attempts[number] <= self.rejections:
                errors[index] = ConnectionError()
            else:
                self.committed.add(number)
        if errors:
            raise PartialFailure(errors)

    async def write_async(self, records):
        await asyncio.sleep(0)
        self.write(records)


def deliver(app, handler, count):
    """Deliver the records until Lambda has acknowledged all, and check that nothing times out."""
    entries, first = event_of(map(str, range(count)))["Records"], 0
    for _ in range(count):
        context = Countdown(app.clock, 10)
        first = reported(app.function(handler)({"Records": entries[first:]}, context))
        assert context.get_remaining_time_in_millis() > 0
        if first is None:
            return


@pytest.mark.parametrize("call_s", [0.5, 0.9])
def test_formatting_parks_no_throttled_record(clock, call_s):
    app = Deployment(policy=FailurePolicy.park, clock=clock, bulk_size=BULK_SIZE)
    sink = ThrottlingSink(clock, call_s, rejections=2)
    deliver(app, sink.write, 10)
    assert (sink.committed, app.parked()) == (set(range(10)), {})


def test_formatting_does_not_count_against_other_calls_on_the_event_loop(clock):
    app = Deployment(clock=clock, bulk_size=BULK_SIZE, workers=3)
    sink = ThrottlingSink(clock, 0.01, rejections=2)
    deliver(app, sink.write_async, 30)
    assert (sink.committed, app.parked()) == (set(range(30)), {})


@pytest.mark.parametrize("call_s", [0.1, 0.2, 0.5])
@pytest.mark.parametrize(
    "policy", [None, lambda _: FailurePolicy.stop(3, NO_WAIT)], ids=["park", "stop"]
)
def test_no_retry_starts_without_time_for_formatting(clock, policy, call_s):
    app = Deployment(policy=policy, clock=clock, bulk_size=BULK_SIZE)
    sink = ThrottlingSink(clock, call_s, rejections=1)
    deliver(app, sink.write, 60)
    assert (sink.committed, app.parked()) == (set(range(60)), {})


def test_the_budget_allows_for_the_formatting_of_all_calls_on_the_event_loop(clock):
    app = Deployment(clock=clock, bulk_size=BULK_SIZE, workers=3)
    sink = ThrottlingSink(clock, 0.01, rejections=1)
    # Three retries format for 1.8 seconds each, which leaves no time for another such round.
    response = app.function(sink.write_async)(event_of(map(str, range(60))), Countdown(clock, 10))
    assert (sink.committed, reported(response)) == (set(range(30)), 30)


def test_formatting_does_not_shorten_a_call_on_another_thread(clock, monkeypatch):
    has_started, has_formatted = threading.Event(), threading.Event()
    app, attempts, committed = Deployment(clock=clock, workers=2), Counter(), []
    delays_s = iter([300])  # A record whose call has taken this long gets no retry.
    monkeypatch.setattr(
        "shardlane.policy.format_traceback", lambda *_, **__: clock.sleep_s(next(delays_s, 0)) or ""
    )

    def write(record):
        attempts[key := record.partition_key] += 1
        if key == "slow":
            has_started.set()
            assert has_formatted.wait(60)
            raise ValueError
        assert has_started.wait(60)
        if attempts[key] == 1:
            raise ConnectionError
        committed.append(key)
        has_formatted.set()

    app.function(write)(event_of(["slow", "throttled"]), Countdown(clock, 900))
    assert (committed, app.parked(), attempts["slow"]) == (["throttled"], {"slow": 1}, 1)
