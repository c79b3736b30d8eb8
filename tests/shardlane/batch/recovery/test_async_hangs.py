"""A call of an async handler that hangs does not block the records of other keys for good."""

import asyncio

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane.parking.redrive import redrive_event
from tests.shardlane.batch.function import HANG, aggregate, rows
from tests.support.delivery import TIMEOUT


def use_handler(function, handler):
    function.function = lambda event, context: process_partial_response(
        event, handler, function.processor, context
    )


def test_an_idle_worker_does_not_end_a_delivery_whose_first_aggregate_is_still_running(deploy):
    function, durations_s = deploy(None, workers=2), [HANG]

    async def write(record):
        await asyncio.sleep(durations_s.pop() if durations_s else 0.1)
        function.committed.append(record.json())

    use_handler(function, write)
    pairs = [*aggregate([("a", 0), ("a", 1), ("a", 2)]), ("b", 3)]
    assert function.deliver(pairs) == [TIMEOUT, 1, None]
    assert function.committed == [3, 0, 1, 2, 3]


def test_keys_that_shared_an_interrupted_bulk_call_are_redriven_without_the_hung_one(deploy):
    function = deploy(None, bulk_size=10, workers=4, interrupt_on_timeout=True)

    async def reject(records):
        raise LookupError("unknown customer")

    async def write(records):
        numbers = [record.json() for record in records]
        await asyncio.sleep(HANG if 2 in numbers else 0.1)
        function.committed += numbers

    use_handler(function, reject)
    assert function.deliver(rows(4)) == [None]
    use_handler(function, write)
    for _ in range(2):
        function.now_s += 7_200
        function.invoke(redrive_event())
    assert (sorted(function.committed), list(function.parked())) == ([0, 1, 3], ["k2"])
