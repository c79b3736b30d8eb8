"""A failure must not keep an event in memory until the garbage collector runs."""

import asyncio
import logging
import threading
import weakref

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response
from pydantic import PositiveInt, RootModel

from shardlane import Backoff, FailurePolicy, KeyedBatchProcessor, ParkingLot, PartialFailure
from shardlane.parking.stores import MemoryParkingStore
from tests.support.entries import Context
from tests.support.parking_function import event_from
from tests.support.stepped_clock import SteppedClock

pytestmark = pytest.mark.usefixtures("without_collector")

NO_WAIT = Backoff(0, 1, 0)
POLICIES = {
    "stop": lambda lot: FailurePolicy.stop(2, NO_WAIT),
    "drop": lambda lot: FailurePolicy.drop(2, NO_WAIT),
    "park": lambda lot: FailurePolicy.park(lot, 2, NO_WAIT),
}
EXECUTORS = {"one thread": (1, False), "threads": (4, False), "async": (4, True)}


class Tracked(dict):
    """Unlike a plain dictionary, it can have a weak reference."""


class WithHook(KeyedBatchProcessor):
    def failure_handler(self, record, exception):
        return super().failure_handler(record, exception)


def one(record):
    return 1 / record.json()


def bulk(records):
    return [one(each) for each in records]


def naming(records):
    if errors := [at for at, each in enumerate(records) if not each.json()]:
        raise PartialFailure({at: ZeroDivisionError() for at in errors})


def unavailable(records):
    if not all(each.json() for each in records):
        raise ConnectionError


def awaiting(handler):
    async def call(argument):
        return handler(argument)

    return call


def surviving_events(handler, policy="park", kind=KeyedBatchProcessor, left_ms=30_000, **settings):
    """Send two batches with a failure and a healthy one, and count the entries of the first two."""
    lot = ParkingLot(consumer="orders", store=MemoryParkingStore())
    logger = logging.Logger("silent", logging.CRITICAL)
    processor = kind(on_failure=POLICIES[policy](lot), logger=logger, **settings)
    references, failed = [], []

    @processor.entrypoint
    def function(event, context):
        response = process_partial_response(event, handler, processor, context)
        failed.append(processor.outcome.failed)
        return response

    for number, bad in enumerate([0, 0, 1]):
        pairs = [(f"k{number}.{at}", bad if at == 1 else 1) for at in range(4)]
        event = {"Records": [Tracked(each) for each in event_from(pairs, 4 * number)["Records"]]}
        references += [] if bad else map(weakref.ref, event["Records"])
        function(event, Context(left_ms))
    assert failed == [1, 1, 0]
    return sum(each() is not None for each in references)


@pytest.mark.parametrize("handler", [one, bulk, naming, unavailable])
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize(("workers", "is_async"), EXECUTORS.values(), ids=EXECUTORS)
def test_a_failed_batch_is_freed(handler, policy, workers, is_async):
    settings = {"workers": workers, "bulk_size": None if handler is one else 10}
    assert surviving_events(awaiting(handler) if is_async else handler, policy, **settings) == 0


@pytest.mark.parametrize("policy", POLICIES)
def test_a_batch_is_freed_after_its_model_rejected_a_record(policy):
    assert surviving_events(bulk, policy, model=RootModel[PositiveInt], bulk_size=10) == 0


def test_a_batch_is_freed_after_its_key_function_failed():
    assert surviving_events(lambda record: None, key=lambda record: str(one(record))) == 0


def test_a_batch_is_freed_after_a_failure_hook():
    assert surviving_events(one, kind=WithHook) == 0


def test_a_batch_is_freed_in_lambda(monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_LAMBDA_RUNTIME_API", "unused")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    assert surviving_events(one) == 0


@pytest.mark.usefixtures("interrupts_only_hangs")
def test_a_batch_is_freed_after_a_call_was_interrupted():
    clock = SteppedClock()

    def hang(record):
        if not record.json():
            clock.now_s += 0.16
            threading.Event().wait(60)

    assert surviving_events(hang, left_ms=200, clock=clock) == 0


def test_a_batch_is_freed_after_a_call_was_cancelled():
    clock = SteppedClock()

    async def hang(record):
        await asyncio.sleep(0)
        if not record.json():
            clock.now_s += 0.16
            await asyncio.sleep(60)

    assert surviving_events(hang, left_ms=200, clock=clock, workers=4) == 0
