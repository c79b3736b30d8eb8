"""Under ``park``, a function that returns no ``batchItemFailures`` loses no record."""

import os
import threading

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import (
    Drop,
    FailurePolicy,
    KeyedBatchProcessor,
    Outage,
    ParkingLot,
    PartialFailure,
    ShardlaneError,
    failure_policy,
)
from shardlane.parking.stores import MemoryParkingStore
from tests.support.entries import Context, entry, sequence
from tests.support.ledger import assert_complete_and_ordered
from tests.support.parking_function import NO_WAIT, Deployment, event_from

OK = {"statusCode": 200}
WARNING = "acknowledges records that failed, so they are not retried"
KEYS = dict(enumerate("abcdef" * 2))
PARKED = {"b": 1}
PAUSED = {"start_now": False, "timeout_s": 60}
"""The options of a trial whose records arrive in one batch."""


class Invalid(Exception):
    pass


def park(lot):
    return FailurePolicy.park(lot, backoff=NO_WAIT)


def per_error(lot):
    return {Invalid: FailurePolicy.drop(), KeyError: park(lot), Exception: park(lot)}


class Sink:
    """A database that becomes unavailable after its first row, until ``is_repaired`` is set."""

    def __init__(self):
        self.rows, self.is_repaired = [], False
        self._lock = threading.Lock()

    def write(self, record):
        with self._lock:
            if self.rows and not self.is_repaired:
                raise ConnectionRefusedError
            self.rows.append(record.json())

    async def write_async(self, record):
        self.write(record)

    def write_bulk(self, records):
        errors = {}
        for index, record in enumerate(records):
            try:
                self.write(record)
            except ConnectionRefusedError as error:
                errors[index] = error
        if errors:
            raise PartialFailure(errors)


HANDLERS = {
    "write": {},
    "write_async": {},
    "write_bulk": {"bulk_size": 10, "unique_keys": True},
}


def create_function(processor, handler, response):
    @processor.entrypoint
    def function(event, context):
        process_partial_response(event, handler, processor, context)
        return response

    return function


@pytest.mark.parametrize("bisects", [True, False], ids=["bisecting", "not bisecting"])
@pytest.mark.parametrize("source", ["standard", "efo"])
@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("handler", HANDLERS)
@pytest.mark.parametrize(("policy", "response"), [(park, None), (per_error, OK)])
def test_outage_within_a_batch_loses_and_reorders_no_record(
    kinesis_mapping, policy, response, handler, workers, source, bisects
):
    sink, store = Sink(), MemoryParkingStore()
    on_failure = policy(ParkingLot(consumer="orders", store=store))
    processor = KeyedBatchProcessor(on_failure=on_failure, workers=workers, **HANDLERS[handler])
    function = create_function(processor, getattr(sink, handler), response)
    trial = kinesis_mapping(
        function, source=source, bisect_batch_on_function_error=bisects, **PAUSED
    )
    # The first batch has one record per key, so that each is started and none waits for another.
    trial.put_all(list(KEYS.items())[:6])
    trial.start()
    trial.run_until(lambda: bool(trial.invocations))
    assert len(sink.rows) == 1
    assert 0 < len(store.keys("orders")) < 5
    trial.put_all(list(KEYS.items())[6:])
    trial.run(3)

    sink.is_repaired = True
    trial.settle()
    trial.run(600)
    assert_complete_and_ordered(KEYS, sink.rows)
    assert {KEYS[row]: row for row in sink.rows} == {key: row for row, key in KEYS.items()}
    assert (store.keys("orders"), trial.on_failure) == ([], [])


# --- which responses fail ---------------------------------------------------------------------


def limited(lot):
    """Parks one key per invocation, so that a second failing key stays unsettled."""
    return FailurePolicy.park(lot, attempts=1, max_new_keys=1)


def two_failures():
    return event_from([("a", 1), ("b", 0), ("c", 0)])


def create_inverter(rows):
    return lambda record: rows.append(1 / record.json())


@pytest.mark.parametrize(
    "response", [None, OK, {}, "done", [], '{"batchItemFailures": []}', {"batchitemfailures": []}]
)
def test_error_names_the_first_unsettled_record_and_the_remedy(response):
    app, rows = Deployment(policy=limited), []
    function = create_function(app.processor, create_inverter(rows), response)
    with pytest.raises(ShardlaneError, match=rf"not parked \(1, .*{sequence(2)}\). Return the res"):
        function(two_failures(), Context())
    assert (rows, app.parked()) == ([1], PARKED)


def test_full_lot_fails_the_invocation():
    def policy(lot):
        return park(ParkingLot(consumer="orders", store=store, max_parked_keys=1))

    app, rows = Deployment(store := MemoryParkingStore(), policy), []
    with pytest.raises(ShardlaneError, match="not parked"):
        create_function(app.processor, create_inverter(rows), None)(two_failures(), Context())
    assert (rows, app.parked()) == ([1], PARKED)


@pytest.mark.parametrize("failures", [[], None, [{"itemIdentifier": sequence(3)}]])
def test_explicit_failure_list_only_causes_a_warning(failures, caplog):
    app, rows, response = Deployment(policy=limited), [], {"batchItemFailures": failures}
    function = create_function(app.processor, create_inverter(rows), response)
    assert function(two_failures(), Context()) is response
    assert (rows, app.parked()) == ([1], PARKED)
    assert WARNING in caplog.text


@pytest.mark.parametrize(
    "policy",
    [
        lambda lot: {Outage: FailurePolicy.stop(), Exception: limited(lot)},
        lambda lot: {ZeroDivisionError: limited(lot), Exception: FailurePolicy.stop()},
        lambda lot: {
            ZeroDivisionError: limited(lot),
            Outage: limited(lot),
            Exception: FailurePolicy.drop(),
        },
    ],
    ids=["an unused stop", "stop by default", "drop by default"],
)
def test_other_policies_only_cause_a_warning(policy, caplog):
    app, rows = Deployment(policy=policy), []
    function = create_function(app.processor, create_inverter(rows), OK)
    assert function(two_failures(), Context()) is OK
    assert (rows, app.parked()) == ([1], PARKED)
    assert WARNING in caplog.text


@pytest.mark.parametrize("policy", ["stop", "drop"])
def test_parking_table_alone_only_causes_a_warning(policy, monkeypatch, caplog):
    store, sink = MemoryParkingStore(), Sink()
    lot = ParkingLot(consumer="orders", store=store)
    monkeypatch.setenv("PARKING_TABLE", "parked")
    monkeypatch.setenv("FAILURE_POLICY", policy)
    monkeypatch.setattr("shardlane.environment.read_lot_from_environment", lambda environ: lot)
    processor = KeyedBatchProcessor(on_failure=failure_policy(os.environ))
    assert processor.lot is lot
    function = create_function(processor, sink.write, None)
    assert function(event_from([("a", 0), ("b", 1)]), Context()) is None
    assert (sink.rows, store.keys("orders")) == ([0], [])
    assert WARNING in caplog.text


@pytest.mark.parametrize("source", ["standard", "efo"])
def test_bulk_function_can_queue_the_failures_of_a_stop_policy(kinesis_mapping, source, caplog):
    rows, queue = [], []
    app = Deployment(
        policy=lambda lot: {Invalid: FailurePolicy.stop(), Exception: park(lot)}, bulk_size=10
    )

    def write(records):
        rows.extend(record.json() for record in records if record.json() != 1)
        raise PartialFailure({1: Invalid()})

    @app.processor.entrypoint
    def function(event, context):
        process_partial_response(event, write, app.processor, context)
        queue.extend(record.json() for record in app.processor.fail_messages)
        return OK

    trial = kinesis_mapping(function, source=source, **PAUSED)
    trial.put_all(list(enumerate("abc")))
    trial.start()
    trial.settle()
    assert (rows, queue, app.parked(), len(trial.invocations)) == ([0, 2], [1], {}, 1)
    assert WARNING in caplog.text


@pytest.mark.parametrize("is_owner", [True, False], ids=["decorating", "other"])
@pytest.mark.parametrize("parks", [True, False], ids=["park", "stop"])
def test_policy_of_the_processor_with_the_unsettled_record_decides(parks, is_owner, caplog):
    def with_stop(lot):
        return {Invalid: FailurePolicy.stop(), Exception: limited(lot)}

    failing, rows, audited = Deployment(policy=limited if parks else with_stop), [], []
    healthy = Deployment(failing.store, with_stop if parks else limited)

    @(failing if is_owner else healthy).processor.entrypoint
    def function(event, context):
        process_partial_response(event, audit, healthy.processor, context)
        process_partial_response(event, create_inverter(rows), failing.processor, context)

    def audit(record):
        audited.append(record.partition_key)

    if parks:
        with pytest.raises(ShardlaneError, match="not parked"):
            function(two_failures(), Context())
    else:
        assert function(two_failures(), Context()) is None
    assert (audited, rows, failing.parked()) == (list("abc"), [1], PARKED)
    assert (WARNING in caplog.text) is not parks


def test_record_that_the_function_settles_in_a_second_call_needs_no_failure_list():
    app, rows, is_fixed = Deployment(policy=limited), [], False

    def write(record):
        rows.append((record.partition_key, is_fixed or 1 / record.json()))

    @app.processor.entrypoint
    def function(event, context):
        nonlocal is_fixed
        process_partial_response(event, write, app.processor, context)
        is_fixed = True
        process_partial_response({"Records": event["Records"][2:]}, write, app.processor, context)

    assert function(two_failures(), Context()) is None
    assert (rows, app.parked()) == ([("a", 1), ("c", True)], PARKED)


def test_settled_batch_and_its_redrive_need_no_failure_list():
    app, rows, divisor = Deployment(), [], 0

    def write(record):
        if record.partition_key == "test":
            raise Drop("a test order")
        rows.append(1 / (record.json() or divisor))

    function = create_function(app.processor, write, None)
    assert function(event_from([("a", 1), ("b", 0), ("test", 1), ("b", 4)]), Context()) is None
    app.redrive(function)
    assert (rows, app.parked()) == ([1], {"b": 2})
    divisor = 2
    app.redrive(function)
    assert (rows, app.parked()) == ([1, 0.5, 0.25], {})


def test_another_trigger_needs_no_failure_list():
    app, rows = Deployment(policy=limited), []

    @app.processor.entrypoint
    def function(event, context):
        entries = [entry(index, *pair) for index, pair in enumerate(event["orders"])]
        app.processor(entries, create_inverter(rows)).process()
        return OK

    assert function({"orders": [("a", b"1"), ("b", b"0"), ("c", b"0")]}, Context()) is OK
    assert (rows, app.parked(), app.processor.outcome.unsettled) == ([1], PARKED, 1)


def test_rejected_response_releases_no_hold():
    """Lambda delivers the key's handled record again, so a redrive must wait for that."""
    app, event = Deployment(policy=limited), event_from([("b", 1), ("b", 0), ("c", 0)])
    with pytest.raises(ShardlaneError, match="not parked"):
        create_function(app.processor, create_inverter([]), None)(event, Context())
    assert [key.key for key in app.store.keys("orders") if key.holder] == ["b"]
