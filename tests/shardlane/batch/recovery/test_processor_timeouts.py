"""One worker runs on the caller's thread, and a slow or hanging record still gets settled."""

import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy
from shardlane.parking.redrive import redrive_event
from tests.support.entries import Context, event_of, reported
from tests.support.packed import packed
from tests.support.parking_function import Deployment, event_from


@pytest.fixture(autouse=True)
def restored_alarm():
    before = signal.signal(signal.SIGALRM, signal.SIG_DFL)
    yield
    signal.alarm(0)
    signal.signal(signal.SIGALRM, before)


def wait():
    threading.Event().wait(30)


def backtrack():
    re.match(r"(a+)+b", "a" * 32)


def swallow():
    with suppress(BaseException):
        wait()


def hanging(app, hang=wait):
    def handler(record):
        if record.partition_key == "b":
            app.clock.now_s += 1
            hang()

    return app.function(handler)


@pytest.mark.parametrize("policy", [FailurePolicy.park, lambda lot: FailurePolicy.drop()])
def test_the_handler_runs_on_the_calling_thread(policy):
    threads = []
    function = Deployment(policy=policy).function(lambda _: threads.append(threading.get_ident()))
    function(event_of("a"), Context())
    with ThreadPoolExecutor(1) as pool:
        pool.submit(function, event_of("a"), Context()).result()
        assert threads == [threading.get_ident(), pool.submit(threading.get_ident).result()]
    assert signal.getsignal(signal.SIGALRM) is signal.SIG_DFL
    assert signal.getitimer(signal.ITIMER_REAL) == (0, 0)


@pytest.mark.parametrize(
    ("hang", "scheduled"), [(wait, False), (backtrack, False), (swallow, False), (swallow, True)]
)
@pytest.mark.usefixtures("interrupts_only_hangs")
def test_a_hanging_handler_is_parked_with_the_line_where_it_hung(hang, scheduled):
    app = Deployment(latency_metric=scheduled)
    assert reported(hanging(app, hang)(event_of("abc"), Context(600))) == 2
    (parked,) = app.records()["b"]
    assert parked.reason.startswith("HandlerTimeout")
    assert f"in {hang.__name__}" in parked.traceback


@pytest.mark.usefixtures("interrupts_only_hangs")
def test_the_applications_alarm_is_left_alone():
    def own(number, frame):
        raise AssertionError("too early")

    signal.signal(signal.SIGALRM, own)
    signal.alarm(1_000)
    app = Deployment(policy=lambda lot: FailurePolicy.drop())
    assert reported(hanging(app)(event_of("ab"), Context(600))) is None
    assert app.processor.outcome.dropped == 1
    assert (signal.getsignal(signal.SIGALRM), signal.alarm(0) > 0) == (own, True)


def test_an_alarm_that_the_handler_sets_is_left_alone():
    def handler(record):
        signal.signal(signal.SIGALRM, print)
        signal.alarm(1_000)

    Deployment().function(handler)(event_of("a"), Context())
    assert (signal.getsignal(signal.SIGALRM), signal.alarm(0) > 0) == (print, True)


@pytest.mark.usefixtures("interrupts_only_hangs")
def test_a_redrive_interrupts_a_hanging_handler():
    app = Deployment()
    app.function(lambda record: 1 / 0)(event_of("b"), Context())
    hanging(app)(redrive_event(), Context(600))
    assert app.records()["b"][0].reason.startswith("HandlerTimeout")


@pytest.mark.parametrize("seconds", [5, 10, 14, 25])
def test_a_slow_failure_is_parked_in_its_first_invocation(seconds):
    app = Deployment()

    def handler(record):
        if record.partition_key == "b":
            app.clock.now_s += seconds
            raise TimeoutError

    assert reported(app.function(handler)(event_of("abc"), Context())) is None
    assert app.parked() == {"b": 1}


def test_the_backoffs_of_many_bad_records_overlap():
    app = Deployment(policy=FailurePolicy.park, draw=lambda: 0.5)
    app.function(lambda record: 1 / 0)(event_of("abcdefghijklmnopqrst"), Context())
    assert len(app.parked()) == 20
    assert sum(app.clock.slept_s) == pytest.approx(0.15)


@pytest.mark.parametrize("settings", [{}, {"workers": 4}, {"bulk_size": 10}])
def test_a_late_record_that_kills_the_process_is_parked(settings):
    app = Deployment(**settings)
    app.clock.now_s = 1_780_000_100

    def handler(record):
        raise KeyboardInterrupt

    for _ in range(4):
        with suppress(KeyboardInterrupt):
            app.function(handler)(event_of("a"), Context())
    assert app.records()["a"][0].reason.startswith("ProcessCrashed")


def test_a_late_aggregate_runs_one_record_at_a_time_only_after_a_crash():
    app, calls = Deployment(bulk_size=10), []
    app.clock.now_s = 1_780_000_100

    def handler(records):
        calls.append("".join(record.partition_key for record in records))
        if "x" in calls[-1]:
            raise KeyboardInterrupt

    for keys in ["abc"] * 2 + ["axc"] * 4:
        with suppress(KeyboardInterrupt):
            app.function(handler)(event_from([("k", packed([(key, b"1") for key in keys]))]))
    assert calls == ["abc", "abc", "axc", "a", "x", "a", "x", "a", "c"]
    assert app.parked() == {"x": 1}


def test_the_entrypoint_supplies_the_deadline_if_the_function_omits_the_context():
    app = Deployment()

    @app.processor.entrypoint
    def function(event, context):
        return process_partial_response(event, lambda _: app.clock.sleep_s(14), app.processor)

    assert reported(function(event_of("abc"), Context())) == 2


@pytest.mark.usefixtures("interrupts_only_hangs")
def test_a_record_is_not_dropped_for_the_time_of_the_functions_own_setup():
    app, context = Deployment(policy=lambda lot: FailurePolicy.drop()), Context(3_000)

    def slow_setup(event):
        context.left_ms = 200
        return event

    def handler(record):
        app.clock.now_s += 0.15
        wait()

    assert reported(app.function(handler, slow_setup)(event_of("a"), context)) == 0
    assert app.processor.outcome.dropped == 0
