"""The processor copies the nested objects of an entry only if it may have to park them."""

import json
from base64 import b64decode, b64encode
from collections import OrderedDict

import pytest
from aws_kinesis_agg.deaggregator import deaggregate_records

from shardlane import FailurePolicy, Record
from tests.support.allocations import peak_bytes
from tests.support.entries import Context, entry, sequence
from tests.support.packed import packed
from tests.support.parking_function import Deployment, event_from

FULL_BATCH = pytest.param(100, marks=pytest.mark.long(reason="traces the allocations of 6 MB"))
each_size = pytest.mark.parametrize("size", [3, FULL_BATCH])
PAYLOAD = b"x" * 100


def aggregates(size):
    return event_from([("outer", packed([("k", PAYLOAD)] * 400))] * size)


def orders(size):
    return event_from([("k", {"lines": [{"sku": n, "tags": []} for n in range(150)]})] * size * 10)


def deaggregate(event):
    return {"Records": deaggregate_records(event["Records"])}


def decode(event):
    for each in event["Records"]:
        each["order"] = json.loads(b64decode(each["kinesis"]["data"]))
    return event


def add_tenant(event):
    return {"Records": [each | {"tenant": "acme"} for each in deaggregate(event)["Records"]]}


def customer(record):
    return "customer"


def peak_of(size, event=aggregates, prepare=lambda event: event, **settings):
    app = Deployment(**settings)
    function = app.function(lambda record: None, prepare)
    peak = peak_bytes(lambda: function(event(size), Context(900_000)))
    assert app.processor.outcome.handled == size * (10 if event is orders else 400)
    return peak


SHAPES = {
    "aggregates": {},
    "aws-kinesis-agg": {"prepare": deaggregate},
    "added string": {"prepare": add_tenant},
    "decoded with key": {"event": orders, "prepare": decode, "key": customer},
}


@each_size
@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_parking_adds_little_memory_to_a_healthy_batch(shape, size):
    without_parking = peak_of(size, policy=lambda lot: FailurePolicy.stop(), **shape)
    assert peak_of(size, **shape) / without_parking < 1.1


@each_size
def test_aggregate_needs_little_more_memory_than_its_records_and_their_entries(size):
    def unpack():
        event, outer = aggregates(size), Record.from_event(entry(0))
        records = [outer.inner(n % 400, "k", b"%100d" % n) for n in range(size * 400)]
        return event, [each.to_event() for each in records]

    assert peak_of(size) / peak_bytes(unpack) < 1.4


def last_parts(event):
    """Pass on only the second record of each aggregate, with another payload."""
    event = decode({"Records": deaggregate(event)["Records"][1::2]})
    for each in event["Records"]:
        each["kinesis"]["data"] = b64encode(b"decoded").decode()
    return event


def unnumbered_parts(event):
    event = last_parts(event)
    for each in event["Records"]:
        for name in ("aggregated", "explicitHashKey", "subSequenceNumber"):
            del each["kinesis"][name]
    return event


def other_sequence_numbers(event):
    event = unnumbered_parts(event)
    for position, each in enumerate(event["Records"], 10):
        each["kinesis"]["sequenceNumber"] = sequence(position)
    return event


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("key", [None, customer])
@pytest.mark.parametrize("prepare", [last_parts, unnumbered_parts, other_sequence_numbers])
def test_part_that_is_passed_alone_is_parked_with_its_original_nested_objects(prepare, key, count):
    app, committed = Deployment(key=key), []

    def convert(record):
        record["order"]["amount"] *= 100
        return record["order"]["amount"]

    def reject(record):
        raise ValueError(convert(record))

    event = event_from(
        [("outer", packed([("k", b'{"amount": 1}'), ("k", b'{"amount": 5}')]))] * count
    )
    app.function(reject, prepare)(event, Context())
    # The next version of the function does not produce this part, so it receives the parked one.
    app.redrive(app.function(lambda record: committed.append(convert(record))))
    assert (committed, app.parked()) == ([500] * count, {})


@pytest.mark.parametrize("prepare", [lambda event: event, deaggregate])
def test_handler_that_clears_the_marker_loses_no_record_of_an_aggregate(prepare):
    app, committed = Deployment(), []

    def reject(record):
        record.get("shardlane", {}).clear()
        raise ValueError("rejected")

    def commit(record):
        committed.append((record.sub_sequence_number, record.json()))

    event = event_from([("outer", packed([("a", b"0"), ("b", b"1"), ("b", b"2"), ("c", b"3")]))])
    app.function(reject, prepare)(event, Context())
    app.redrive(app.function(commit, prepare))
    assert sorted(committed) == [(0, 0), (1, 1), (2, 2), (3, 3)]


@pytest.mark.parametrize("settings", [{}, {"workers": 3}, {"key": customer}])
def test_part_whose_kinesis_object_is_a_dict_subclass_is_parked_unchanged(settings):
    app, committed = Deployment(**settings), []

    def prepare(event):
        parts = last_parts(event)["Records"]
        return {"Records": [each | {"kinesis": OrderedDict(each["kinesis"])} for each in parts]}

    def reject(record):
        record["kinesis"].clear()
        raise ValueError("rejected")

    event = event_from([("outer", packed([("k", b"{}"), ("k", b"{}")]))] * 2)
    app.function(reject, prepare)(event, Context())
    app.redrive(app.function(lambda record: committed.append((record.partition_key, record.data))))
    assert (committed, app.parked()) == ([("k", b"decoded")] * 2, {})
