"""The contexts and events that existing unit tests of Powertools handlers use."""

import pytest
from aws_lambda_powertools.utilities.batch import (
    BatchProcessor,
    EventType,
    process_partial_response,
)
from aws_lambda_powertools.utilities.typing import LambdaContext

from shardlane import BadEvent, FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.testing import without_tables
from tests.support.entries import Context, event_of, reported
from tests.support.parking_function import Deployment


class NoTimeLeft(LambdaContext):
    def get_remaining_time_in_millis(self):
        return 0


@pytest.mark.parametrize(
    ("context", "in_lambda", "position"),
    [
        (LambdaContext(), False, None),
        (LambdaContext(), True, 1),
        (NoTimeLeft(), False, 1),
        (Context(0), False, 1),
    ],
)
def test_only_powertools_context_outside_lambda_has_no_deadline(
    context, in_lambda, position, monkeypatch, tmp_path
):
    if in_lambda:
        monkeypatch.setenv("AWS_LAMBDA_RUNTIME_API", "unused")
        monkeypatch.setenv("TMPDIR", str(tmp_path))
    app = Deployment(policy=lambda lot: FailurePolicy.stop())
    assert reported(app.function(lambda record: None)(event_of("abc"), context)) == position


def labelled(keys, label="seq-{}".format):
    event = event_of(keys)
    for position, entry in enumerate(event["Records"]):
        entry["kinesis"]["sequenceNumber"] = label(position)
        if label(position) is None:
            del entry["kinesis"]["sequenceNumber"]
    return event


LABELS = {
    "labels": "seq-{}".format,
    "missing": lambda position: None,
    "equal": lambda position: "same",
    "integers": lambda position: 9 - position,
    "mixed": lambda position: str(position) if position else "first",
}


def test_the_handler_and_the_response_have_the_labels_as_with_powertools():
    def handle(record):
        if record.kinesis.sequence_number == "seq-2":
            raise ValueError

    results = []
    for processor in (BatchProcessor(EventType.KinesisDataStreams), KeyedBatchProcessor()):
        response = process_partial_response(labelled("aba"), handle, processor, LambdaContext())
        results.append((response, processor.success_messages))
    assert results[0] == results[1]
    assert results[0][0] == {"batchItemFailures": [{"itemIdentifier": "seq-2"}]}


@pytest.mark.parametrize("label", LABELS.values(), ids=LABELS)
def test_handwritten_records_are_parked_and_redriven_in_order(label):
    app, bad, saved = Deployment(), {1}, []

    def save(record):
        if record.json()["n"] in bad:
            raise ValueError
        saved.append(record.json()["n"])

    function = app.function(save)
    for keys in ("abab", "b"):
        assert function(labelled(keys, label)) == {"batchItemFailures": []}
    assert (saved, app.parked()) == ([0, 2], {"b": 3})
    bad.clear()
    app.redrive(function)
    assert (saved, app.parked()) == ([0, 2, 1, 3, 0], {})


def test_a_failed_record_without_a_number_is_reported():
    app = Deployment(policy=lambda lot: FailurePolicy.stop())
    function = app.function(lambda record: 1 / (1 - record.json()["n"]))
    assert len(function(labelled("ab", LABELS["missing"]))["batchItemFailures"]) == 1


def test_a_handwritten_record_with_corrupt_data_stays_parked():
    app, event = Deployment(), labelled("ab")
    event["Records"][0]["kinesis"]["data"] = "!"
    function = app.function(lambda record: None)
    function(event)
    app.redrive(function)
    assert app.parked() == {"a": 1}


def test_labels_are_rejected_with_a_table():
    lot = ParkingLot(consumer="orders", table="parking")
    processor = KeyedBatchProcessor(on_failure=FailurePolicy.park(lot))
    with pytest.raises(BadEvent, match="without_tables"):
        process_partial_response(labelled("a"), lambda record: None, processor)
    with without_tables():
        process_partial_response(labelled("a"), lambda record: None, processor)
    assert processor.outcome.handled == 1


def test_labels_are_rejected_in_lambda(monkeypatch):
    monkeypatch.setenv("AWS_LAMBDA_RUNTIME_API", "unused")
    with pytest.raises(BadEvent, match="decimal digits"):
        process_partial_response(labelled("a"), lambda record: None, KeyedBatchProcessor())


def test_another_service_is_rejected_among_handwritten_records():
    event = labelled("a")
    event["Records"].append({"eventSource": "aws:sqs", "body": "{}"})
    with pytest.raises(BadEvent, match=r"Records\[1\] comes from 'aws:sqs'"):
        process_partial_response(event, lambda record: None, KeyedBatchProcessor())
