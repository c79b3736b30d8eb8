"""Runs the idempotency keys of docs/guides/lambda.md with Powertools behind the local mapping."""

import json
import re
from contextlib import suppress
from types import SimpleNamespace

import pytest
from aws_lambda_powertools.utilities import idempotency
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.operations import replace_first
from shardlane.parking.stores import MemoryParkingStore
from tests.e2e.docs.blocks import named
from tests.e2e.docs.idempotency_table import create_table, pass_one_minute
from tests.shardlane.consumer.processes.local_services import local_services
from tests.support.entries import Context, entry, reported
from tests.support.packed import packed

EVENT_ID = "eventID"
PAYLOAD_ID = "powertools_json(powertools_base64(kinesis.data)).message_id"
FALLBACK = "[eventID, kinesis.partitionKey, kinesis.data]"
NUMBERS = list(range(1, 11))
BATCH_SIZE = 4
BAD = 6
"""A record in the middle of the second batch."""


def payload(number, **fields):
    """Every event belongs to the same order, so only ``message_id`` tells the events apart."""
    return json.dumps({"message_id": f"m{number}", "id": 7, "number": number, **fields}).encode()


def aggregate(payloads):
    return packed([("alice", data) for data in payloads])


class Billing:
    """A function with an idempotent handler, which rejects the numbers in ``failing``."""

    def __init__(self, key, policy, persistence):
        self.billed, self.failing, self.store = [], set(), MemoryParkingStore()
        lot = ParkingLot(consumer="billing", store=self.store)
        on_failure = FailurePolicy.park(lot) if policy == "park" else FailurePolicy.stop()
        processor = KeyedBatchProcessor(on_failure=on_failure)
        config = idempotency.IdempotencyConfig(event_key_jmespath=key)

        @idempotency.idempotent_function(
            data_keyword_argument="record", config=config, persistence_store=persistence
        )
        def bill(record):
            number = record.json()["number"]
            if number in self.failing:
                raise ValueError("the order has no currency")
            self.billed.append(number)

        @processor.entrypoint
        def lambda_handler(event, context):
            config.register_lambda_context(context)
            return process_partial_response(event, bill, processor, context)

        self.lambda_handler = lambda_handler

    def parked(self):
        keys = self.store.keys("billing")
        return [record for key in keys for record in self.store.parked("billing", key.key_hash)]


@pytest.fixture(scope="module")
def services():
    with local_services() as services:
        yield services


@pytest.fixture
def table(services):
    return create_table(services.dynamodb)


@pytest.fixture
def deploy(services, table, kinesis_mapping):
    def start(key, source="efo", policy="park"):
        persistence = idempotency.DynamoDBPersistenceLayer(table, boto3_client=services.dynamodb)
        app = Billing(key, policy, persistence)
        options = {"source": source, "batch_size": BATCH_SIZE, "timeout_s": 120}
        return app, kinesis_mapping(app.lambda_handler, **options)

    return start


def fail_and_recover(app, trial, records):
    app.failing.add(BAD)
    trial.put_all([(data, "alice") for data in records])
    trial.run(5)
    assert max(app.billed) == BAD - 1
    app.failing.clear()
    trial.run(180)
    assert (app.parked(), trial.on_failure) == ([], [])


def deliver_again(app, trial):
    for invocation in trial.invocations:
        assert reported(app.lambda_handler(invocation.event, Context())) is None


@pytest.mark.parametrize("policy", ["stop", "park"])
@pytest.mark.parametrize(
    ("key", "source", "is_aggregated"),
    [
        (EVENT_ID, "standard", True),
        (EVENT_ID, "efo", False),
        (PAYLOAD_ID, "efo", True),
        (PAYLOAD_ID, "standard", True),
        (FALLBACK, "standard", True),
    ],
)
def test_each_record_is_billed_once_and_in_order(deploy, key, source, is_aggregated, policy):
    app, trial = deploy(key, source, policy)
    payloads = [payload(number) for number in NUMBERS]
    fail_and_recover(app, trial, [aggregate(payloads)] if is_aggregated else payloads)
    assert app.billed == NUMBERS
    deliver_again(app, trial)
    assert app.billed == NUMBERS


@pytest.mark.parametrize("policy", ["stop", "park"])
def test_the_fallback_skips_no_distinct_part(deploy, policy):
    app, trial = deploy(FALLBACK, policy=policy)
    fail_and_recover(app, trial, [aggregate(map(payload, NUMBERS))])
    assert list(dict.fromkeys(app.billed)) == NUMBERS


@pytest.mark.parametrize(
    ("key", "billed"),
    [(EVENT_ID, NUMBERS[:BATCH_SIZE]), (PAYLOAD_ID, NUMBERS), (FALLBACK, NUMBERS)],
)
def test_only_the_event_id_skips_healthy_parts_of_a_split_aggregate(deploy, key, billed):
    app, trial = deploy(key)
    trial.put(aggregate(map(payload, NUMBERS)), "alice")
    trial.settle()
    deliver_again(app, trial)
    assert app.billed == billed


def test_the_fallback_can_skip_equal_parts(deploy):
    app, trial = deploy(FALLBACK)
    trial.put(aggregate([b'{"number": 1}'] * (BATCH_SIZE + 1)), "alice")
    trial.settle()
    assert app.billed == [1] * BATCH_SIZE


@pytest.mark.parametrize(("key", "billed"), [(PAYLOAD_ID, [1, 2]), (FALLBACK, [1, 2, BAD])])
def test_only_the_payload_id_recognizes_the_original_of_a_corrected_record(deploy, key, billed):
    app, trial = deploy(key)
    app.failing.add(BAD)
    trial.put(aggregate([payload(1), payload(BAD)]), "alice")
    trial.settle()
    replace_first(app.store, app.parked()[0], payload(2, message_id=f"m{BAD}"))
    trial.run(180)
    app.failing.clear()
    deliver_again(app, trial)
    assert app.billed == billed


@pytest.mark.parametrize("policy", ["stop", "park"])
@pytest.mark.parametrize("source", ["standard", "efo"])
@pytest.mark.parametrize(("key", "repeated"), [(EVENT_ID, NUMBERS[1::2]), (PAYLOAD_ID, [])])
def test_only_the_payload_id_recognizes_resent_records(deploy, key, repeated, source, policy):
    app, trial = deploy(key, source, policy)
    fail_and_recover(app, trial, map(payload, NUMBERS + NUMBERS[1::2]))
    assert app.billed == NUMBERS + repeated


def test_a_republished_correction_needs_a_new_id(deploy):
    app, trial = deploy(PAYLOAD_ID)
    trial.put_all(
        [(data, "alice") for data in (payload(1), payload(2, message_id="m1"), payload(3))]
    )
    trial.settle()
    assert app.billed == [1, 3]


@pytest.mark.parametrize("invalid", [b"{", b"\xff"])
def test_a_payload_that_is_not_json_parks_only_its_key(deploy, invalid):
    app, trial = deploy(PAYLOAD_ID)
    trial.put(packed([("alice", payload(1)), ("bob", invalid), ("alice", payload(2))]), "alice")
    trial.settle()
    assert (app.billed, [record.data for record in app.parked()]) == ([1, 2], [invalid])


def test_payloads_without_the_id_are_not_taken_for_duplicates(deploy):
    app, trial = deploy(PAYLOAD_ID)
    with pytest.warns(UserWarning, match="No idempotency key"):  # noqa: PT031
        trial.put(aggregate([b'{"number": 1}', b'{"number": 2}']), "alice")
        trial.settle()
    assert app.billed == [1, 2]


@pytest.mark.parametrize(
    ("old_key", "sources", "repeated"),
    [
        (PAYLOAD_ID, ("standard", "efo"), []),
        (PAYLOAD_ID, ("efo", "standard"), []),
        (EVENT_ID, ("standard", "efo"), NUMBERS),
    ],
)
def test_a_switch_repeats_only_records_of_an_old_key(deploy, old_key, sources, repeated):
    billed = []
    for key, source in zip((old_key, PAYLOAD_ID), sources, strict=True):
        app, trial = deploy(key, source)
        trial.put(aggregate(map(payload, NUMBERS)), "alice")
        trial.settle()
        billed += app.billed
    assert billed == NUMBERS + repeated


def test_the_guide_prints_the_keys_that_are_tested():
    _header, *keys = re.findall(r"(?m)`(.+)` \|$", named("idempotency-keys").text)
    assert keys == [EVENT_ID, PAYLOAD_ID, FALLBACK]


class TimedOut(BaseException):
    """Ends a call without any cleanup by Powertools, as a timeout does."""


@pytest.mark.filterwarnings("ignore:Couldn't determine the remaining time")
@pytest.mark.parametrize(
    ("removed", "expected"), [("", [7]), ("config.register_lambda_context(context)", [])]
)
def test_the_printed_function_bills_once_after_a_timeout_only_with_the_context(
    services, table, monkeypatch, removed, expected
):
    variables = services.variables | {"FAILURE_POLICY": "stop", "IDEMPOTENCY_TABLE": table}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    program = named("guide-function").text + named("idempotent-function").text
    billed = []

    def invoke(bill):
        exec(program.replace(removed, ""), names := {"__name__": "billing"})
        names["logger"] = SimpleNamespace(info=lambda _, order: bill(order))
        return names["lambda_handler"]({"Records": [entry(1, data=payload(1))]}, Context())

    def time_out(order):
        raise TimedOut

    with suppress(TimedOut):
        invoke(time_out)
    pass_one_minute(services.dynamodb, table)
    for _ in range(2):
        assert (reported(invoke(billed.append)) is None) == bool(expected)
    assert billed == expected
