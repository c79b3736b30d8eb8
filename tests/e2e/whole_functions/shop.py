"""Four Lambda functions that are correct under Powertools. ``SETTINGS`` selects one."""

import asyncio
import json
import os
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from types import SimpleNamespace

from aws_lambda_powertools.utilities.batch import BatchProcessor, EventType
from shop_database import Connection

settings = SimpleNamespace(**json.loads(os.environ["SETTINGS"]))
is_broken = Path(settings.folder, "broken").exists
note_late_call = Path(settings.folder, "outlived").touch

if settings.calls == "powertools":
    processor = BatchProcessor(EventType.KinesisDataStreams)
else:
    from shardlane import KeyedBatchProcessor, failure_policy

    processor = KeyedBatchProcessor(
        on_failure=failure_policy(os.environ),
        workers=2 if settings.calls in ("threads", "async") else 1,
        bulk_size=2 if settings.calls == "bulk" else None,
    )


@cache
def connection(table):
    """Return the table's connection, which stays open between invocations."""
    return Connection(settings.driver, settings.folder, settings.port, table)


@contextmanager
def transaction(key=""):
    if settings.fault == "outage" and is_broken():
        raise ConnectionRefusedError("the database is unavailable")
    database = connection(settings.tables[key])
    try:
        yield database
        database.commit()
    except Exception:
        database.rollback()
        raise


async def call_other_service(order, database):
    async def wait(seconds):
        if settings.calls == "async":
            return await asyncio.sleep(seconds, order["id"])
        return database.slow_echo(order["id"], seconds)

    if order["is_cause"] and is_broken():
        if settings.fault == "bad":
            raise ValueError("unknown currency")
        while is_broken():
            await wait(0.2)
        note_late_call()
    return await wait(order["work_s"])


def process(event, context, work):
    """Call ``work`` in a transaction for each record, and return the successful results."""

    async def handle_async(record):
        order = record.kinesis.data_as_json()
        with transaction(record.kinesis.partition_key) as database:
            return await work(order, database)

    def handle(record):
        try:
            # The coroutine never suspends unless the handler is async.
            handle_async(record).send(None)
        except StopIteration as done:
            return done.value

    handlers = {"async": handle_async, "bulk": lambda records: list(map(handle, records))}
    with processor(event["Records"], handlers.get(settings.calls, handle), context):
        return [result for status, result, _ in processor.process() if status == "success"]


def transaction_per_record(event, context):
    async def transfer(order, database):
        first_time = "insert into {t}_seen values (?) on conflict do nothing"
        if database.execute(first_time, order["id"]).rowcount:
            database.insert("orders", order["id"], -100)
            database.insert("orders", await call_other_service(order, database), 100)

    process(event, context, transfer)
    return processor.response()


def object_per_batch(event, context):
    ids = process(event, context, call_other_service)
    with transaction() as database:
        database.execute("delete from {t} where object = ?", context.aws_request_id)
        for id_ in ids:
            database.insert("orders", id_, object_name=context.aws_request_id)
    return processor.response()


def routing_by_stream(event, context):
    stream = event["Records"][0]["eventSourceARN"].split("/")[1]

    async def store(order, database):
        database.insert(stream, await call_other_service(order, database))

    process(event, context, store)
    return processor.response()


def write_after_batch(event, context):
    ids = []

    async def collect(order, database):
        ids.append(await call_other_service(order, database))

    process(event, context, collect)
    try:
        with transaction() as database:
            for id_ in ids:
                database.insert("orders", id_)
    except ConnectionError:
        first = event["Records"][0]["kinesis"]["sequenceNumber"]
        return {"batchItemFailures": [{"itemIdentifier": first}]}
    return processor.response()


function = globals()[settings.function]
if settings.calls != "powertools":
    function = processor.entrypoint(function)


def lambda_handler(event, context):
    """An empty event only warms the process up."""
    return function(event, context) if event else None
