"""Records that fail ``model`` or are not base64, in the calls of a bulk handler."""

import asyncio
import json
import threading
from random import Random

import pytest
from aws_lambda_powertools.utilities.parser.models import KinesisDataStreamRecord
from pydantic import BaseModel, field_validator

from shardlane import BadRecord, FailurePolicy, PartialFailure
from tests.support.entries import Context, entry, reported
from tests.support.ledger import Ledger
from tests.support.packed import packed
from tests.support.parking_function import NO_WAIT, Deployment, event_from

POLICIES = {
    "park": FailurePolicy.park,
    "drop": lambda lot: FailurePolicy.drop(attempts=2),
    "stop": lambda lot: FailurePolicy.stop(),
}


class Row(BaseModel):
    n: int


def event_with(keys, invalid):
    return event_from((key, b"{" if n in invalid else {"n": n}) for n, key in enumerate(keys))


def run(event, policy="park", **settings):
    """Return the deployment, its writes and the reported position."""
    settings = {"model": Row, "bulk_size": 500} | settings
    app, writes = Deployment(policy=POLICIES.get(policy, policy), **settings), []
    function = app.function(lambda records: writes.append([each.json()["n"] for each in records]))
    return app, writes, reported(function(event, Context()))


@pytest.mark.parametrize("policy", ["park", "drop"])
@pytest.mark.parametrize("invalid", [range(37, 500, 100), range(0, 500, 100), range(1, 500, 2)])
def test_the_valid_records_share_one_write(policy, invalid):
    app, writes, position = run(event_with(map(str, range(500)), invalid), policy)
    assert (writes, position) == ([[n for n in range(500) if n not in invalid]], None)
    assert app.processor.outcome.failed == len(invalid)


def test_later_records_of_a_parked_key_do_not_reach_the_handler():
    app, writes, position = run(event_with("abcabcabc", {3, 7}))
    assert (writes, position) == ([[0, 1, 2, 4, 5, 8]], None)
    assert app.parked() == {"a": 2, "b": 1}


def test_the_records_behind_dropped_ones_share_a_second_write():
    _, writes, position = run(event_with("abaabbcc", {2, 4}), "drop")
    assert (writes, position) == ([[0, 1, 6, 7], [3, 5]], None)


@pytest.mark.parametrize(("unique_keys", "expected"), [(False, [[0, 1, 2]]), (True, [[0], [1]])])
def test_stop_ends_the_call_before_the_invalid_record(unique_keys, expected):
    keys, invalid = ("aabcd", 2) if unique_keys else ("abcade", 3)
    app, writes, position = run(event_with(keys, {invalid, 4}), "stop", unique_keys=unique_keys)
    assert (writes, position, app.processor.outcome.failed) == (expected, invalid, 1)


def test_an_invalid_record_waits_until_the_earlier_records_of_its_key_are_written():
    def insert(records):
        raise ConnectionError

    app = Deployment(model=Row, bulk_size=10)
    assert reported(app.function(insert)(event_with("aab", {1}), Context())) == 0
    assert app.parked() == {}


def test_a_rejection_refers_to_the_list_that_the_handler_received():
    def insert(records):
        if rejected := {at: KeyError() for at, each in enumerate(records) if each.value.n == 3}:
            raise PartialFailure(rejected)

    app = Deployment(model=Row, bulk_size=10)
    assert reported(app.function(insert)(event_with("abcde", {1}), Context())) is None
    assert app.parked() == {"b": 1, "d": 1}


def test_data_that_is_not_base64_costs_no_write_without_a_model():
    event = event_with("abcde", ())
    event["Records"][2]["kinesis"]["data"] = "!"
    app, writes, _ = run(event, model=None)
    assert (writes, app.parked()) == ([[0, 1, 3, 4]], {"c": 1})


def test_a_record_that_fails_a_whole_record_model_is_parked_without_an_extra_write():
    app, writes = Deployment(model=KinesisDataStreamRecord, bulk_size=10), []
    event = event_with("abcde", ())
    del event["Records"][2]["awsRegion"]
    app.function(lambda rows: writes.append([row.kinesis.partitionKey for row in rows]))(event)
    assert (writes, app.parked()) == ([list("abde")], {"c": 1})


def test_valid_records_share_one_write_with_a_key_function():
    app, writes, _ = run(event_with("abcde", {1, 3}), key=lambda record: record.value.n)
    assert (writes, len(app.parked())) == ([[0, 2, 4]], 2)


def model_that_calls(check):
    class Checked(Row):
        @field_validator("n")
        @classmethod
        def call(cls, n):
            check(n)
            return n

    return Checked


def test_an_outage_in_a_validator_blames_no_record():
    def look_up(n):
        if n:
            raise ConnectionError

    app, writes, position = run(event_with("abc", ()), model=model_that_calls(look_up))
    assert (writes, position, app.parked()) == ([], 0, {})


def test_a_broken_validator_meets_the_drop_limit_because_nothing_earns_credit():
    model = model_that_calls(lambda n: {}[n])
    app, writes, position = run(event_with(map(str, range(100)), ()), "drop", model=model)
    assert (writes, position, app.processor.outcome.dropped) == ([], 30, 30)


def test_a_long_run_of_invalid_records_is_not_validated_for_each_of_them():
    seen = []

    def reject(n):
        seen.append(n)
        raise ValueError

    app, _, position = run(event_with("a" * 200, ()), "drop", model=model_that_calls(reject))
    assert (position, app.processor.outcome.dropped) == (None, 200)
    assert len(seen) <= 3 * 200


@pytest.mark.parametrize("invalid_policy", ["park", "stop"])
def test_invalid_records_cost_a_redrive_no_write(invalid_policy):
    def policy(lot):
        return {BadRecord: POLICIES[invalid_policy](lot), Exception: FailurePolicy.park(lot)}

    def redrive(invalid):
        broken = Deployment()
        broken.function(lambda record: {}[0])(event_with("abcde" * 4, invalid), Context())
        app, writes = Deployment(broken.store, policy, model=Row, bulk_size=100), []
        app.redrive(app.function(lambda rows: writes.append([row.value.n for row in rows])))
        return writes, app.parked()

    writes, parked = redrive({11, 18})
    assert {n for write in writes for n in write} == set(range(20)) - {11, 16, 18}
    assert (len(writes), parked) == (len(redrive(())[0]), {"b": 2, "d": 1})


# --- seeded streams -----------------------------------------------------------------------------


class Stream(Ledger):
    """A shard with invalid records, and a sink that also fails as a whole or in part."""

    def __init__(self, random, policy, unique_keys):
        names = "abcdefghijkl"[: random.choice([1, 3, 12])]
        keys = [random.choice(names) for _ in range(40)]
        super().__init__(keys)
        share = random.choice([0.05, 0.2, 0.6])
        self.invalid = {n for n in self.key_of if random.random() < share}
        self.is_repaired = False
        self._random, self._policy, self._unique_keys = random, policy, unique_keys
        self._lock = threading.Lock()
        self.entries, self.contents = [], []
        while (start := sum(map(len, self.contents))) < len(keys):
            numbers = range(start, min(len(keys), start + random.choice([1, 1, 1, 6])))
            parts = [(keys[n], json.dumps({"n": n}).encode()) for n in numbers]
            data = parts[0][1] if len(parts) == 1 else packed(parts)
            self.entries.append(entry(len(self.entries), keys[start], data))
            self.contents.append(numbers)

    def may_be_passed(self, record):
        return self._policy == "drop" and record in self.invalid

    def validate(self, n):
        if n in self.invalid and not self.is_repaired:
            raise ValueError("invalid")

    def insert(self, records):
        numbers = [each.value.n for each in records]
        with self._lock:
            if self._unique_keys and len({self.key_of[n] for n in numbers}) < len(numbers):
                self.breach(f"{numbers} repeats a key")
            fault = self._random.random()
            if fault < 0.1:
                raise ConnectionError
            if fault < 0.2 and len(numbers) > 1:
                raise OverflowError("the statement is too long")
            accepted = self._random.randrange(len(numbers)) if fault < 0.3 else len(numbers)
            for n in numbers[:accepted]:
                self.commit(n)
        if accepted < len(numbers):
            raise PartialFailure(dict.fromkeys(range(accepted, len(numbers)), TimeoutError()))

    async def insert_async(self, records):
        await asyncio.sleep(0)
        self.insert(records)


@pytest.mark.long("it tries many generated inputs")
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("unique_keys", [False, True])
def test_no_record_is_lost_or_reordered(policy, unique_keys):
    for seed in range(20):
        check_stream(seed, policy, unique_keys)


def check_stream(seed, policy, unique_keys):
    random = Random(f"{seed} {policy} {unique_keys}")
    stream = Stream(random, policy, unique_keys)
    workers, is_async = random.choice([(1, False), (1, False), (3, False), (3, True)])
    app = Deployment(
        policy=lambda lot: {
            "park": FailurePolicy.park(lot, backoff=NO_WAIT),
            "drop": FailurePolicy.drop(attempts=2, backoff=NO_WAIT),
            "stop": FailurePolicy.stop(attempts=2, backoff=NO_WAIT),
        }[policy],
        model=model_that_calls(stream.validate),
        bulk_size=random.choice([2, 7, 100]),
        unique_keys=unique_keys,
        workers=workers,
        draw=Random(seed).random,
    )
    app.processor.metrics = None
    function = app.function(stream.insert_async if is_async else stream.insert)
    position = 0
    for delivery in range(300):
        if position == len(stream.entries):
            break
        entries = stream.entries[position : position + random.choice([3, 100])]
        failed = reported(function({"Records": entries}, Context()))
        position = position + len(entries) if failed is None else failed
        app.clock.now_s += 5
        parked = {json.loads(each.data)["n"] for key in app.records().values() for each in key}
        acknowledged = {n for numbers in stream.contents[:position] for n in numbers}
        assert not acknowledged.intersection(stream.missing()) - parked, f"seed {seed}"
        stream.is_repaired |= policy == "stop" and delivery > 3
    assert position == len(stream.entries), f"seed {seed}"
    for redrive in range(100):
        if not app.parked():
            break
        stream.is_repaired |= redrive > 0
        app.redrive(function)
    stream.assert_complete_and_ordered(f"seed {seed}")
