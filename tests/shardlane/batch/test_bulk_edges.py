"""A bulk call contains only records that may run now, and each record keeps its own result."""

import asyncio

import pytest

from shardlane import Drop, FailurePolicy, PartialFailure
from tests.shardlane.batch.function import aggregate, rows
from tests.support.delivery import deliver_batch
from tests.support.entries import Context, event_of, reported
from tests.support.parking_function import Deployment, event_from


def test_a_valid_record_is_written_before_a_corrupt_one_of_its_key_is_parked():
    app, event, written = Deployment(bulk_size=10), event_of("abb"), []
    for position in (0, 2):
        event["Records"][position]["kinesis"]["data"] = "?"
    function = app.function(lambda records: written.extend(each.json()["n"] for each in records))
    assert reported(function(event, Context())) is None
    assert (written, app.parked()) == ([1], {"a": 1, "b": 1})


def test_a_call_is_acknowledged_if_the_handler_returns_a_list_of_another_length():
    function = Deployment(bulk_size=10).function(lambda records: [])
    assert reported(function(event_of("ab"), Context())) is None


def test_an_aggregate_that_finishes_late_takes_no_record_of_the_next_delivery(deploy):
    function = deploy(lambda n: 20 if n == 0 else 1, bulk_size=3)
    assert function.deliver([*aggregate(rows(4)), ("b", 4)]) == [1, None]
    assert function.committed == [0, 1, 2, 3, 4]


def test_a_redriven_record_is_deleted_if_its_retry_succeeds_beside_a_failure():
    def reject(records):
        raise ValueError("bad release")

    def write(records):
        keys = [each.partition_key for each in records]
        errors = {index: planned[key].pop() for index, key in enumerate(keys) if planned[key]}
        written.extend(key for index, key in enumerate(keys) if index not in errors)
        if errors:
            raise PartialFailure(errors)

    app, written = Deployment(bulk_size=10), []
    app.function(reject)(event_of("abc"), Context())
    planned = {
        key: [ConnectionError()] * count for key, count in zip("abc", (1, 2, 0), strict=True)
    }
    for _ in range(2):
        app.redrive(app.function(write))
    assert (sorted(written), app.parked()) == (["a", "b", "c"], {})


def deploy_with_immediate_solo_calls(policy, **settings):
    """Return a deployment that has found an oversized call, so that its solo calls do not wait."""

    def write(records):
        if len(records) > 1:
            raise ConnectionError

    app = Deployment(policy=policy, bulk_size=2, draw=lambda: 0.0, **settings)
    for position in (0, None):
        assert reported(app.function(write)(event_of("aaaa"), Context())) == position
        app.clock.now_s += 15
    return app


def deliver(function, keys):
    """Deliver a later batch, whose payloads count from 0. Return how each delivery ended."""
    pairs, start = [(key, number) for number, key in enumerate(keys)], 100

    def invoke(first):
        position = reported(function(event_from(pairs[first:], start + first), Context(90_000)))
        return None if position is None else position - start

    return deliver_batch(invoke, 3)


@pytest.mark.parametrize(
    "policy", [lambda lot: FailurePolicy.stop(), FailurePolicy.park], ids=["stop", "park"]
)
def test_the_batch_continues_if_the_record_of_a_solo_call_is_dropped(policy):
    app, written = deploy_with_immediate_solo_calls(policy), []

    def write(records):
        if len(records) > 1:
            raise ConnectionError
        if records[0].json() == 0:
            raise Drop("a test order")
        written.append(records[0].json())

    ends = deliver(app.function(write), "aaa")
    assert (written, ends, app.parked()) == ([1, 2], [None], {})


def test_a_bad_record_is_parked_if_a_solo_call_finds_it():
    app, written = deploy_with_immediate_solo_calls(FailurePolicy.park), []

    def write(records):
        if len(records) > 1:
            raise ConnectionError
        if records[0].json() == 0:
            raise ValueError("bad row")
        written.append(records[0].json())

    ends = deliver(app.function(write), "abab")
    assert (written, ends, app.parked()) == ([1, 3], [None], {"a": 2})


@pytest.mark.parametrize(
    ("policy", "expected_ends"),
    [(lambda lot: FailurePolicy.stop(3), [1, None]), (FailurePolicy.park, [None])],
    ids=["stop", "park"],
)
def test_a_call_that_fails_behind_a_throttled_record_is_written_once(policy, expected_ends):
    app, written = deploy_with_immediate_solo_calls(policy, workers=2), []
    second_call_started, attempts_used_up, rejections = asyncio.Event(), asyncio.Event(), []

    async def write(records):
        numbers = [record.json() for record in records]
        if attempts_used_up.is_set():
            written.extend(numbers)
        elif 1 in numbers:
            await second_call_started.wait()
            written.extend(numbers[:-1])
            rejections.append(numbers)
            if len(rejections) == 3:
                attempts_used_up.set()
            raise PartialFailure({numbers.index(1): ConnectionError()})
        else:
            second_call_started.set()
            await attempts_used_up.wait()
            app.clock.now_s += 1  # The throttled record's extra attempt is now due.
            raise ConnectionError

    ends = deliver(app.function(write), "aabb")
    assert (written, ends, app.parked()) == ([0, 1, 2, 3], expected_ends, {})
