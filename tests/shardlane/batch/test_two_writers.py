"""Another invocation parks a key after a batch has handled one of its records."""

import contextvars
import json

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, Outage, ShardlaneError
from shardlane.parking.redrive import redrive_event
from tests.support.delivery import deliver_batch
from tests.support.entries import STREAM_ARN, Context, entry, reported
from tests.support.packed import packed
from tests.support.parking_function import Deployment


def fail(record):
    raise ValueError("broken")


class Race:
    """A function that writes after its batch. A redrive runs just before each of those writes."""

    def __init__(self, error=ValueError, chunk=None, returns=True, **settings):
        self.deployment = Deployment(policy=None if settings else FailurePolicy.park, **settings)
        self.written, self._error, self._others = [], error, 1_000
        self._is_racing = True
        processor = self.deployment.processor

        @processor.entrypoint
        def function(event, context):
            entries, names, response = event["Records"], [], {"batchItemFailures": []}
            for start in range(0, len(entries), chunk or len(entries)):
                part = {"Records": entries[start : start + (chunk or len(entries))]}
                handle = lambda record: names.append(self._handle(record))  # noqa: E731
                result = process_partial_response(part, handle, processor, context)
                response = response if response["batchItemFailures"] else result
            self.redrive()
            self.written += names
            return response if returns else None

        self.function = function

    def _handle(self, record):
        key, number = record.partition_key, record.json()
        if number == 2:
            raise self._error("rejected")
        if self._is_racing:
            self._others += 1
            other = entry(self._others, key, b"0", arn=STREAM_ARN + "-other")
            self._elsewhere(fail, {"Records": [other]})
        return key, number

    def redrive(self):
        def write(record):
            self.written.append((record.partition_key, record.json()))

        self.deployment.clock.now_s += 120
        self._elsewhere(write, redrive_event())

    def _elsewhere(self, handler, event):
        function = Deployment(self.deployment.store, clock=self.deployment.clock).function(handler)
        contextvars.Context().run(function, event, Context())

    def deliver(self, entries):
        """Return the number of deliveries. The other invocation races only the first."""

        def invoke(first):
            position = reported(self.function({"Records": entries[first:]}, Context()))
            self._is_racing = False
            return position

        positions = deliver_batch(invoke, 4)
        assert positions[-1] is None
        self.redrive()
        return len(positions)

    def first_writes(self, key):
        return list(dict.fromkeys(n for each, n in self.written if each == key and n))


def records(*keys):
    return [(key, json.dumps(number).encode()) for key in keys for number in (1, 2, 3)]


def entries(*keys):
    return [entry(position, *record) for position, record in enumerate(records(*keys))]


@pytest.mark.parametrize("settings", [{}, {"workers": 4}, {"error": Outage}, {"chunk": 1}], ids=str)
def test_no_redrive_overtakes_the_unwritten_record(settings):
    race = Race(**settings)
    assert race.deliver(entries("k")) == 2
    assert race.first_writes("k") == [1, 2, 3]


@pytest.mark.parametrize("error", [ValueError, Outage])
def test_an_aggregate_that_loses_the_race_for_many_keys_advances(error):
    race, keys = Race(error), "abc"
    assert race.deliver([entry(0, "outer", packed(records(*keys)))]) == 2
    assert [race.first_writes(key) for key in keys] == [[1, 2, 3]] * 3


@pytest.mark.parametrize("chunk", [None, 1])
def test_a_response_must_not_acknowledge_the_record(chunk):
    race = Race(returns=False, chunk=chunk)
    with pytest.raises(ShardlaneError, match="that were not processed"):
        race.function({"Records": entries("k")[:2]}, Context())
