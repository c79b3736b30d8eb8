"""From Python 3.14 on, a user's annotations can name types that exist only for a type checker."""

import functools
import sys
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from aws_lambda_powertools.utilities.batch import (
    async_process_partial_response,
    process_partial_response,
)

from shardlane import KeyedBatchProcessor
from shardlane.kcl import KeyedRecordProcessor
from tests.support.entries import SHARD, Context, event_of, reported

pytestmark = pytest.mark.skipif(
    sys.version_info < (3, 14), reason="earlier versions evaluate annotations at the definition"
)

APPLICATION = """
import functools
import xml
from typing import TYPE_CHECKING

from shardlane import KeyedBatchProcessor

if TYPE_CHECKING:
    import xml.not_imported
    from types_for_checkers import Event, Item, LambdaContext

committed, hooked = [], []


def plain(record: Item) -> xml.not_imported.Result:
    for each in record if isinstance(record, list) else [record]:
        committed.append(each.json()["n"])


def with_context(record: Item | None, lambda_context: LambdaContext = None) -> Event[Item]:
    plain(record)


async def asynchronous(record: Item, lambda_context: LambdaContext = None) -> None:
    plain(record)


@functools.wraps(plain)
def decorated(*args, **kwargs):
    return plain(*args, **kwargs)


class Service:
    def __call__(self, record: Item) -> None:
        plain(record)

    def method(self, record: Item, retries: Item = 3) -> None:
        plain(record)


def key(record: Item) -> Item:
    return record.partition_key


class Processor(KeyedBatchProcessor):
    def success_handler(self, record: Item, result: Item) -> Event:
        hooked.append("success")
        return super().success_handler(record, result)

    def failure_handler(self, record: Item, exception: Event) -> xml.not_imported.Result:
        hooked.append("failure")
        return super().failure_handler(record, exception)


def function_of(processor, process, handler):
    @processor.entrypoint
    def lambda_handler(event: Event, context: LambdaContext) -> Event:
        return process(event, handler, processor, context)

    return lambda_handler
"""
HANDLERS = {
    "plain": lambda app: app.plain,
    "with_context": lambda app: app.with_context,
    "asynchronous": lambda app: app.asynchronous,
    "decorated": lambda app: app.decorated,
    "object": lambda app: app.Service(),
    "method": lambda app: app.Service().method,
    "partial": lambda app: functools.partial(app.Service().method, retries=1),
}


@pytest.fixture
def app():
    names = {"__name__": "application"}
    exec(APPLICATION, names)
    return SimpleNamespace(**names)


@pytest.fixture(params=HANDLERS)
def handler(request, app):
    return HANDLERS[request.param](app)


@pytest.mark.parametrize("process", [process_partial_response, async_process_partial_response])
@pytest.mark.parametrize("bulk_size", [None, 2])
def test_function_calls_its_handler(app, handler, process, bulk_size, kinesis_mapping):
    processor = KeyedBatchProcessor(bulk_size=bulk_size, key=app.key)
    trial = kinesis_mapping(app.function_of(processor, process, handler), timeout_s=600)
    trial.put_all([({"n": n}, "alice") for n in range(3)])
    trial.settle()
    assert app.committed == [0, 1, 2]


@pytest.mark.parametrize("batches", [None, {"size": 2}])
def test_worker_calls_its_handler(app, handler, batches, kinesis_worker):
    trial = kinesis_worker(handler, batches=batches, key=app.key)
    trial.put_all([({"n": n}, "alice") for n in range(3)])
    trial.settle()
    assert app.committed == [0, 1, 2]


def test_kcl_adapter_calls_its_handler(app, handler):
    processor = KeyedRecordProcessor("orders", handler, key=app.key)
    record = SimpleNamespace(
        sequence_number="1",
        sub_sequence_number=0,
        partition_key="alice",
        binary_data=b'{"n": 0}',
        timestamp_millis=1,
    )
    checkpoints = []

    def checkpoint(number, _):
        checkpoints.append(number)

    processor.initialize(SimpleNamespace(shard_id=SHARD))
    checkpointer = SimpleNamespace(checkpoint=checkpoint)
    with patch("shardlane.kcl.adapter._stopping") as stopping:
        stopping.wait.return_value = True  # A failed batch would be retried forever.
        processor.process_records(SimpleNamespace(records=[record], checkpointer=checkpointer))
    assert (app.committed, checkpoints) == ([0], ["1"])


def test_processor_calls_its_hooks(app):
    def handler(record):
        if record.partition_key == "b":
            raise ValueError

    function = app.function_of(app.Processor(), process_partial_response, handler)
    assert reported(function(event_of("ab"), Context())) == 1
    assert app.hooked == ["success", "failure"]
