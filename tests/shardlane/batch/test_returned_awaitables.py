"""Callables that return an awaitable to ``async_process_partial_response``."""

import asyncio
import threading

import pytest
from aws_lambda_powertools.utilities.batch import async_process_partial_response

from tests.support.entries import Context, event_of, reported
from tests.support.ledger import assert_complete_and_ordered
from tests.support.parking_function import Deployment

KEYS = "abcabcaad"
any_workers = pytest.mark.parametrize("workers", [1, 4])


def function_of(app, handler):
    @app.processor.entrypoint
    def function(event, context):
        return async_process_partial_response(event, handler, app.processor, context)

    return function


async def save(record, saved):
    await asyncio.sleep(0)
    saved.append(record.json()["n"])


def without_wraps(handler):
    def wrapper(*args, **kwargs):
        return handler(*args, **kwargs)

    return wrapper


HANDLERS = {
    "lambda": lambda saved: lambda record: save(record, saved),
    "decorator": lambda saved: without_wraps(lambda record: save(record, saved)),
    "task": lambda saved: lambda record: asyncio.create_task(save(record, saved)),
    "gather": lambda saved: lambda record: asyncio.gather(save(record, saved)),
    "sometimes": lambda saved: (
        lambda record: save(record, saved) if (n := record.json()["n"]) % 2 else saved.append(n)
    ),
}


@pytest.fixture
def current_loop():
    """``asyncio.gather`` uses this loop when none is running."""
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    yield
    asyncio.set_event_loop(None)
    loop.close()


@any_workers
@pytest.mark.parametrize("kind", HANDLERS)
@pytest.mark.filterwarnings("ignore:coroutine 'save' was never awaited")  # create_task refuses it.
def test_each_record_is_saved_once_and_in_order(kind, workers, current_loop):
    app, saved = Deployment(workers=workers), []
    assert reported(function_of(app, HANDLERS[kind](saved))(event_of(KEYS), Context())) is None
    assert_complete_and_ordered(dict(enumerate(KEYS)), saved)
    assert (len(saved), app.processor.outcome.retries, app.parked()) == (len(KEYS), 0, {})


def test_calls_share_one_loop_on_the_calling_thread():
    barrier, calls, threads = asyncio.Barrier(3), [], set()

    async def meet():
        threads.add(threading.current_thread())
        await barrier.wait()
        return "met"

    app = Deployment(workers=3)
    function = function_of(app, lambda record: calls.append(record) or meet())
    assert reported(function(event_of("abcabc"), Context(120_000))) is None
    assert (len(calls), threads) == (6, {threading.current_thread()})
    assert app.processor.outcome.handled == 6


@any_workers
@pytest.mark.parametrize("bulk_size", [None, 10])
def test_an_awaited_error_is_parked_and_redriven(workers, bulk_size):
    app, bad, saved = Deployment(workers=workers, bulk_size=bulk_size), {1}, []

    async def insert(given):
        numbers = [each.json()["n"] for each in (given if bulk_size else [given])]
        if bad.intersection(numbers):
            raise ValueError
        saved.extend(numbers)

    function = function_of(app, without_wraps(insert))
    assert (reported(function(event_of(KEYS), Context())), app.parked()) == (None, {"b": 2})
    bad.clear()
    app.redrive(function)
    assert_complete_and_ordered(dict(enumerate(KEYS)), saved)
    assert app.parked() == {}


@any_workers
def test_a_synchronous_handler_runs_without_a_loop(workers):
    app, saved, threads = Deployment(workers=workers), [], set()

    def handle(record, lambda_context):
        threads.add(threading.current_thread())
        asyncio.run(save(record, saved))

    assert reported(function_of(app, handle)(event_of(KEYS), Context())) is None
    assert_complete_and_ordered(dict(enumerate(KEYS)), saved)
    assert (threading.current_thread() in threads) == (workers == 1)


def test_a_plain_handler_that_schedules_work_on_a_loop_fails_its_record():
    def start(record):
        asyncio.get_running_loop().call_soon(int)

    app = Deployment()
    function_of(app, start)(event_of("ab"), Context())
    assert app.parked() == {"a": 1, "b": 1}


def test_the_default_of_one_worker_logs_a_warning(caplog):
    function_of(Deployment(), HANDLERS["lambda"]([]))(event_of("ab"), Context())
    assert ["only one call runs at a time" in each for each in caplog.messages] == [True]
