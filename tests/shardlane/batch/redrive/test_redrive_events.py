"""A function cannot tell a redrive from an ordinary invocation."""

import json
import logging
import random
import time
import uuid
from collections import namedtuple
from dataclasses import dataclass
from unittest.mock import MagicMock

import pytest
from aws_lambda_powertools.utilities import typing
from aws_lambda_powertools.utilities.batch import process_partial_response
from awslambdaric.lambda_context import LambdaContext

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot, PartialFailure, SettingsError
from shardlane.parking.keys import key_hash
from shardlane.parking.redrive import redrive_event
from tests.support.entries import STREAM_ARN, Context, Countdown, entry, reported
from tests.support.packed import packed
from tests.support.parking_function import Deployment, event_from


class Archive:
    """Writes one object per call. Every record fails until ``fix`` is called."""

    def __init__(self, **settings):
        self.app = Deployment(**settings)
        self.fails = lambda record: True
        self.events, self.contexts, self.objects, self.write_s = [], [], [], 0
        self.function = self.app.processor.entrypoint(self.undecorated)

    def undecorated(self, event, context):
        self.events.append(event)
        self.contexts.append(context)
        with self.app.processor(event["Records"], self.parse, context) as processor:
            results = processor.process()
        self.objects.append([row for status, row, _ in results if status == "success"])
        self.app.clock.sleep_s(self.write_s)
        return processor.response()

    def parse(self, record):
        if self.fails(record):
            raise ValueError("unknown schema")
        return record.json()

    def park(self, *events):
        for event in events:
            assert reported(self.function(event, Context())) is None
        return self.fix()

    def fix(self):
        self.fails = lambda record: False
        self.events, self.contexts, self.objects = [], [], []
        return self


def numbered(count, start=0):
    return event_from([("a", n) for n in range(start, start + count)], start)


@dataclass(frozen=True, slots=True)
class Frozen:
    aws_request_id: str = "first"
    function_name: str = "orders"


class ReadOnly(typing.LambdaContext):
    _aws_request_id, _function_name = "first", "orders"
    get_remaining_time_in_millis = None


CONTEXTS = {
    "lambda": lambda: LambdaContext("first", None, None, time.time() * 1000 + 900_000),
    "frozen": Frozen,
    "read-only": ReadOnly,
    "tuple": lambda: namedtuple("Context", "aws_request_id function_name")("first", "orders"),
    "mock": lambda: MagicMock(aws_request_id="first"),
}


@pytest.mark.parametrize("kind", CONTEXTS)
def test_each_further_call_has_its_own_logged_request_id(kind, monkeypatch, caplog):
    monkeypatch.setenv("REDRIVE_BATCH_SIZE", "1")
    caplog.set_level(logging.INFO, "shardlane")
    archive, context = Archive().park(numbered(3)), CONTEXTS[kind]()
    archive.function(redrive_event(), context)
    first, *others = archive.contexts
    assert first is context
    assert context.aws_request_id == "first"
    assert len({uuid.UUID(each.aws_request_id) for each in others}) == 2
    for each in others:
        assert each.function_name == context.function_name
        assert any("first" in line and each.aws_request_id in line for line in caplog.messages)


@pytest.mark.parametrize("context", [None, {}, object()])
def test_a_context_without_a_request_id_is_passed_unchanged(context, monkeypatch):
    monkeypatch.setenv("REDRIVE_BATCH_SIZE", "1")
    archive = Archive().park(numbered(2))
    archive.function(redrive_event(), context)
    assert [each is context for each in archive.contexts] == [True, True]


def test_a_drain_keeps_the_batch_size_and_never_reuses_the_batchs_request_id(monkeypatch):
    monkeypatch.setenv("REDRIVE_BATCH_SIZE", "5")
    archive = Archive().park(numbered(30))
    archive.write_s = 20
    archive.app.redrive(archive.function)
    archive.fix().write_s = 0
    archive.function(numbered(5, 30), Context())
    assert archive.objects[:3] == [[], [5, 6, 7, 8, 9], [10, 11, 12, 13, 14]]
    assert len({each.aws_request_id for each in archive.contexts}) == len(archive.objects)


@pytest.mark.parametrize("keys", [None, [key_hash("a")]], ids=["scheduled", "requested"])
def test_the_batch_size_counts_kinesis_records(keys, monkeypatch):
    monkeypatch.setenv("REDRIVE_BATCH_SIZE", "2")
    archive = Archive().park(event_from([("outer", packed([("a", b"1")] * 10))] * 3))
    archive.function(redrive_event(keys), Context())
    assert [len(rows) for rows in archive.objects] == [20, 10]


def test_the_batch_size_limits_the_bulk_calls_of_an_undecorated_function(monkeypatch):
    monkeypatch.setenv("REDRIVE_BATCH_SIZE", "4")
    app, calls = Deployment(Archive().park(numbered(10)).app.store, bulk_size=100), []
    process_partial_response(redrive_event(), calls.append, app.processor, Context())
    assert ([len(each) for each in calls], app.parked()) == ([4, 4, 2], {})


@pytest.mark.parametrize("size", ["0", "10001", "-1", "1.5", "ten"])
def test_an_invalid_batch_size_is_rejected(size, monkeypatch):
    monkeypatch.setenv("REDRIVE_BATCH_SIZE", size)
    with pytest.raises(SettingsError, match="REDRIVE_BATCH_SIZE must be an integer from 1 to"):
        KeyedBatchProcessor()


def test_an_event_exceeds_the_payload_limit_only_to_hold_one_record():
    sizes = [3_000_000, 2_000_000, 5_000_000]
    archive = Archive().park(event_from(("a", "x" * size) for size in sizes))
    archive.app.redrive(archive.function)
    assert [list(map(len, rows)) for rows in archive.objects] == [[size] for size in sizes]


@pytest.mark.parametrize("seed", range(20))
def test_events_of_two_streams_are_separate_and_keep_each_keys_order(seed, monkeypatch):
    draw = random.Random(seed)
    size = draw.choice([1, 3, 100])
    monkeypatch.setenv("REDRIVE_BATCH_SIZE", str(size))
    rows = [[draw.choice("abcd"), STREAM_ARN + draw.choice("12"), n] for n in range(40)]
    entries = [entry(row[2], row[0], json.dumps(row).encode(), arn=row[1]) for row in rows]
    archive = Archive().park(*({"Records": [each]} for each in entries))
    bad = draw.choice(rows)
    for archive.fails in (lambda record: record.json() == bad, lambda record: False):
        archive.app.redrive(archive.function)
    for event, written in zip(archive.events, archive.objects, strict=True):
        assert len(event["Records"]) <= size
        assert len({each["eventSourceARN"] for each in event["Records"]}) == 1
        # A function that pairs results with the event's records by index needs the same order.
        assert written == sorted(written, key=lambda row: row[2])
    written = [row for each in archive.objects for row in each]
    assert sorted(written, key=lambda row: row[:2]) == sorted(rows)
    assert archive.app.parked() == {}


def other_lot(app):
    lot = ParkingLot(consumer="refunds", store=app.store)
    return KeyedBatchProcessor(on_failure=FailurePolicy.park(lot))


def test_stacked_entrypoints_of_two_lots_are_rejected():
    archive = Archive()
    with pytest.raises(SettingsError, match="lot 'orders' is never redriven"):
        other_lot(archive.app).entrypoint(KeyedBatchProcessor().entrypoint(archive.function))


def test_a_second_lot_without_an_entrypoint_is_reported_once(caplog):
    archive = Archive().fix()
    function = other_lot(archive.app).entrypoint(archive.undecorated)
    for _ in range(2):
        function(numbered(1), Context())
    assert caplog.text.count("lot 'orders' is never redriven") == 1


@pytest.mark.parametrize(
    "inner_first", ["own own", "own none", "none own", "own same", "same own", "same"]
)
def test_entrypoints_with_one_lot_redrive_it(inner_first):
    archive = Archive()
    processors = {
        "own": archive.app.processor,
        "none": KeyedBatchProcessor(),
        "same": Deployment(archive.app.store, clock=archive.app.clock).processor,
    }
    archive.function = archive.undecorated
    for name in inner_first.split():
        archive.function = processors[name].entrypoint(archive.function)
    archive.park(numbered(3)).app.redrive(archive.function)
    assert (archive.objects, archive.app.parked()) == ([[0, 1, 2]], {})


def test_another_processors_policy_drops_nothing():
    def dropping(lot):
        return {ValueError: FailurePolicy.drop(), Exception: FailurePolicy.park(lot)}

    archive = Archive()
    archive.function(numbered(2), Context())
    outer = Deployment(archive.app.store, dropping)
    outer.redrive(outer.processor.entrypoint(archive.function))
    assert (len(archive.events), archive.app.parked()) == (2, {"a": 2})


def test_a_bulk_call_with_an_invalid_partial_failure_is_not_repeated_in_the_same_redrive():
    def reject(records):
        raise ValueError("unknown schema")

    def write(records):
        written.extend(each.json() for each in records)
        raise PartialFailure({len(records): ValueError("the index is out of range")})

    app, written = Deployment(bulk_size=10), []
    app.function(reject)(numbered(4), Context())
    app.redrive(app.function(write))
    assert (written, app.parked()) == ([0, 1, 2, 3], {"a": 4})


def test_bisecting_a_slow_function_stops_in_time_to_delete_the_records_that_it_wrote():
    archive = Archive().park(numbered(4))
    app, written = archive.app, []

    @app.processor.entrypoint
    def function(event, context):
        rows = []
        response = process_partial_response(event, rows.append, app.processor, context)
        app.clock.sleep_s(1 if len(rows) > 2 else 20)
        if len(rows) > 2:
            raise ValueError("the request is too large")
        written.extend(each.json() for each in rows)
        return response

    for _ in range(4):
        app.clock.now_s += 7_200
        context = Countdown(app.clock)
        function(redrive_event(), context)
        assert context.get_remaining_time_in_millis() > 0
    assert (written, app.parked()) == ([0, 1, 2, 3], {})


def test_a_decoded_part_is_not_confused_with_another_if_the_function_splits_differently():
    def split(event):
        (whole,) = event["Records"]
        parts = [whole["kinesis"] | {"data": {"n": n}} for n in order]
        return {"Records": [whole | {"kinesis": part} for part in parts]}

    def write(record):
        if (n := record["kinesis"]["data"]["n"]) == rejected:
            raise ValueError("unknown schema")
        written.append(n)

    app, written, order, rejected = Deployment(), [], [1, 2], 2
    function = app.function(write, split)
    function(event_from([("a", [1, 2])]), Context())
    order, rejected = [2, 1], None
    app.redrive(function)
    assert (written, app.parked()) == ([1, 2], {})


def test_a_second_store_with_the_same_consumer_name_is_refused():
    archive = Archive()
    with pytest.raises(SettingsError, match="never redriven"):
        Deployment().processor.entrypoint(archive.function)
