"""A batch holds a key that it parks until the key's earlier records are written, and no longer."""

from contextlib import nullcontext
from math import inf
from random import Random

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.batch_holds import HoldName
from shardlane.parking.keys import UNTRIED, key_hash
from shardlane.parking.memory_store import MemoryParkingStore
from shardlane.parking.operations import release_batch_hold
from shardlane.parking.redrive import redrive_event
from tests.shardlane.parking.lots import CONSUMER, dynamodb_store
from tests.shardlane.parking.released_code import released_processor, released_store
from tests.support.entries import SHARD, STREAM_ARN, Countdown, entry, reported, sequence
from tests.support.faulty_store import Outage
from tests.support.ledger import assert_complete_and_ordered
from tests.support.packed import packed
from tests.support.stepped_clock import SteppedClock


class Function:
    """Writes its rows after the batch. A payload is a row's number, which is negative if the
    handler rejects it until ``is_fixed``."""

    def __init__(self, store=None, timeout_s=30, **settings):
        self.table, self.clock, self.timeout_s = Outage(), SteppedClock(), timeout_s
        self.store, self.settings = store or self.table.store, settings
        self.written, self.is_fixed, self.is_down = [], False, lambda: False
        self.deploy()

    def deploy(self, processor=None):
        policy = FailurePolicy.park(ParkingLot(consumer=CONSUMER, store=self.store), attempts=1)
        self.processor = processor or KeyedBatchProcessor(
            on_failure=policy, clock=self.clock, draw=lambda: 0.5, **self.settings
        )
        self.handler = self.processor.entrypoint(self.function)

    def function(self, event, context):
        rows = []

        def collect(record):
            if record.json() < 0 and not self.is_fixed:
                raise KeyError("cents")
            rows.append(abs(record.json()))

        response = process_partial_response(event, collect, self.processor, context)
        if self.is_down():
            raise ConnectionError("the database is down")
        self.written += rows
        return response

    def invoke(self, event):
        """Return the response, or None if the function fails."""
        try:
            return self.handler(event, Countdown(self.clock, self.timeout_s))
        except ConnectionError:
            return None

    def deliver(self, *entries):
        assert self.invoke({"Records": list(entries)}) == {"batchItemFailures": []}

    def fail(self, *entries):
        self.is_down = lambda: True
        assert self.invoke({"Records": list(entries)}) is None
        self.is_down = lambda: False
        return self

    def redrive(self):
        self.invoke(redrive_event())

    def held(self):
        return [key.key for key in self.store.keys(CONSUMER) if key.is_held(self.clock.wall_ms())]


def row(number, key="a", **fields):
    return entry(abs(number), key, b"%d" % number, **fields)


def play_outage(seed):
    """Lambda bisects a failed batch and retries it with a backoff. The handler is fixed during the
    outage, and a redrive runs every minute, also between the first retries that succeed."""
    random = Random(seed)
    function = Function(timeout_s=random.choice([3, 30, 300]))
    clock, keys = function.clock, {n: random.choice("abcdef") for n in range(1, 25)}
    bad = random.sample(sorted(keys), 3)
    end_s = clock.now_s + random.choice([120, 900, 3_600])
    function.is_down = lambda: clock.now_s < end_s
    batches = [[row(-n if n in bad else n, key) for n, key in keys.items()]]
    redrive_s = clock.now_s + random.uniform(0, 60)
    while batches:
        batch = batches.pop(0)
        if (response := function.invoke({"Records": batch})) is None:
            half = (len(batch) + 1) // 2
            batches[:0] = filter(None, (batch[:half], batch[half:]))
            clock.now_s = max(clock.now_s + 20, end_s - 90 if half == 1 else 0)
        else:
            assert reported(response) is None
            clock.now_s += random.uniform(0, function.timeout_s)
        function.is_fixed = True
        if clock.now_s >= redrive_s:
            function.invoke(redrive_event([key_hash(key) for key in "abcdef"]))
            redrive_s = clock.now_s + 60
    return function, keys


def test_redrive_does_not_overtake_during_an_outage_with_bisecting():
    for seed in range(40):
        function, keys = play_outage(seed)
        function.invoke(redrive_event([key_hash(key) for key in "abcdef"]))
        assert_complete_and_ordered(keys, function.written, f"seed {seed}")


@pytest.mark.parametrize("acknowledged", [-2, 3])
def test_hold_ends_when_its_record_or_a_later_one_is_acknowledged(acknowledged):
    function = Function(timeout_s=300).fail(row(1), row(-2))
    function.deploy()  # Another execution environment serves the retry.
    function.deliver(row(1))
    function.deliver(row(4, "b"))
    assert function.held() == ["a"]
    function.deliver(row(acknowledged))
    function.is_fixed = True
    function.redrive()
    assert function.written == [4, 1, 2, 3][: 1 + abs(acknowledged)]


def test_earlier_record_does_not_end_the_hold():
    function = Function().fail(row(1), row(2), row(-3))
    function.deliver(row(1))
    assert function.held() == ["a"]


def test_record_that_is_delivered_again_does_not_end_the_hold():
    function = Function().fail(row(1), row(-2))

    @function.processor.entrypoint
    def reports(event, context):
        function.function(event, context)
        return {"batchItemFailures": [{"itemIdentifier": sequence(1)}]}

    function.handler = reports
    function.invoke({"Records": [row(1), row(-2), row(3)]})
    assert function.held() == ["a"]


def test_aggregate_that_is_delivered_again_does_not_end_the_hold():
    aggregate = entry(1, "outer", packed([("a", b"1"), ("a", b"-2")]))
    function = Function().fail(aggregate)

    @function.processor.entrypoint
    def reports(event, context):
        function.function(event, context)
        return {"batchItemFailures": [{"itemIdentifier": sequence(1)}]}

    function.handler = reports
    function.invoke({"Records": [aggregate]})
    assert function.held() == ["a"]


def test_other_shard_or_stream_does_not_end_the_hold():
    function = Function().fail(row(1), row(-2))
    function.deliver(row(3) | {"eventID": f"{SHARD[:-1]}1:{sequence(3)}"})
    function.deliver(row(4, arn=f"{STREAM_ARN}-2"))
    function.deliver(row(5, arn=STREAM_ARN.replace("eu-west-1", "us-east-1")))
    assert function.held() == ["a"]
    function.deliver(row(6, arn=f"{STREAM_ARN}/consumer/billing:1780000000"))
    assert function.held() == []


def test_earlier_part_of_an_aggregate_does_not_end_the_hold():
    aggregate = entry(1, "outer", packed([("a", b"1"), ("a", b"2"), ("a", b"-3")]))
    function = Function().fail(aggregate)
    function.deliver(row(1) | {"shardlane": {"sub_sequence_number": 0}})
    assert function.held() == ["a"]
    function.deliver(aggregate)
    assert function.held() == []


def test_hold_ends_although_a_corrected_key_function_names_another_key():
    function = Function(key=lambda record: {1: "x"}[record.json()]).fail(row(1), row(2))
    assert function.held() == ["a#?"]
    function.settings["key"] = lambda record: "x"
    function.deploy()
    function.deliver(row(1), row(2))
    assert function.held() == []


def without_key(unkeyed, store=None):
    """Return a function whose key function fails for the rows that are in ``unkeyed``."""
    return Function(store, key=lambda record: {False: "x"}[record.json() in unkeyed])


def redrive_when_due(function):
    function.clock.now_s += 180
    function.redrive()


def hold_as_a_redrive(function):
    (key,) = function.store.keys(CONSUMER)
    assert function.store.acquire(key, "0a1b", 0, 10**15)


@pytest.mark.long("it runs an earlier release from the Git history")
@pytest.mark.parametrize("release", [None, "current", "6ae4556"])
def test_unkeyed_record_holds_a_key_that_an_earlier_batch_parked(release, monkeypatch):
    monkeypatch.setenv("AWS_DEFAULT_REGION", "eu-west-1")
    with dynamodb_store() if release else nullcontext() as store:
        function = without_key(unkeyed := {1, 3, 5}, store)
        function.deliver(row(1))
        function.fail(row(2), row(3)).fail(row(2), row(3), row(4), row(5))
        assert function.store.keys(CONSUMER)[0].tries == UNTRIED
        function.deliver(row(2), row(3))
        assert function.held() == ["a#?"]
        unkeyed.clear()
        if release == "6ae4556":
            old_store = released_store(release, store)
            function.deploy(released_processor(release, old_store, clock=function.clock))
        redrive_when_due(function)
        assert function.written == [2]
        function.deploy()
        function.deliver(row(4), row(5))
        assert function.held() == []


@pytest.mark.parametrize("is_aggregate", [False, True])
def test_redrive_of_an_unkeyed_record_does_not_overtake_an_unwritten_one(is_aggregate):
    function = without_key(unkeyed := {1, 3})
    batch = (
        [entry(2, "a", packed([("a", b"2"), ("a", b"3")]))] if is_aggregate else [row(2), row(3)]
    )
    function.deliver(row(1))
    function.fail(*batch)
    unkeyed.clear()
    redrive_when_due(function)
    function.deliver(*batch)
    function.redrive()
    assert function.written == [2, 3, 1, 3]


def test_unkeyed_record_is_held_for_an_unwritten_record_of_an_earlier_chunk():
    function = without_key(unkeyed := {1, 3})
    function.deliver(row(1))

    @function.processor.entrypoint
    def fails_after_its_chunks(event, context):
        for each in event["Records"]:
            function.processor([each], lambda record: None, context).process()
        raise ConnectionError("the database is down")

    function.handler = fails_after_its_chunks
    function.fail(row(2), row(3)).deploy()
    unkeyed.clear()
    redrive_when_due(function)
    assert function.written == []
    function.deliver(row(2), row(3))
    assert (function.written, function.held()) == ([2, 3], [])


def test_hold_lasts_until_the_last_unkeyed_record_of_a_bisected_batch():
    function = without_key(unkeyed := {2, 4}).fail(row(1), row(2), row(3), row(4))
    function.deliver(row(1), row(2))
    function.fail(row(3), row(4))
    unkeyed.clear()
    redrive_when_due(function)
    assert function.written == [1]
    function.deliver(row(3), row(4))
    assert (function.written, function.held()) == ([1, 3, 4], [])


def test_unkeyed_record_does_not_take_over_or_rely_on_the_hold_of_another_shard():
    function = without_key({2, 4}).fail(row(1), row(2))
    other = [row(n) | {"eventID": f"shardId-000000000001:{sequence(n)}"} for n in (3, 4)]
    assert reported(function.invoke({"Records": other})) == 4
    assert (function.written, function.held()) == ([3], ["a#?"])


def test_many_unkeyed_records_take_one_hold_that_ends_with_the_batch():
    function = without_key(range(1, 200, 2))
    function.deliver(row(1))
    function.table.calls.clear()
    function.deliver(*map(row, range(2, 200)))
    assert function.table.calls.count("acquire") == 1
    (key,) = function.store.keys(CONSUMER)
    assert (key.holder, key.tries) == (None, UNTRIED)


def test_unkeyed_record_needs_no_hold_unless_its_partition_key_was_handled_before_it():
    function = without_key({1, 3})
    function.deliver(row(1))
    function.table.calls.clear()
    function.deliver(row(2, "b"), row(3), row(4))
    assert function.table.calls == ["keys", "park_behind"]


def test_unkeyed_record_needs_no_hold_behind_a_record_that_was_only_parked():
    function = without_key({2, 4})
    function.deliver(row(-1), row(2))
    function.fail(row(3), row(4))
    assert (function.written, function.held()) == ([], [])


@pytest.mark.parametrize("is_throttled", [False, True])
def test_unkeyed_record_waits_for_the_next_delivery_if_its_key_cannot_be_held(is_throttled):
    function = without_key({1, 3})
    function.deliver(row(1))
    if is_throttled:
        function.table.left["acquire"] = 10_000
    else:
        hold_as_a_redrive(function)
    assert reported(function.invoke({"Records": [row(2), row(3)]})) == 3
    function.deliver(row(3))
    assert function.store.depth(CONSUMER, key_hash("a#?")) == 2


def test_hold_of_a_dead_redrive_does_not_block_an_aggregate_or_many_unkeyed_records():
    function = without_key(range(1, 200, 2))
    function.deliver(row(1))
    hold_as_a_redrive(function)
    function.deliver(entry(2, "a", packed([("a", b"2"), ("a", b"3")])))
    function.deliver(*map(row, range(4, 200)))
    assert function.store.keys(CONSUMER)[0].holder == "0a1b"


def test_moving_a_hold_does_not_take_it_from_a_redrive(monkeypatch):
    store = MemoryParkingStore()
    function = without_key({2, 4}, store).fail(row(1), row(2))
    (stale,) = store.keys(CONSUMER)
    assert release_batch_hold(store, stale)
    assert store.acquire(stale, "0a1b", function.clock.wall_ms(), stale.hold_until_ms - 1)
    monkeypatch.setattr(store, "key", lambda consumer, hash_: stale)
    assert reported(function.invoke({"Records": [row(3), row(4)]})) == 4
    assert store.keys(CONSUMER)[0].holder == "0a1b"


def test_hold_is_found_in_a_large_lot():
    function = Function()
    function.deliver(*(row(n * (-1) ** n, f"other-{n}") for n in range(2, 600)))
    function.fail(row(601), row(-602)).deploy()
    function.deliver(row(601), row(-602))
    assert function.held() == []


def test_unreleased_hold_expires_after_an_hour_and_eleven_timeouts():
    function = Function(timeout_s=300).fail(row(1), row(-2))
    function.clock.now_s += 3_600 + 11 * 300
    assert function.held() == ["a"]
    function.clock.now_s += 61
    assert function.held() == []


@pytest.mark.parametrize("event", [{"Records": [row(3, "b")]}, redrive_event()])
def test_throttled_release_is_repeated_in_the_next_invocation(event):
    function = Function()
    function.table.left["release"] = 10_000
    function.deliver(row(1), row(-2))
    started_s = function.clock.now_s
    function.deliver(row(3, "b"))
    assert (function.held(), function.clock.now_s - started_s <= 1) == (["a"], True)
    function.table.left.clear()
    function.invoke(event)
    assert function.held() == []


def test_throttled_release_does_not_fail_an_invocation_that_skips_the_processor():
    function = Function()
    function.table.left["release"] = 10_000
    function.deliver(row(1), row(-2))
    function.handler = function.processor.entrypoint(lambda *_: {"batchItemFailures": []})
    assert reported(function.invoke({"Records": [row(3, "b")]})) is None


def test_repeated_release_does_not_end_the_hold_of_a_redrive():
    function = Function()
    function.table.left["release"] = 10_000
    function.deliver(row(1), row(-2))
    function.table.left.clear()
    (key,) = function.store.keys(CONSUMER)
    assert release_batch_hold(function.store, key)
    redriven = function.store.acquire(key, "0a1b", 0, 10**15)
    function.deliver(row(3))
    assert not release_batch_hold(function.store, key)
    assert not release_batch_hold(function.store, redriven)
    assert function.store.key(CONSUMER, key.key_hash).holder == "0a1b"


@pytest.mark.long("it runs an earlier release from the Git history")
def test_release_04_respects_the_hold_and_its_own_is_not_taken(monkeypatch):
    monkeypatch.setenv("AWS_DEFAULT_REGION", "eu-west-1")
    with dynamodb_store() as store:
        function = Function(store).fail(row(1), row(-2))
        old_store = released_store("6ae4556", store)
        function.deploy(released_processor("6ae4556", old_store, clock=function.clock))
        function.fail(row(3, "b"), row(-4, "b"))
        function.is_fixed = True
        function.redrive()
        function.deliver(row(1), row(-2))
        assert (function.written, sorted(function.held())) == ([], ["a", "b"])
        function.deploy()
        function.deliver(row(3, "b"), row(-4, "b"), row(5))
        assert not release_batch_hold(store, store.key(CONSUMER, key_hash("b")))
        assert function.held() == ["b"]
        function.clock.now_s += 120
        function.redrive()
        assert_complete_and_ordered(dict(enumerate("aabba", 1)), function.written)


def test_aggregate_with_dozens_of_parked_keys_advances():
    function, keys = Function(), [f"device-{n}" for n in range(60)]
    function.deliver(row(1, "healthy"), *(row(-n, key) for n, key in enumerate(keys, 2)))
    data = packed([(key, b"1") for key in keys])
    aggregates = [entry(100 + n, "outer", data) for n in range(51)]
    function.deliver(*aggregates[:50])
    function.table.calls.clear()
    function.deliver(*aggregates[1:])
    assert len(function.table.calls) <= 3 * len(keys) + 2


def _named_without(**fields):
    return classmethod(lambda cls, record, of=HoldName.of: of(record)._replace(**fields))


CONDITIONS = {
    "the hold outlasts an outage": (
        "shardlane.batch.parking.batch.BASE_HOLD_MS",
        0,
        test_redrive_does_not_overtake_during_an_outage_with_bisecting,
    ),
    "the name has the shard": (
        "shardlane.parking.batch_holds.HoldName.of",
        _named_without(shard=""),
        test_other_shard_or_stream_does_not_end_the_hold,
    ),
    "the name has the sequence number": (
        "shardlane.parking.batch_holds.HoldName.of",
        _named_without(sequence_number=0),
        test_earlier_record_does_not_end_the_hold,
    ),
    "the name has the sub-sequence number": (
        "shardlane.parking.batch_holds.HoldName.of",
        _named_without(sub_sequence_number=0),
        test_earlier_part_of_an_aggregate_does_not_end_the_hold,
    ),
    "the record is acknowledged": (
        "shardlane.batch.events.acknowledgement._find_first_redelivered",
        lambda response: inf,
        test_record_that_is_delivered_again_does_not_end_the_hold,
    ),
}


@pytest.mark.parametrize("name", CONDITIONS)
def test_each_condition_is_necessary(name, monkeypatch):
    target, replacement, proof = CONDITIONS[name]
    monkeypatch.setattr(target, replacement)
    with pytest.raises(AssertionError):
        proof()
