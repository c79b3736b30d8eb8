"""Order keys from the payload: ``key=``."""

import threading

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response
from pydantic import BaseModel

from shardlane import KeyedBatchProcessor, SettingsError
from shardlane.parking.events import redrive_event
from shardlane.parking.keys import key_hash
from tests.shardlane.parking.lots import parked as parked_record
from tests.shardlane.parking.lots import parked_key
from tests.support.entries import Context, reported
from tests.support.faulty_store import hooked
from tests.support.parking_function import Deployment, event_from


def row_id(record):
    return record.json()["id"]


def changes(*ids, start=0):
    return event_from([("table", {"id": id_, "n": n}) for n, id_ in enumerate(ids, start)], start)


class Replica:
    def __init__(self, *bad):
        self.bad, self.applied = set(bad), []

    def __call__(self, record):
        assert record.partition_key == "table"
        if record.json()["n"] in self.bad:
            raise ValueError("bad row")
        self.applied.append(record.json()["n"])


def test_a_bad_row_blocks_only_its_own_id():
    app, replica = Deployment(key=row_id), Replica(1)
    function = app.function(replica)
    function(changes(7, 8, 9, 8), Context())
    function(changes(8.0, 7, start=4), Context())
    assert (replica.applied, app.parked()) == ([0, 2, 5], {"table#8": 3})
    replica.bad.clear()
    app.redrive(function)
    assert (replica.applied, app.parked()) == ([0, 2, 5, 1, 3, 4], {})


def test_ids_of_one_partition_key_run_concurrently():
    app, barrier = Deployment(key=row_id, workers=3), threading.Barrier(3)
    app.function(lambda record: barrier.wait(60))(changes(1, 2, 3), Context())
    assert app.processor.outcome.handled == 3


@pytest.mark.parametrize("payload", [{"n": 0}, {"n": 0, "id": None}, {"n": 0, "id": {}}])
def test_a_record_without_a_key_is_parked_until_the_key_function_is_fixed(payload):
    app, replica = Deployment(key=row_id), Replica()
    function = app.function(replica)
    function(event_from([("table", payload), ("table", {"id": 1, "n": 1})]), Context())
    app.redrive(function)
    assert (replica.applied, app.parked()) == ([1], {"table#?": 1})
    fixed = Deployment(app.store, key=lambda r: r.json().get("id") or 0, clock=app.clock)
    fixed.redrive(fixed.function(replica))
    assert (replica.applied, app.parked()) == ([1, 0], {})


def test_nothing_overtakes_a_record_whose_key_function_meets_an_outage():
    def key(record):
        if record.json()["n"] == 1:
            raise ConnectionError("schema registry")
        return row_id(record)

    app, replica = Deployment(key=key), Replica()
    assert reported(app.function(replica)(changes(1, 2, 2), Context())) == 1
    assert (replica.applied, app.parked()) == ([0], {})


def test_a_partition_key_parked_before_the_switch_is_not_overtaken():
    before, replica = Deployment(), Replica(0)
    before.function(replica)(changes(1, 2), Context())
    after = Deployment(before.store, key=row_id)
    function = after.function(replica)
    function(changes(2, 3, start=2), Context())
    assert (replica.applied, after.parked()) == ([], {"table": 4})
    replica.bad = {4}
    after.redrive(function)
    function(changes(1, 2, start=4), Context())
    assert (replica.applied, after.parked()) == ([0, 1, 2, 3, 5], {"table#1": 1})


@pytest.mark.parametrize(
    ("key", "parked"), [(row_id, {"table#1": 2}), (lambda r: r.value.id, {"table#?": 1})]
)
def test_a_record_that_fails_its_model_is_parked_under_its_order_key_or_as_unkeyed(key, parked):
    class Change(BaseModel):
        id: int
        n: int

    app = Deployment(key=key, model=Change)
    app.function(Replica())(event_from([("table", {"id": 1}), ("table", {"id": 1, "n": 1})]))
    assert app.parked() == parked
    assert "not a valid Change" in app.processor.outcome.first_failures[0].reason


@pytest.mark.parametrize("value", ["x" * 500_000, "\ud800", ["eu", 7]], ids=range(3))
def test_any_key_can_be_stored(value):
    app = Deployment(key=row_id)
    app.function(Replica(0))(changes(value, value, "other"))
    ((key, count),) = app.parked().items()
    assert (len(key.encode()) < 100, count) == (True, 2)


def test_a_key_that_is_not_a_function_is_rejected():
    with pytest.raises(SettingsError, match=r"key must be a synchronous function.*got 'id'"):
        KeyedBatchProcessor(key="id")


def test_parked_partition_key_is_found_in_a_large_lot():
    before, replica = Deployment(), Replica(0)
    before.function(replica)(changes(1), Context())
    others = sorted(map(str, range(20_000)), key=key_hash)[:60]
    for key in others:
        before.store.park_first(parked_key(key, consumer="orders"), parked_record(0, key))
    after = Deployment(before.store, key=row_id)
    after.function(replica)(changes(1, start=1), Context())
    assert (replica.applied, after.parked()["table"]) == ([], 2)


def test_record_that_is_parked_for_crashes_cannot_overtake_an_unwritten_one():
    class Killed(BaseException):
        pass

    app, buffer, written = Deployment(), [], []

    def handle(record):
        if record.json()["n"] == 1:
            raise Killed
        buffer.append(record.json()["n"])

    @app.processor.entrypoint
    def function(event, context):
        buffer.clear()
        response = process_partial_response(event, handle, app.processor, context)
        redrive()  # The schedule fires before the function has written its buffer.
        written.extend(buffer)
        return response

    def redrive():
        other = Deployment(app.store, clock=app.clock)
        function = other.function(lambda record: written.append(record.json()["n"]))
        thread = threading.Thread(target=function, args=(redrive_event(), Context()))
        thread.start()
        thread.join()

    event = changes(1, 1)
    event["Records"][0]["shardlane"] = {"count_attempts": True}
    for _ in range(2):
        with pytest.raises(Killed):
            function(event, Context())
    function(event, Context())
    redrive()
    assert written == [0, 1]


def test_lift_of_a_former_name_does_not_bypass_the_parked_key():
    app, replica = Deployment(key=row_id), Replica(0, 1)
    app.function(replica)(changes(7), Context())
    without_key = Deployment(app.store)
    without_key.function(replica)(changes(8, start=1), Context())

    def lift_partition_key(name):
        if name == "park_behind" and "table" in app.parked():
            app.store.remove(*app.records()["table"])
            app.store.lift(app.store.key("orders", key_hash("table")))

    function = Deployment(hooked(app.store, lift_partition_key), key=row_id).function(replica)
    assert [reported(function(changes(7, start=2), Context())) for _ in range(2)] == [2, None]
    assert (replica.applied, app.parked()) == ([], {"table#7": 2})


@pytest.mark.parametrize("workers", [1, 4])
def test_keyed_and_unkeyed_records_are_all_settled(workers):
    app, replica = Deployment(key=row_id, workers=workers), Replica()
    assert reported(app.function(replica)(changes(*[1, None, 2, None] * 20), Context())) is None
    assert (len(replica.applied), app.parked()) == (40, {"table#?": 40})
