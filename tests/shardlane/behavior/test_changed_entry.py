"""No consumer loses, skips or alters a record because the handler has changed its entry."""

from copy import copy

import pytest

from shardlane import FailurePolicy
from tests.support.changed_entries import CHANGES

pytestmark = [
    pytest.mark.parametrize("bulk_size", [None, 10]),
    pytest.mark.parametrize("change", ["clear", "replace values"]),
]


def changing(change, committed, fails=lambda number: False, through=lambda record: record):
    def handler(given):
        records = given if isinstance(given, list) else [given]
        numbers = [each.kinesis.data_as_json()["n"] for each in records]
        for each in records:
            CHANGES[change](through(each).raw_event)
        if any(map(fails, numbers)):
            raise ValueError("rejected")
        committed.extend(numbers)

    return handler


async def test_stopped_record_is_repeated_as_delivered(consumer, change, bulk_size):
    consumer.put_each("abc")
    committed, end_s = [], consumer.now_s() + 5
    handler = changing(change, committed, lambda n: n == 1 and consumer.now_s() < end_s)
    await consumer.run(handler, 100, bulk_size=bulk_size, on_failure=FailurePolicy.stop())
    assert sorted(committed) == [0, 1, 2]
    await consumer.run(handler, 100, bulk_size=bulk_size)
    assert sorted(committed) == [0, 1, 2]  # The checkpoint is at the last record.


@pytest.mark.parametrize("through", [lambda record: record, copy], ids=["record", "copy"])
async def test_parked_record_is_redriven_as_delivered(consumer, change, bulk_size, through):
    consumer.put_each("abbc")
    committed = []
    settings = {"bulk_size": bulk_size, "on_failure": FailurePolicy.park(consumer.lot)}
    await consumer.run(changing(change, committed, lambda n: n == 1, through), **settings)
    assert (sorted(committed), consumer.parked) == ([0, 3], {"b": [1, 2]})
    await consumer.run(changing(change, committed), 400, **settings)
    assert (committed[2:], consumer.parked) == ([1, 2], {})
