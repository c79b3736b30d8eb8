"""Nothing is acknowledged, released or deleted before the function has finished with it."""

import base64
import subprocess
import sys
import threading
from contextlib import nullcontext, suppress

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import BadRecord, Drop, FailurePolicy, KeyedBatchProcessor, Outage, ShardlaneError
from shardlane.batch.host import Host
from shardlane.errors import ParkingError
from tests.support.entries import Context, entry, reported, sequence
from tests.support.parking_function import Deployment, event_from
from tests.support.releases import ROOT

OK = {"statusCode": 200}


def reporting(identifier):
    return {"batchItemFailures": [{"itemIdentifier": identifier}]}


def invert(record):
    return 1 / record.json()


def respond(response, processor, values, handler=invert):
    """Invoke a function that ignores the processor's response and its errors."""

    @processor.entrypoint
    def function(event, context):
        with suppress(Exception):
            process_partial_response(event, handler, processor, context)
        return response

    return function(event_from((f"k{n}", value) for n, value in enumerate(values)), Context())


@pytest.mark.parametrize(
    "response", [OK, None, "done", {"batchItemFailures": []}, reporting(sequence(3))]
)
def test_acknowledging_a_record_that_never_started_fails_the_invocation(response):
    with pytest.raises(ShardlaneError, match=rf"not processed.*{sequence(2)}.*processor.response"):
        respond(response, KeyedBatchProcessor(), [1, 0, 1, 1])


def test_acknowledging_a_batch_that_ran_out_of_time_fails_the_invocation():
    app = Deployment()
    with pytest.raises(ShardlaneError, match="not processed"):
        respond(OK, app.processor, [1] * 40, lambda record: app.clock.sleep_s(1))


def test_a_function_with_its_own_response_gets_the_whole_timeout_for_a_retry(monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_LAMBDA_RUNTIME_API", "127.0.0.1:9")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    unwatched = Host(watch=lambda *args, **kwargs: nullcontext())
    monkeypatch.setattr(KeyedBatchProcessor, "_host", lambda self: unwatched)
    app = Deployment()

    def work(record):
        app.clock.sleep_s(record.json())

    with pytest.raises(ShardlaneError, match="not processed"):
        respond(OK, app.processor, [14, 14, 1], work)
    with suppress(ShardlaneError):  # The first retry can still trust its estimate.
        respond(OK, app.processor, [14, 14, 1], work)
    assert respond(OK, app.processor, [14, 14, 1], work) is OK


def test_acknowledging_an_outage_fails_the_invocation_although_a_key_was_parked():
    def refuse(record):
        raise ConnectionRefusedError

    with pytest.raises(ShardlaneError, match="acknowledges"):
        respond(OK, Deployment(policy=FailurePolicy.park).processor, [1] * 100, refuse)


@pytest.mark.parametrize("raises", [False, True])
def test_acknowledging_a_batch_without_a_success_fails_the_invocation(raises):
    with pytest.raises(ShardlaneError, match="no record succeeded"):
        respond(OK, KeyedBatchProcessor(raise_on_entire_batch_failure=raises), [0])


def test_catching_the_error_of_a_missing_table_acknowledges_nothing():
    class MissingTable:
        def __getattr__(self, name):
            def request(*args, **kwargs):
                raise ParkingError("the table does not exist")

            return request

    with pytest.raises(ShardlaneError, match="not processed"):
        respond(OK, Deployment(MissingTable()).processor, [1])


def test_acknowledging_one_failure_among_successes_logs_a_warning(caplog):
    assert respond(OK, KeyedBatchProcessor(), [1, 0]) is OK
    assert "acknowledges records that failed" in caplog.text


@pytest.mark.parametrize("identifier", [sequence(0), sequence(1), "", None])
def test_a_response_that_repeats_every_unsettled_record_is_valid(identifier, caplog):
    assert respond(reporting(identifier), KeyedBatchProcessor(), [1, 0, 1]) == reporting(identifier)
    assert "acknowledges" not in caplog.text


@pytest.mark.parametrize("response", [OK, None, 5, {"batchItemFailures": 5}])
def test_any_response_is_valid_when_all_records_are_settled(response, caplog):
    assert respond(response, Deployment().processor, [0, 0]) is response
    assert "acknowledges" not in caplog.text


@pytest.mark.parametrize("is_retry", [False, True])
def test_only_a_retry_by_the_same_handler_settles_an_earlier_failure(is_retry):
    processor, divisors = KeyedBatchProcessor(), [1, 1, 0]

    def flaky(record):
        return 1 / divisors.pop()

    @processor.entrypoint
    def function(event, context):
        process_partial_response(event, flaky, processor, context)
        return process_partial_response(event, flaky if is_retry else invert, processor, context)

    event = event_from([("a", 1), ("b", 1)])
    if is_retry:
        assert reported(function(event, Context())) is None
    else:
        with pytest.raises(ShardlaneError, match="not processed"):
            function(event, Context())


def test_the_response_to_another_trigger_is_not_checked():
    processor = KeyedBatchProcessor()

    @processor.entrypoint
    def function(event, context):
        processor([entry(0, data=event["body"].encode())], invert).process()
        return {"statusCode": 400}

    assert function({"body": "0"}, Context()) == {"statusCode": 400}


def test_a_key_stays_held_if_its_handled_record_is_delivered_again():
    def policy(lot):
        return {Outage: FailurePolicy.stop(), Exception: FailurePolicy.park(lot, 1)}

    app, last_started = Deployment(policy=policy, workers=2), threading.Event()

    def handler(record):
        if record.partition_key == "x":
            last_started.wait(30)
            raise ConnectionRefusedError
        if record.sequence_number == sequence(4):
            last_started.set()
        invert(record)

    event = event_from([("before", 1), ("before", 0), ("x", 1), ("after", 1), ("after", 0)])
    assert reported(app.function(handler)(event, Context())) == 2
    assert app.parked() == {"before": 1, "after": 1}
    assert [key.key for key in app.store.keys("orders") if key.holder] == ["after"]


def dropping(kind):
    """A policy that drops ``kind`` and has a parking lot."""
    return lambda lot: (
        dict.fromkeys((Exception, EOFError), FailurePolicy.park(lot)) | {kind: FailurePolicy.drop()}
    )


def parked_whole(data, policy=None):
    old = Deployment()
    old.function(lambda record: 1 / 0)(event_from([("a", data)]), Context())
    return Deployment(old.store, policy)


def lines(event):
    return {
        "Records": [
            each | {"kinesis": each["kinesis"] | {"data": base64.b64encode(line).decode()}}
            for each in event["Records"]
            for line in base64.b64decode(each["kinesis"]["data"]).splitlines()
        ]
    }


@pytest.mark.parametrize("data", [b"1\n0", b"1\n0\n1"])
def test_a_record_stays_parked_if_a_later_part_fails(data):
    app = parked_whole(data)
    app.redrive(app.function(invert, lines))
    assert app.records()["a"][0].reason.startswith("ZeroDivisionError")


def test_a_record_stays_parked_if_time_runs_out_before_a_later_part():
    app = parked_whole(b"1\n2")
    app.redrive(app.function(lambda record: app.clock.sleep_s(20), lines))
    assert app.parked() == {"a": 1}


def test_the_parts_after_a_dropped_part_are_handled():
    app, handled = parked_whole(b"1\nnot JSON\n3", dropping(BadRecord)), []
    app.redrive(app.function(lambda record: handled.append(record.json()), lines))
    assert (handled, app.parked()) == ([1, 3], {})


def test_a_record_is_not_dropped_with_parts_that_never_started():
    app = parked_whole(b"1\n0\n3", dropping(Exception))
    app.redrive(app.function(invert, lines))
    assert "a part of it was not processed" in app.records()["a"][0].reason


def test_a_record_is_not_dropped_before_the_functions_second_handler_has_seen_it():
    app = parked_whole(b"0", dropping(Exception))

    @app.processor.entrypoint
    def function(event, context):
        for handler in (invert, str):
            process_partial_response(event, handler, app.processor, context)

    app.redrive(function)
    assert app.parked() == {"a": 1}


@pytest.mark.parametrize("error", [BadRecord("not JSON"), Drop("test order"), KeyError("id")])
def test_a_record_is_dropped_only_after_the_function_has_returned(error):
    app, rejects = parked_whole(b"1", dropping(Exception)), None

    def reject(record):
        raise error

    @app.processor.entrypoint
    def function(event, context):
        process_partial_response(event, reject, app.processor, context)
        if rejects is None:
            raise ConnectionError("the table of rejected records is unavailable")
        rejects.extend(record.data for record in app.processor.fail_messages)

    app.redrive(function)
    assert app.parked() == {"a": 1}
    rejects = []
    app.redrive(function)
    assert (rejects, app.parked()) == ([b"1"], {})


def test_a_retry_that_succeeds_is_logged_and_counted(caplog):
    app, lines, divisors = Deployment(), [], [1, 1, 0]
    app.processor.metrics.write_line = lines.append
    respond(OK, app.processor, [1, 1], lambda record: 1 / divisors.pop())
    assert "1 of 2 records succeeded on a retry; the first error: ZeroDivisionError" in caplog.text
    assert '"RecoveredRecords":1' in lines[0]


def test_a_cached_copy_of_a_rejected_response_is_rejected_too():
    processor, cache = KeyedBatchProcessor(), {}

    @processor.entrypoint
    def function(event, context):
        if str(event) not in cache:
            process_partial_response(event, invert, processor, context)
        return cache.setdefault(str(event), OK)

    for message in ("not processed", "without calling the processor"):
        with pytest.raises(ShardlaneError, match=message):
            function(event_from([("a", 0), ("b", 1)]), Context())


WITHOUT_DESCRIPTORS = """
import os, resource
from shardlane import FailurePolicy
from tests.support.entries import Context, event_of, reported
from tests.support.parking_function import Deployment

def write(record):
    if record.partition_key == "b":
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
        open(os.devnull)

function = Deployment(policy=lambda lot: FailurePolicy.stop()).function(write)
print(reported(function(event_of("abc"), Context())))
"""


def test_a_failure_is_reported_when_no_file_descriptor_is_left():
    """This needs a new process, in which no earlier test has imported a deferred module."""
    pytest.importorskip("resource")
    command = [sys.executable, "-c", WITHOUT_DESCRIPTORS]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert process.stdout.splitlines()[-1:] == ["1"], process.stderr
