"""Once a batch has stopped, the records that Lambda will deliver again are left alone."""

import threading

import pytest

from shardlane import FailurePolicy, PartialFailure
from tests.support.entries import Context, event_of, reported
from tests.support.parking_function import Deployment


def test_a_record_after_the_stop_is_not_both_redriven_and_delivered_again():
    def write(records):
        numbers = [record.json()["n"] for record in records]
        if rejected := {index: errors[n] for index, n in enumerate(numbers) if n in errors}:
            raise PartialFailure(rejected)
        written.extend(numbers)

    def policy(lot):
        return {ValueError: FailurePolicy.park(lot, 1), Exception: FailurePolicy.stop(attempts=1)}

    errors, written = {0: ValueError(), 2: LookupError()}, []
    app, event = Deployment(policy=policy, bulk_size=10, unique_keys=True), event_of("aaba")
    function = app.function(write)
    assert reported(function(event, Context())) == 2
    errors.clear()
    app.redrive(function)
    assert reported(function({"Records": event["Records"][2:]}, Context())) is None
    assert written == [0, 1, 2, 3]


def test_no_record_starts_after_another_thread_has_ended_the_invocation():
    def write(record):
        key = record.partition_key
        threads[key] = threading.current_thread()
        if key != "c":
            both_running.wait(60)
        if key == "a":
            raise KeyboardInterrupt
        threads["a"].join(60)
        written.append(key)

    threads, both_running, written = {}, threading.Barrier(2), []
    with pytest.raises(KeyboardInterrupt):
        Deployment(workers=2).function(write)(event_of("abc"), Context())
    threads["b"].join(60)
    assert written == ["b"]
