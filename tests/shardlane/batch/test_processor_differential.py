"""The same functions run on Powertools' ``BatchProcessor`` and on ours with parking.

Each function is built from real libraries and reports its effects. They must be the same for a
healthy batch, and again after a key was parked and redriven.
"""

import asyncio
import io
import json
import sqlite3
import uuid
from contextlib import ExitStack, closing, redirect_stdout
from functools import partial, wraps

import boto3
import pytest
import sqlalchemy
from aws_lambda_powertools import Logger, Tracer
from aws_lambda_powertools.metrics import EphemeralMetrics
from aws_lambda_powertools.utilities import idempotency
from aws_lambda_powertools.utilities.batch import (
    AsyncBatchProcessor,
    BatchProcessor,
    EventType,
    async_process_partial_response,
    process_partial_response,
)
from aws_lambda_powertools.utilities.batch.exceptions import BatchProcessingError
from aws_lambda_powertools.utilities.data_classes import KinesisStreamEvent, event_source
from aws_lambda_powertools.utilities.parser import envelopes, parse
from aws_xray_sdk import global_sdk_config
from aws_xray_sdk.core import xray_recorder
from aws_xray_sdk.core.lambda_launcher import LambdaContext
from moto import mock_aws
from pydantic import BaseModel
from sqlalchemy.orm import scoped_session, sessionmaker

from shardlane import FailurePolicy, KeyedBatchProcessor
from tests.support.entries import Context, event_of, reported
from tests.support.packed import packed
from tests.support.parking_function import Deployment, event_from

KEYS = "abcabc"

xray_recorder.emitter._socket.close()  # opened on import; the tests use an in-memory emitter


def with_sqlite(processor, read, stack):
    database = stack.enter_context(closing(sqlite3.connect(":memory:")))
    database.execute("create table orders (n)")

    def function(event, context):
        with database:
            return process_partial_response(event, handler, processor, context)

    def handler(record):
        database.execute("insert into orders values (?)", [read(record)])

    return function, lambda: [n for (n,) in database.execute("select n from orders")]


def with_scoped_session(processor, read, stack):
    engine = sqlalchemy.create_engine("sqlite://")
    session = scoped_session(sessionmaker(engine))
    stack.callback(engine.dispose)
    stack.callback(session.remove)
    session.execute(sqlalchemy.text("create table orders (n)"))

    def handler(record):
        session.execute(sqlalchemy.text("insert into orders values (:n)"), {"n": read(record)})

    def function(event, context):
        response = process_partial_response(event, handler, processor, context)
        session.commit()
        session.remove()
        return response

    return function, lambda: list(session.scalars(sqlalchemy.text("select n from orders")))


def with_logger(processor, read, stack):
    output = io.StringIO()
    logger = Logger(service=uuid.uuid4().hex, stream=output)
    stack.callback(logger.thread_safe_clear_keys)

    def handler(record, lambda_context):
        logger.info("booked", n=read(record), name_=lambda_context.function_name)

    @logger.inject_lambda_context
    def function(event, context):
        logger.thread_safe_append_keys(tenant="acme")
        return process_partial_response(event, handler, processor, context)

    def effects():
        lines = map(json.loads, output.getvalue().splitlines())
        return [(at["n"], at["name_"], at["tenant"], at["function_request_id"]) for at in lines]

    return function, effects


class Emitter(list):
    send_entity = list.append


def with_tracer(processor, read, stack):
    patch, sent = stack.enter_context(pytest.MonkeyPatch.context()), Emitter()
    patch.setenv("_X_AMZN_TRACE_ID", f"Root=1-5759e988-{'a' * 24};Parent={'b' * 16};Sampled=1")
    patch.setattr(xray_recorder, "context", LambdaContext())
    patch.setattr(xray_recorder, "emitter", sent)
    patch.setattr(xray_recorder, "streaming_threshold", 0)
    global_sdk_config.set_sdk_enabled(True)
    tracer = Tracer(service="orders", disabled=False, auto_patch=False)
    stack.callback(Tracer._reset_config)

    @tracer.capture_method
    def handler(record):
        tracer.put_annotation("n", read(record))

    @tracer.capture_lambda_handler
    def function(event, context):
        return process_partial_response(event, handler, processor, context)

    def effects():
        spans = {each.id: each for top in sent for each in (top, *top.subsegments)}
        annotated = [each for each in spans.values() if "n" in each.annotations]
        return [(each.annotations["n"], spans[each.parent_id].name) for each in annotated]

    return function, effects


def with_metrics(processor, read, stack):
    metrics, output = EphemeralMetrics(namespace="Shop"), io.StringIO()
    stack.enter_context(redirect_stdout(output))

    def handler(record):
        metrics.add_metric("Order", "Count", read(record))

    @metrics.log_metrics(raise_on_empty_metrics=True)
    def function(event, context):
        return process_partial_response(event, handler, processor, context)

    def effects():
        lines = map(json.loads, output.getvalue().splitlines())
        return [n for line in lines for n in line.get("Order", [])]

    return function, effects


class Order(BaseModel):
    n: int


def with_parser(processor, read, stack):
    written = []

    @event_source(data_class=KinesisStreamEvent)
    def function(event, context):
        orders = parse(event.raw_event, Order, envelopes.KinesisDataStreamEnvelope)
        with processor(event["Records"], read, context):
            results = processor.process()
        assert isinstance(results, list)
        succeeded = [n for status, n, _ in results if status == "success"]
        written.extend(order.n for order in orders if order.n in succeeded)
        return processor.response()

    return function, lambda: written


def persistence(stack):
    stack.enter_context(pytest.MonkeyPatch.context()).delenv("AWS_ENDPOINT_URL", raising=False)
    stack.enter_context(mock_aws())
    client = boto3.client("dynamodb", region_name="eu-west-1")
    client.create_table(
        TableName="seen",
        BillingMode="PAY_PER_REQUEST",
        KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
        AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
    )
    return idempotency.DynamoDBPersistenceLayer("seen", boto3_client=client)


def with_idempotent_handler(processor, read, stack):
    booked, config = [], idempotency.IdempotencyConfig("eventID", lambda_context=Context())

    @idempotency.idempotent_function(
        data_keyword_argument="record", config=config, persistence_store=persistence(stack)
    )
    def handler(record):
        booked.append(read(record))
        return True

    def function(event, context):
        return process_partial_response(event, handler, processor, context)

    return function, lambda: booked


def with_idempotent_function(processor, read, stack):
    booked = []

    @idempotency.idempotent(persistence_store=persistence(stack))
    def function(event, context):
        return process_partial_response(
            event, lambda record: booked.append(read(record)), processor, context
        )

    return function, lambda: booked


def read_unless(unknown, record):
    if record.kinesis.partition_key in unknown:
        raise LookupError("unknown customer")
    return record.kinesis.data_as_json()["n"]


@pytest.mark.parametrize(
    ("build", "workers"),
    [
        (with_sqlite, 1),
        (with_scoped_session, 1),
        (with_logger, 1),
        (with_logger, 3),
        (with_tracer, 1),
        (with_tracer, 3),
        (with_metrics, 1),
        (with_parser, 1),
        (with_idempotent_handler, 1),
        (with_idempotent_function, 1),
    ],
)
def test_the_effects_are_those_of_powertools(build, workers):
    with ExitStack() as stack:
        theirs = BatchProcessor(EventType.KinesisDataStreams)
        function, effects = build(theirs, partial(read_unless, ()), stack)
        function(event_of(KEYS), Context())
        expected = effects()
    assert len(expected) == len(KEYS)
    arranged = list if workers == 1 else sorted
    for unknown, first, later in ((set(), range(6), []), ({"b"}, [0, 2, 3, 5], [1, 4])):
        with ExitStack() as stack:
            app = Deployment(workers=workers)
            function, effects = build(app.processor, partial(read_unless, unknown), stack)
            function = app.processor.entrypoint(function)
            app.redrive(function)
            assert reported(function(event_of(KEYS), Context())) is None
            app.redrive(function)
            assert arranged(effects()) == [expected[n] for n in first]
            unknown.clear()
            app.redrive(function)
            assert arranged(effects()) == arranged(expected[n] for n in (*first, *later))
            assert app.parked() == {}


def test_each_record_of_an_aggregate_is_idempotent_in_batches_and_redrives():
    app, unknown = Deployment(), {"b"}
    aggregate = packed([(key, b'{"n": %d}' % n) for n, key in enumerate(KEYS)])
    with ExitStack() as stack:
        read = partial(read_unless, unknown)
        function, effects = with_idempotent_handler(app.processor, read, stack)
        function = app.processor.entrypoint(function)
        for _ in range(2):
            function(event_from([("outer", aggregate)]), Context())
            unknown.clear()
            app.redrive(function)
        assert effects() == [0, 2, 3, 5, 1, 4]


def test_handlers_of_any_signature_get_their_record():
    seen = []

    def plain(record):
        seen.append(record)

    handlers = [
        seen.append,
        lambda other_name: plain(record=other_name),
        lambda *, record: plain(record),
        lambda **arguments: plain(arguments["record"]),
        lambda lambda_context, record: plain(record),
        partial(lambda table, record: plain(record), table="orders"),
        wraps(plain)(lambda *args: plain(args[0])),
        wraps(plain)(lambda first, **rest: plain(first)),
        wraps(plain)(lambda *args, **kwargs: plain(kwargs["record"])),
    ]
    for handler in handlers:
        process_partial_response(event_of("a"), handler, KeyedBatchProcessor(), Context())
    assert [record.partition_key for record in seen] == ["a"] * len(handlers)


@pytest.mark.parametrize("kind", [BatchProcessor, KeyedBatchProcessor])
def test_raise_on_entire_batch_failure_behaves_as_in_powertools(kind):
    processor = kind(EventType.KinesisDataStreams, None, raise_on_entire_batch_failure=True)
    with pytest.raises(BatchProcessingError) as raised:
        process_partial_response(event_of("aa"), partial(read_unless, "a"), processor)
    assert "unknown customer" in str(raised.value)
    response = process_partial_response(event_of("ba"), partial(read_unless, "a"), processor)
    assert reported(response) == 1


@pytest.mark.parametrize("kind", [AsyncBatchProcessor, KeyedBatchProcessor])
def test_a_decorated_async_handler_runs_on_the_functions_event_loop(kind, monkeypatch):
    monkeypatch.setenv("LAMBDA_TASK_ROOT", "/var/task")
    loops = []

    async def handler(record):
        loops.append(asyncio.get_running_loop())

    decorated = wraps(handler)(lambda **arguments: handler(arguments["record"]))
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        async_process_partial_response(event_of("a"), decorated, kind(EventType.KinesisDataStreams))
    assert loops == [loop]


@pytest.mark.parametrize("data", [b"[1]", b" [1]\n", b"1 2", b"", b"\xff", b"\xef\xbb\xbf1"])
def test_data_as_json_has_the_results_and_errors_of_powertools(data):
    def result(kind):
        processor = kind(EventType.KinesisDataStreams)
        entries = event_from([("a", data)])["Records"]
        return processor(entries, lambda record: record.kinesis.data_as_json()).process()[0][:2]

    assert result(KeyedBatchProcessor) == result(BatchProcessor)


def test_drop_keeps_a_record_whose_interrupted_attempt_still_holds_its_idempotency_lock():
    def interrupted(record):
        raise KeyboardInterrupt  # like the timer's exception, it leaves the lock in place

    processor = KeyedBatchProcessor(on_failure=FailurePolicy.drop())
    with ExitStack() as stack:
        function, _ = with_idempotent_handler(processor, interrupted, stack)
        with pytest.raises(KeyboardInterrupt):
            function(event_of("a"), Context())
        assert reported(function(event_of("a"), Context())) == 0
