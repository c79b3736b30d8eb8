"""The log of a delivery that runs out of time inside an aggregate. Time is virtual."""

import asyncio
import threading
from contextlib import nullcontext

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import KeyedBatchProcessor
from shardlane.batch.host import Host
from shardlane.batch.recovery.note_stores import MemoryNotes
from tests.shardlane.batch.chunks import in_chunks
from tests.shardlane.batch.function import HANG, aggregate, drop, rows
from tests.shardlane.batch.long_aggregates import PART_S, POLICIES, deliver, deploy_logged, parts
from tests.support.delivery import TIMEOUT
from tests.support.entries import Context, reported, sequence
from tests.support.parking_function import event_from
from tests.support.stepped_clock import SteppedClock

pytestmark = pytest.mark.long("it handles tens of thousands of parts")

CAUSE = "the aggregate is too long for the timeout"


def progress(finished, count=500):
    return f"Aggregate {sequence(0)} is first in this delivery, and {finished} of its {count} parts"


def hang_at(position, part_s=PART_S):
    return lambda n: HANG if n == position else part_s


def use_async_handler(function):
    async def write(record):
        await asyncio.sleep(function.seconds(record.json()))
        function.committed.append(record.json())

    function.function = lambda event, context: process_partial_response(
        event, write, function.processor, context
    )


@pytest.mark.parametrize("fan_out", [False, True], ids=["polling", "fan-out"])
@pytest.mark.parametrize("policy", POLICIES)
def test_the_length_of_a_healthy_aggregate_is_named(deploy, policy, fan_out):
    function, log = deploy_logged(deploy, policy=policy)
    assert deliver(function, 3, fan_out=fan_out) == [0, TIMEOUT, 0]
    early, timeout, with_hang_note = log.messages
    left = "of 500 records are left for the next invocation: the time ran out"
    assert early.startswith(f"230 {left}. {progress(270)}")
    running = f"{sequence(0)} HandlerTimeout: the handler was still running after 0.0 s"
    assert f"about to time out; the oldest running call: {running}. {progress(284)}" in timeout
    assert with_hang_note.startswith(f"216 {left}. {progress(284)}")
    assert [f"{CAUSE} of 30 s (keys: 50)" in each for each in log.messages] == [True, True, False]


@pytest.mark.parametrize("fan_out", [False, True], ids=["polling", "fan-out"])
@pytest.mark.parametrize("policy", POLICIES)
def test_a_hang_in_a_middle_part_is_not_blamed_on_the_length(deploy, policy, fan_out):
    function, log = deploy_logged(deploy, hang_at(100, 0.01), policy)
    assert deliver(function, 6, fan_out=fan_out)[0] == TIMEOUT
    assert progress(100) in log.messages[0]
    assert CAUSE not in "".join(log.messages)


def test_a_hang_in_the_first_part_is_not_blamed_on_the_length(deploy):
    function, log = deploy_logged(deploy, hang_at(0))
    assert deliver(function, 1) == [TIMEOUT]
    assert progress(0) in log.messages[0]
    assert CAUSE not in log.messages[0]


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("interrupts", [False, True], ids=["timeout", "interrupt"])
@pytest.mark.parametrize("hung", [None, 100], ids=["healthy", "hung"])
def test_several_workers_name_the_length_only_without_a_hang(deploy, policy, interrupts, hung):
    settings = {"workers": 4, "interrupt_on_timeout": interrupts}
    function, log = deploy_logged(deploy, hang_at(hung, 0.4012), policy, **settings)
    use_async_handler(function)
    deliver(function, 1)
    assert len(function.committed) > 200
    (message,) = log.messages
    assert "of its 500 parts finished" in message
    assert (CAUSE in message) == (hung is None)


@pytest.mark.parametrize(("ran_s", "is_named"), [(0.2, True), (5, False)])
def test_the_oldest_call_on_any_thread_decides(monkeypatch, caplog, ran_s, is_named):
    """The longest call takes 1 s. Part 101 has run for ``ran_s`` when the watchdog reports, and
    part 450 has only just started."""
    monkeypatch.setenv("AWS_LAMBDA_RUNTIME_API", "unused")
    clock, reports, committed = SteppedClock(), [], []
    entered, reported_timeout = threading.Event(), threading.Event()

    def watch(left_s, report, **_):
        reports.append(report)
        return nullcontext()

    class Processor(KeyedBatchProcessor):
        def _host(self):
            return Host(watch=watch, notes=MemoryNotes())

    def write(record):
        if (n := record.json()) == 0:
            clock.sleep_s(1)
        elif n == 101:
            entered.set()
            assert reported_timeout.wait(60)
        elif n in range(200, 450, 50):
            assert entered.wait(60)
            clock.sleep_s(ran_s / 5)
        elif n == 450:
            reports[-1]()
            reported_timeout.set()
        committed.append(n)

    event, processor = event_from(aggregate(parts())), Processor(workers=2, clock=clock)
    assert reported(process_partial_response(event, write, processor, Context())) is None
    assert sorted(committed) == list(range(500))
    assert "of its 500 parts finished" in caplog.text
    assert (CAUSE in caplog.text) == is_named


@pytest.mark.parametrize("policy", POLICIES)
def test_every_early_end_is_a_warning_with_interrupt_on_timeout(deploy, policy):
    function, log = deploy_logged(deploy, policy=policy, interrupt_on_timeout=True)
    assert deliver(function, 3) == [0, 0, 0]
    assert [progress(270) in each and CAUSE in each for each in log.messages] == [True] * 3


def test_a_healthy_call_that_is_interrupted_is_not_taken_for_a_hang(deploy):
    function, log = deploy_logged(deploy, lambda n: 5, workers=1, interrupt_on_timeout=True)
    use_async_handler(function)
    assert deliver(function, 1) == [0]
    assert progress(5) in log.messages[0]
    assert CAUSE in log.messages[0]


def test_a_slow_note_does_not_make_a_healthy_call_look_hung(deploy):
    function, log = deploy_logged(deploy, policy="park")
    function.before_request = lambda name: function.process.loop.advance(name == "write_note")
    assert deliver(function, 2) == [0, TIMEOUT]
    assert CAUSE in log.messages[1]


def test_a_timeout_between_two_calls_is_logged(deploy):
    function, log = deploy_logged(deploy, lambda n: 0.01, "park")
    function.before_request = lambda name: name == "park_first" and function.process.sleep_s(HANG)
    assert deliver(function, 1, parts(bad=[499])) == [TIMEOUT]
    (message,) = log.messages
    assert message.startswith(f"The invocation is about to time out. {progress(499)}")
    assert CAUSE not in message


@pytest.mark.parametrize("settings", [{}, {"bulk_size": 500}], ids=["record", "bulk"])
def test_slow_failures_are_not_blamed_on_the_length(deploy, settings):
    function, log = deploy_logged(deploy, lambda n: 10 if n < 0 else 0.001, "park", **settings)
    deliver(function, 1, parts(bad=range(10)))
    assert "of its 500 parts finished" in log.messages[0]
    assert CAUSE not in log.messages[0]


def test_a_running_retry_is_not_blamed_on_the_length(deploy):
    bad_calls_s = iter([0.01, HANG])
    function, log = deploy_logged(
        deploy, lambda n: next(bad_calls_s) if n < 0 else 5 * (n < 5), "park"
    )
    assert deliver(function, 1, parts(keys=1, bad=[5])) == [TIMEOUT]
    assert progress(5) in log.messages[0]
    assert CAUSE not in log.messages[0]


def test_a_dropped_part_does_not_hide_the_length(deploy):
    function, log = deploy_logged(deploy, policy=drop)
    assert deliver(function, 1, parts(bad=[7])) == [0]
    first, second = log.messages[0].splitlines()[:2]
    assert first.endswith(f"; unsettled from {sequence(0)}")
    assert CAUSE in second


@pytest.mark.parametrize(
    "pairs",
    [rows(500), [("k", 0), *aggregate(parts())], [*aggregate(rows(2)), *rows(500)]],
    ids=["no aggregate", "not first", "finished"],
)
def test_other_early_ends_mention_no_aggregate(deploy, pairs):
    function, log = deploy_logged(deploy)
    function.deliver(pairs, 1)
    (message,) = log.messages
    assert message.endswith("the time ran out")


def test_the_keys_of_later_records_are_not_counted(deploy):
    function, log = deploy_logged(deploy)
    assert function.deliver([*aggregate(parts(keys=1)), ("other", 500)], 1) == [0]
    assert f"{CAUSE} of 30 s (keys: 1)" in log.messages[0]


def test_an_aggregate_that_is_first_only_in_a_later_chunk_is_not_blamed(deploy):
    """The record before it uses a third of the time, and the aggregate alone fits."""
    function, log = deploy_logged(deploy, lambda n: 10 if n == 500 else 0.03)
    assert in_chunks(function, 1).deliver([("k", 500), *aggregate(parts())]) == [1, None]
    (message,) = log.messages
    assert message.endswith("the time ran out")


def test_a_part_that_stops_the_batch_is_not_reported_as_out_of_time(deploy):
    function, log = deploy_logged(deploy)
    assert deliver(function, 1, parts(bad=[7])) == [0]
    assert "ValueError" in log.messages[0]
    assert "Aggregate" not in log.messages[0]
