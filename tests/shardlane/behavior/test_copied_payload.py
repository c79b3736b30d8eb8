"""A handler can copy or pickle ``record.kinesis``, whatever it has stored on the record."""

import pickle
from copy import deepcopy
from threading import Lock

import pytest


@pytest.mark.parametrize("duplicate", [deepcopy, lambda value: pickle.loads(pickle.dumps(value))])
async def test_copy_of_a_payload_omits_its_record(consumer, duplicate):
    consumer.put_each("aaa")
    committed = []

    def handler(record):
        record.lock = Lock()
        duplicate(record.kinesis).raw_event.clear()
        committed.append(duplicate(record.kinesis).data_as_json()["n"])

    await consumer.run(handler)
    assert committed == [0, 1, 2]
