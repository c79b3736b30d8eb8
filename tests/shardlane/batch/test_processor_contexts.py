"""Which context variables and Logger keys a handler and ``failure_handler`` see."""

import asyncio
import io
import json
import threading
import uuid
from contextvars import ContextVar, copy_context

import pytest
from aws_lambda_powertools import Logger
from aws_lambda_powertools.utilities.batch import (
    async_process_partial_response,
    process_partial_response,
)

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.redrive import redrive_event
from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.consumer.handlers.short_run import consume
from tests.support.entries import Context
from tests.support.parking_function import NO_WAIT, event_from
from tests.support.stepped_clock import SteppedClock

EVENT = event_from((f"k{number}", number) for number in range(12))
BAD = [2, 5, 8]
order = ContextVar("order", default=None)


def with_hook(hook, **settings):
    class Reporting(KeyedBatchProcessor):
        def failure_handler(self, record, exception):
            hook(record)

    lot = ParkingLot(consumer="orders", store=MemoryParkingStore())
    return Reporting(on_failure=FailurePolicy.park(lot, 2, NO_WAIT), **settings)


def process(handler, processor, run=process_partial_response):
    """Return the caller's context after the batch."""
    context = copy_context()
    context.run(run, EVENT, handler, processor, Context())
    return context


def awaiting(handler):
    async def call(argument):
        await asyncio.sleep(0)
        handler(argument)

    return call


@pytest.mark.parametrize("bulk_size", [None, 5])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("workers", [1, 4])
def test_the_hook_logs_with_the_keys_of_its_record(workers, is_async, bulk_size):
    output, clock = io.StringIO(), SteppedClock()
    logger = Logger(service=uuid.uuid4().hex, stream=output)

    def handle(given):
        for record in given if bulk_size else [given]:
            order.set(record.json())
            logger.append_keys(shared=record.json())
            logger.thread_safe_append_keys(own=record.json())
            if record.json() in BAD:
                raise ValueError

    def report(record):
        logger.error("failed", failed=record.json(), variable=order.get())

    processor = with_hook(report, workers=workers, bulk_size=bulk_size, clock=clock)
    handler = awaiting(handle) if is_async else handle

    @processor.entrypoint
    def function(event, context):
        return process_partial_response(event, handler, processor, context)

    copy_context().run(function, EVENT, Context())
    clock.now_s += 7_200
    copy_context().run(function, redrive_event(), Context())
    lines = [json.loads(line) for line in output.getvalue().splitlines()]
    assert sorted(line["failed"] for line in lines) == sorted(2 * BAD)
    for name in ["variable", "own", *["shared"] * (workers == 1)]:
        assert [line[name] for line in lines] == [line["failed"] for line in lines]


def test_the_hook_does_not_see_what_only_a_later_record_has_set():
    logger, seen = Logger(service=uuid.uuid4().hex), []

    def handle(record):
        if record.json() in BAD:
            raise ValueError
        if record.json() == 11:
            order.set(11)
            logger.append_keys(order=11)

    processor = with_hook(
        lambda _: seen.append((order.get(), "order" in logger.get_current_keys()))
    )
    context = process(handle, processor)
    assert seen == [(None, False)] * 3
    assert (context[order], logger.get_current_keys()["order"]) == (11, 11)


def test_the_hook_keeps_its_own_changes_and_can_use_the_handlers_tokens():
    logger, count, tokens = Logger(service=uuid.uuid4().hex), ContextVar("count", default=0), {}

    def handle(record):
        tokens[record.json()] = order.set(record.json())
        if record.json() in BAD:
            raise ValueError

    def report(record):
        order.reset(tokens[record.json()])
        count.set(count.get() + 1)
        logger.append_keys(failures=logger.get_current_keys().get("failures", 0) + 1)

    context = process(handle, with_hook(report))
    assert (context[count], logger.get_current_keys()["failures"]) == (3, 3)


@pytest.mark.parametrize("workers", [1, 4])
def test_a_variable_set_before_returning_an_awaitable_belongs_to_that_call(workers):
    seen = set()

    async def check(number, inherited):
        await asyncio.sleep(0)
        seen.add((inherited, order.get() - number))

    def handle(record):
        inherited = order.get()
        order.set(record.json())
        return check(record.json(), inherited)

    processor = KeyedBatchProcessor(workers=workers)
    assert order not in process(handle, processor, async_process_partial_response)
    assert seen == {(None, 0)}


def test_a_value_that_cannot_be_compared_is_not_passed_on():
    class Array:
        __hash__ = None

        def __eq__(self, other):
            raise ValueError("the truth value is ambiguous")

    initial, seen, context = Array(), [], copy_context()

    async def handle(record):
        seen.append(order.get() is initial)
        order.set(Array())

    context.run(order.set, initial)
    context.run(process, handle, KeyedBatchProcessor())
    assert seen == [True] * 12


@pytest.mark.parametrize("kind", ["lambda", "thread", "batch in thread"])
def test_a_thread_keeps_the_variables_that_a_library_gave_it(kind, monkeypatch):
    scope, run, seen = ContextVar("scope"), threading.Thread.run, set()

    def run_in_own_scope(thread):
        scope.set(thread.name)
        run(thread)

    def handle(record):
        seen.add((scope.get() == threading.current_thread().name, order.get()))

    def main():
        scope.set("caller")
        order.set(7)
        if kind == "lambda":
            process(handle, KeyedBatchProcessor(workers=4))
        else:
            consume(kind, handle)

    monkeypatch.setattr(threading.Thread, "run", run_in_own_scope)
    copy_context().run(main)
    assert seen == {(True, 7)}


def test_a_hung_call_has_its_traceback_after_an_earlier_call_has_set_a_variable():
    clock = SteppedClock()

    async def wait_for_billing(record):
        order.set(record.json())
        if record.json() == 1:
            clock.now_s += 0.16
            await asyncio.sleep(60)

    processor = KeyedBatchProcessor(clock=clock, workers=1, on_failure=FailurePolicy.drop())
    process_partial_response(EVENT, wait_for_billing, processor, Context(200))
    assert "in wait_for_billing" in processor.outcome.first_failures[0].traceback
