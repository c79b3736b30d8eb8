"""A handler that changes its entry gets the same results as one that leaves it alone."""

import json
from base64 import b64decode, b64encode
from copy import copy, deepcopy

import pytest
from aws_lambda_powertools.utilities.batch import (
    BatchProcessor,
    EventType,
    process_partial_response,
)

from shardlane import FailurePolicy, KeyedBatchProcessor, ShardlaneError
from tests.support.changed_entries import CHANGES
from tests.support.entries import Context, entry, event_of, reported
from tests.support.packed import packed
from tests.support.parking_function import NO_WAIT, Deployment

each_change = pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
KEYS = "abbbc"


def payload(number):
    return json.dumps({"n": number}).encode()


def aggregate():
    parts = [(key, payload(number)) for number, key in enumerate(KEYS)]
    return {"Records": [entry(0, "outer", packed(parts))]}


def deaggregated():
    parts = enumerate(KEYS)
    return {"Records": [entry(0, key, payload(n), subSequenceNumber=n) for n, key in parts]}


def lists():
    return {"Records": [entry(0, "a", b"[0]"), entry(1, "b", b"[1, 2, 3]"), entry(2, "c", b"[4]")]}


def split(event):
    entries = [
        {**each, "kinesis": {**each["kinesis"], "data": b64encode(payload(number)).decode()}}
        for each in event["Records"]
        for number in json.loads(b64decode(each["kinesis"]["data"]))
    ]
    return {"Records": entries}


def plain():
    return event_of(KEYS)


FUNCTIONS = {
    "decorated": {},
    "undecorated": {"is_decorated": False},
    "threads": {"workers": 4},
    "bulk": {"bulk_size": 10},
    "order key": {"key": lambda record: "customer", "is_decorated": False},
    "latency": {"latency_metric": True},
    "stop": {"policy": lambda lot: FailurePolicy.stop(attempts=2, backoff=NO_WAIT)},
    "drop": {"policy": lambda lot: FailurePolicy.drop(attempts=2, backoff=NO_WAIT)},
    "aggregate": {"event": aggregate},
    "deaggregated": {"event": deaggregated},
    "split": {"event": lists, "prepare": split},
}


def history(change, caplog, event=plain, prepare=None, is_decorated=True, **settings):
    """Record 2 fails in a batch and in a redrive, and then succeeds. Return what a user sees."""
    app, seen, bad = Deployment(draw=lambda: 0.5, **settings), [], {2}
    caplog.clear()

    def handler(given):
        records = given if isinstance(given, list) else [given]
        numbers = [each.kinesis.data_as_json()["n"] for each in records]
        seen.extend((each.event_id, each.event_source_arn, each.kinesis.data) for each in records)
        for each in records:
            change(each.raw_event)
        if bad.intersection(numbers):
            raise ValueError("current transaction is aborted")

    function = app.function(handler, prepare or (lambda event: event))
    function = function if is_decorated else function.__wrapped__
    response, outcome = function(event(), Context()), app.processor.outcome
    failed = [each.record.to_event() for each in outcome.first_failures]
    parked = [
        each.record(each.data).to_event() for records in app.records().values() for each in records
    ]
    held = [key.is_held(app.clock.wall_ms()) for key in app.store.keys("orders")]
    if app.processor.lot is not None:
        app.redrive(function)
        bad.clear()
        app.redrive(function)
    assert app.parked() == {}
    logs = [each.getMessage().partition("\n")[0] for each in caplog.records]
    return response, outcome[:7], failed, parked, held, sorted(seen), logs


@each_change
@pytest.mark.parametrize("settings", FUNCTIONS.values(), ids=FUNCTIONS)
def test_change_affects_no_response_retry_log_or_parked_record(change, settings, caplog):
    assert history(change, caplog, **settings) == history(lambda entry: None, caplog, **settings)


@each_change
@pytest.mark.parametrize("is_decorated", [False, True])
def test_function_sees_the_changes_to_a_healthy_batch_as_in_powertools(change, is_decorated):
    def handler(record):
        change(record.raw_event)

    def run(processor, decorator):
        def function(event, context):
            return process_partial_response(event, handler, processor)

        event = plain()
        response = decorator(function)(event, Context())
        assert list(map(id, processor.success_messages)) == list(map(id, event["Records"]))
        return response, json.dumps(event, default=lambda value: "an object")

    ours, theirs = KeyedBatchProcessor(), BatchProcessor(EventType.KinesisDataStreams)
    decorator = ours.entrypoint if is_decorated else lambda function: function
    assert run(ours, decorator) == run(theirs, lambda function: function)


def failing(change, attempts):
    def handler(record):
        number = record.json()["n"]
        change(record.raw_event)
        if number == 2 and next(attempts, False):
            raise ValueError("rejected")

    return handler


def test_failed_record_keeps_the_changes_of_its_last_call():
    app = Deployment()
    handler = failing(lambda entry: entry.update(tenant="acme"), iter([True] * 3))
    app.function(handler)(plain(), Context())
    assert [each["tenant"] for each in app.processor.fail_messages] == ["acme"]


@each_change
def test_response_that_acknowledges_unprocessed_records_is_still_rejected(change):
    processor, is_first = KeyedBatchProcessor(), iter([True])

    @processor.entrypoint
    def function(event, context):
        if next(is_first, False):  # Later deliveries get a cached response, as with @idempotent.
            process_partial_response(event, failing(change, iter([True])), processor, context)

    with pytest.raises(ShardlaneError, match="that were not processed"):
        function(plain(), Context())
    with pytest.raises(ShardlaneError, match="repeated a rejected response"):
        function(plain(), Context())


@pytest.mark.parametrize("passes_copy", [False, True])
def test_function_can_pass_a_changed_record_again(passes_copy, caplog):
    processor = KeyedBatchProcessor()
    handler = failing(lambda entry: entry.pop("eventID", None), iter([True]))

    @processor.entrypoint
    def function(event, context):
        again = deepcopy(event) if passes_copy else event
        first = reported(process_partial_response(event, handler, processor, context))
        return process_partial_response({"Records": again["Records"][first:]}, handler, processor)

    assert reported(function(plain(), Context())) is None
    assert "acknowledges" not in caplog.text


@each_change
def test_handwritten_event_is_reported_with_its_label(change):
    event = plain()
    for number, each in enumerate(event["Records"]):
        each["kinesis"]["sequenceNumber"] = f"seq-{number}"
    response = process_partial_response(event, failing(change, iter([True])), KeyedBatchProcessor())
    assert response == {"batchItemFailures": [{"itemIdentifier": "seq-2"}]}


def test_enriched_entry_is_parked_with_its_original_nested_objects():
    app, event = Deployment(), plain()
    event["Records"][2]["order"] = {"lines": [1, 2, 3]}
    handler = failing(lambda entry: entry.get("order", {}).pop("lines", 0), iter([True] * 3))
    process_partial_response(event, handler, app.processor)
    first = app.records()["b"][0]
    assert first.record(first.data)["order"] == {"lines": [1, 2, 3]}


def test_retry_receives_the_same_objects_that_the_function_added():
    app, event, collected = Deployment(), plain(), []
    event["Records"][2]["results"] = collected
    handler = failing(lambda entry: entry.pop("results", []).append("row"), iter([True]))
    process_partial_response(event, handler, app.processor)
    assert collected == ["row", "row"]


def test_retry_keeps_what_the_key_function_added():
    def key(record):
        record.raw_event["customer"] = "alice"
        return "alice"

    app = Deployment(key=key)
    handler = failing(lambda entry: entry.pop("customer"), iter([True]))
    app.function(handler)(aggregate(), Context())
    assert (app.processor.outcome.handled, app.processor.outcome.recovered) == (5, 1)


@pytest.mark.parametrize("is_decorated", [False, True])
def test_clearing_entries_through_the_event_parks_the_delivered_payloads(is_decorated):
    app, event = Deployment(), plain()
    entries = {each["kinesis"]["sequenceNumber"]: each for each in event["Records"]}

    def handler(record):
        entries[record.sequence_number].clear()
        if record.json()["n"] == 2:
            raise ValueError("rejected")

    function = app.function(handler)
    (function if is_decorated else function.__wrapped__)(event, Context())
    assert [each.data for each in app.records()["b"]] == [payload(2), payload(3)]


@pytest.mark.parametrize(
    "kinesis_of",
    [
        lambda record: record["kinesis"],
        lambda record: record.kinesis.raw_event,
        lambda record: copy(record.kinesis).raw_event,
        lambda record: record.to_event()["kinesis"],
        lambda record: dict(record)["kinesis"],
    ],
)
def test_retry_receives_the_entry_whichever_way_the_handler_reached_it(kinesis_of):
    app, attempts = Deployment(), iter([True])

    def handler(record):
        kinesis_of(record).pop("data")
        if next(attempts, False):
            raise ValueError("rejected")

    app.function(handler)(plain(), Context())
    assert (app.processor.outcome.handled, app.processor.outcome.recovered) == (5, 1)
