"""A record whose retry has no result appears as failed, and is not lost."""

import threading

import pytest

from shardlane import FailurePolicy, Park, PartialFailure
from shardlane.batch.calls.dispatch import Dispatcher
from shardlane.batch.deadline.strategies import Interrupt
from shardlane.batch.state import Batch
from shardlane.errors import HandlerTimeout, ShardlaneError
from shardlane.policy import Policies
from tests.support.entries import CONSUMER_ARN, STREAM_ARN, Context, Countdown, event_of, sequence
from tests.support.parking_function import NO_WAIT, Deployment
from tests.support.row_locks import Database

pytestmark = pytest.mark.usefixtures("without_collector")

POLICIES = {
    "stop": lambda lot: FailurePolicy.stop(3, NO_WAIT),
    "drop": lambda lot: FailurePolicy.drop(3, NO_WAIT),
    "park": FailurePolicy.park,
}


class Function:
    """A function that builds its own response. Its sink rejects ``b`` and ``c``, and then fails
    their retry as a whole when no time remains."""

    def __init__(self, policy="park", **settings):
        self.app = Deployment(policy=POLICIES[policy], bulk_size=10, **settings)
        self.processor, self.calls, self.committed = self.app.processor, 0, []

    def write(self, records):
        self.calls += 1
        if self.calls == 1:
            self.committed.append(records[0].partition_key)
            raise PartialFailure({1: ConnectionError("secret"), 2: ConnectionError("secret")})
        if self.calls == 2:
            self.app.clock.now_s += 29
            raise ValueError
        self.committed += [record.partition_key for record in records]

    def handle(self, event, context):
        with self.processor(event["Records"], self.write, context):
            self.results = self.processor.process()
        numbers = [record.kinesis.sequence_number for record in self.processor.fail_messages]
        return {"batchItemFailures": [{"itemIdentifier": number} for number in numbers]}


@pytest.mark.parametrize("arn", [STREAM_ARN, CONSUMER_ARN], ids=["polling", "fan-out"])
@pytest.mark.parametrize("policy", POLICIES)
def test_a_response_from_fail_messages_loses_no_record(policy, arn):
    function = Function(policy)
    entries = [entry | {"eventSourceARN": arn} for entry in event_of("abc")["Records"]]
    response = function.handle({"Records": entries}, Countdown(function.app.clock))
    assert response["batchItemFailures"] == [{"itemIdentifier": sequence(n)} for n in (1, 2)]
    assert [result[0] for result in function.results] == ["success", "fail", "fail"]
    function.handle({"Records": entries[1:]}, Countdown(function.app.clock))
    assert function.committed == list("abc")


@pytest.mark.parametrize("messages", [True, False])
def test_the_failure_hook_receives_the_redacted_reason(messages):
    function, received = Function(error_messages=messages), []
    inherited = function.processor.failure_handler

    def failure_handler(record, exception):
        received.append(exception)
        return inherited(record, exception)

    function.processor.failure_handler = failure_handler
    function.handle(event_of("abc"), Countdown(function.app.clock))
    assert len(received) == 2
    assert received == function.processor.exceptions
    for kind, error, traceback in received:
        assert (kind, traceback, error.__context__) == (ShardlaneError, None, None)
        assert str(error).endswith("ConnectionError: secret" if messages else "ConnectionError")


def test_entrypoint_rejects_a_response_that_acknowledges_the_record():
    function = Function()

    @function.processor.entrypoint
    def acknowledge(event, context):
        function.handle(event, context)

    with pytest.raises(ShardlaneError, match="not processed"):
        acknowledge(event_of("abc"), Countdown(function.app.clock))


@pytest.mark.parametrize("has_entrypoint", [True, False])
def test_a_redrive_keeps_the_record(has_entrypoint):
    app, calls, failed = Deployment(bulk_size=10, workers=4), [], {}
    parking = Database(dict.fromkeys("abcd", [Park] * 10))
    app.function(parking.write)(event_of("abcd"), Context())
    app.processor.failure_handler = lambda record, info: failed.update(
        {record.partition_key: info[0]}
    )

    async def write(records):
        calls.append([record.partition_key for record in records])
        if len(calls) == 1:
            raise PartialFailure({index: ConnectionError() for index in range(4)})
        if len(calls) == 2:
            raise ValueError
        if len(calls) == 3:
            app.clock.now_s += 29

    function = app.function(write) if has_entrypoint else app.function(write).__wrapped__
    app.redrive(function)
    assert len(calls[1]) == 4
    assert failed == dict.fromkeys(calls[1][2:], ShardlaneError)
    assert set(app.parked()) == set(failed)
    app.redrive(function)
    assert (sorted(key for call in calls[2:] for key in call), app.parked()) == (list("abcd"), {})


def test_a_record_that_is_parked_while_its_retry_starts_keeps_its_timeout(monkeypatch):
    is_formatting, is_parked, has_started = (threading.Event() for _ in range(3))
    app, to_text, park = Deployment(workers=2), Policies.to_text, Dispatcher.finish_overrun

    def format_until_parked(policies, error):
        app.clock.now_s += 30
        is_formatting.set()
        assert is_parked.wait(60)
        return to_text(policies, error)

    def reach_deadline(strategy):
        assert is_formatting.wait(60)
        return 0

    def park_and_resume_retry(dispatcher):
        park(dispatcher)
        is_parked.set()
        assert has_started.wait(60)

    def write(record):
        if is_parked.is_set():
            has_started.set()
        raise ValueError

    monkeypatch.setattr(Policies, "to_text", format_until_parked)
    monkeypatch.setattr(Interrupt, "wait_s", reach_deadline)
    monkeypatch.setattr(Dispatcher, "finish_overrun", park_and_resume_retry)
    app.function(write)(event_of("a"), Countdown(app.clock))
    assert app.parked() == {"a": 1}
    assert [kind for kind, _, _ in app.processor.exceptions] == [HandlerTimeout]


def test_an_abandoned_retry_that_fails_while_the_results_are_read_keeps_its_error(monkeypatch):
    has_failed, is_read, is_counted = (threading.Event() for _ in range(3))
    count_attempt, get_unfinished = Batch.count_attempt, Batch.get_unfinished_retries
    app, errors = Deployment(policy=POLICIES["stop"], workers=2), iter([KeyError, ValueError])

    def count_retry_late(batch, position, error, ran_s):
        if isinstance(error, KeyError):
            return count_attempt(batch, position, error, ran_s)
        app.clock.now_s += 30
        has_failed.set()
        assert is_read.wait(60)
        attempts = count_attempt(batch, position, error, ran_s)
        is_counted.set()
        return attempts

    def reach_deadline(strategy):
        assert has_failed.wait(60)
        return 0

    def read_and_resume_retry(batch):
        unfinished = get_unfinished(batch)
        assert set(unfinished) == {1}
        is_read.set()
        assert is_counted.wait(60)
        return unfinished

    def write(record):
        if record.json()["n"] == 1:
            raise next(errors)

    monkeypatch.setattr(Batch, "count_attempt", count_retry_late)
    monkeypatch.setattr(Interrupt, "wait_s", reach_deadline)
    monkeypatch.setattr(Batch, "get_unfinished_retries", read_and_resume_retry)
    response = app.function(write)(event_of("aa"), Countdown(app.clock))
    assert response["batchItemFailures"] == [{"itemIdentifier": sequence(1)}]
    assert [kind for kind, _, _ in app.processor.exceptions] == [ValueError]
