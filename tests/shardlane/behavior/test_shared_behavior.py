"""One table of behavior for Lambda, the worker and the KCL adapter.

A test may depend on the kind of consumer only through ``DIFFERENCES``.
"""

from decimal import Decimal
from fractions import Fraction
from itertools import combinations
from random import Random

import pytest

from shardlane import BadRecord, Drop, FailurePolicy, ParkingLot, PartialFailure, SettingsError
from tests.shardlane.behavior.consumers import Sink

DIFFERENCES = {
    # A batch has one checkpoint, so later records would run twice. The worker tracks each record.
    "other keys pass a stopped record": {"lambda": False, "worker": True, "kcl": False},
    # Only a new checkpoint tells the KCL adapter whether it still has the lease.
    "one record runs alone after a wait": {"lambda": False, "worker": False, "kcl": True},
    # Lambda's response can name only a sequence number.
    "an unfinished aggregate is repeated whole": {"lambda": True, "worker": False, "kcl": False},
}

single_and_bulk = pytest.mark.parametrize("bulk_size", [None, 100], ids=["single", "bulk"])
every_policy = pytest.mark.parametrize("policy", ["stop", "drop", "park"])


def differs(consumer, behavior):
    return DIFFERENCES[behavior][consumer.name]


def on_failure(consumer, policy="park", **settings):
    lot = [consumer.lot] if policy == "park" else []
    return getattr(FailurePolicy, policy)(*lot, **settings)


async def remaining(consumer):
    """Return the records that a healthy deployment still receives from the stream."""
    await consumer.run(sink := Sink())
    return sorted(sink.committed)


# --- policies and progress ----------------------------------------------------------------------


@single_and_bulk
async def test_stop_keeps_the_failed_record_and_its_key(consumer, bulk_size):
    consumer.put_each("abbc")
    await consumer.run(sink := Sink({1: ValueError}), bulk_size=bulk_size)
    passes = differs(consumer, "other keys pass a stopped record")
    assert sorted(sink.committed) == ([0, 3] if passes else [0])
    assert await remaining(consumer) == [1, 2, 3]


@single_and_bulk
async def test_park_blocks_one_key_and_redrives_it_in_order(consumer, bulk_size):
    consumer.put_each("abbcb")
    settings = {"on_failure": on_failure(consumer), "bulk_size": bulk_size}
    await consumer.run(sink := Sink({1: ValueError}), **settings)
    assert (sorted(sink.committed), consumer.parked) == ([0, 3], {"b": [1, 2, 4]})
    await consumer.run(sink := Sink(), 70, **settings)
    assert (sink.committed, consumer.parked) == ([1, 2, 4], {})


@single_and_bulk
async def test_redrive_repeats_nothing_if_one_of_its_records_is_deleted(consumer, bulk_size):
    consumer.put_each("aaaa")
    settings = {"on_failure": on_failure(consumer), "bulk_size": bulk_size}
    await consumer.run(Sink({0: ValueError}), **settings)
    (key,) = consumer.store.keys("app")
    second, sink = consumer.store.parked("app", key.key_hash)[1], Sink()

    def handle(given):
        sink(given)
        consumer.store.remove(second)

    await consumer.run(handle, 70, **settings)
    assert (sink.committed, consumer.parked) == ([0, 1, 2, 3], {})


async def test_parking_behind_a_key_is_logged_without_a_flood(consumer, caplog):
    consumer.put("a")
    await consumer.run(Sink({0: ValueError}), on_failure=on_failure(consumer))
    consumer.put_each("a" * 20)
    caplog.clear()
    await consumer.run(Sink({0: ValueError}), on_failure=on_failure(consumer))
    assert sum("without a handler call" in each for each in caplog.messages) == 1


@pytest.mark.parametrize("policy", ["drop", "park"])
async def test_only_a_record_that_failed_alone_is_blamed(consumer, policy):
    consumer.put_each(range(100))
    sink = Sink({17: ValueError, 80: ValueError})
    await consumer.run(sink, on_failure=on_failure(consumer, policy), bulk_size=100)
    assert sorted([*sink.committed, 17, 80]) == list(range(100))
    assert [17] in sink.calls
    assert await remaining(consumer) == []


async def test_redrive_fills_bulk_calls(consumer):
    consumer.put_each("a" * 400)
    settings = {"on_failure": on_failure(consumer), "bulk_size": 200}
    await consumer.run(Sink({0: ValueError}), **settings)
    assert list(consumer.parked) == ["a"]
    await consumer.run(sink := Sink(), 70, **settings)
    assert sink.committed == list(range(400))
    assert max(map(len, sink.calls)) == 200


@pytest.mark.parametrize("policy", ["stop", "drop"])
async def test_parked_key_stays_blocked_after_a_policy_change(consumer, policy, monkeypatch):
    consumer.put_each("aa")
    await consumer.run(sink := Sink({0: ValueError}), on_failure=on_failure(consumer))
    monkeypatch.setenv("PARKING_TABLE", "parking")
    monkeypatch.setenv("PARKING_CONSUMER", "app")
    monkeypatch.setattr(ParkingLot, "open", lambda lot: consumer.store)
    consumer.put_each("ab")
    await consumer.run(sink, on_failure=on_failure(consumer, policy))
    assert (sink.committed, consumer.parked) == ([3], {"a": [0, 1, 2]})
    await consumer.run(sink := Sink(), 70, on_failure=on_failure(consumer, policy))
    assert sink.committed == [0, 1, 2]


# --- outages ------------------------------------------------------------------------------------


class RecoveringSink(Sink):
    def __init__(self, consumer, outage_s):
        super().__init__()
        self.now_s, self.end_s = consumer.now_s, consumer.now_s() + outage_s

    def write(self, numbers):
        if self.now_s() < self.end_s:
            raise ConnectionError
        super().write(numbers)


@every_policy
async def test_outage_is_not_split(consumer, policy):
    consumer.put_each(range(100))
    sink = Sink(dict.fromkeys(range(100), ConnectionError))
    await consumer.run(sink, on_failure=on_failure(consumer, policy), bulk_size=100)
    alone = differs(consumer, "one record runs alone after a wait")
    sizes = {100, 1, 100 - len(consumer.parked)} if alone else {100}
    assert set(map(len, sink.calls)) == sizes


@every_policy
async def test_bulk_calls_are_few_during_an_outage_and_large_after_it(consumer, policy):
    consumer.put_each(range(100))
    sink = RecoveringSink(consumer, 60)
    await consumer.run(sink, 260, on_failure=on_failure(consumer, policy), bulk_size=100)
    assert sorted(sink.committed) == list(range(100))
    assert len(sink.calls) < 120


async def test_record_that_looks_like_an_outage_does_not_block_a_bulk_handler(consumer):
    consumer.put_each(range(40))
    sink = Sink({20: ConnectionError})
    await consumer.run(sink, 120, on_failure=on_failure(consumer), bulk_size=100)
    assert (len(set(sink.committed)), consumer.parked) == (39, {"20": [20]})


async def test_record_that_looks_like_an_outage_is_kept_under_stop(consumer):
    consumer.put_each(range(8))
    await consumer.run(sink := Sink({4: ConnectionError}), 60, bulk_size=100)
    assert (7 in sink.committed) == differs(consumer, "other keys pass a stopped record")
    assert set(sink.committed) >= {0, 1, 2, 3}
    assert 4 in await remaining(consumer)


# --- dropping -----------------------------------------------------------------------------------


@single_and_bulk
async def test_nothing_is_dropped_during_an_outage(consumer, bulk_size):
    consumer.put_each(range(10))
    sink = Sink(dict.fromkeys(range(10), ConnectionError))
    await consumer.run(sink, 60, on_failure=FailurePolicy.drop(), bulk_size=bulk_size)
    assert await remaining(consumer) == list(range(10))


@single_and_bulk
@pytest.mark.parametrize(("keys", "limit"), [(100, 30), (10, 5)])
async def test_broken_handler_drops_a_limited_share_of_a_batch(consumer, keys, limit, bulk_size):
    consumer.put_each(range(keys))
    sink, policy = Sink(dict.fromkeys(range(keys), KeyError)), FailurePolicy.drop(attempts=1)
    await consumer.run(sink, 1, on_failure=policy, bulk_size=bulk_size)
    assert keys - limit <= len(await remaining(consumer)) < keys


@pytest.mark.parametrize("error", [Drop, BadRecord, KeyError])
async def test_expected_errors_are_dropped_without_a_limit(consumer, error):
    consumer.put_each(range(150))
    policy = dict.fromkeys((KeyError, Exception), FailurePolicy.drop(attempts=1))
    await consumer.run(Sink(dict.fromkeys(range(150), error)), on_failure=policy)
    assert await remaining(consumer) == []


# --- sinks that accept part of a call -----------------------------------------------------------


class PartialSink(Sink):
    def write(self, numbers):
        self.committed += [each for each in numbers if each not in self.errors]
        errors = {
            at: self.errors[n]("rejected") for at, n in enumerate(numbers) if n in self.errors
        }
        if errors:
            raise PartialFailure(errors)


async def test_rejected_records_are_retried_together_and_settled_separately(consumer):
    consumer.put_each(range(50))
    sink = PartialSink({3: ValueError, 20: Drop, 40: ValueError})
    await consumer.run(sink, on_failure=on_failure(consumer), bulk_size=100)
    assert sorted([*sink.committed, 3, 20, 40]) == list(range(50))
    assert [sorted(call) for call in sink.calls[1:]] == [[3, 40]] * 2
    assert consumer.parked == {"3": [3], "40": [40]}


async def test_rejection_that_is_an_outage_is_not_dropped(consumer):
    consumer.put_each("abc")
    sink = PartialSink({2: ConnectionError})
    await consumer.run(sink, on_failure=FailurePolicy.drop(), bulk_size=100)
    assert (sink.committed, await remaining(consumer)) == ([0, 1], [2])


@pytest.mark.parametrize("errors", [{}, {9: Drop("x")}, {-1: Drop("x")}, {0: "text"}], ids=repr)
async def test_invalid_partial_failure_settles_nothing(consumer, errors):
    def handle(records):
        raise PartialFailure(errors)

    consumer.put_each("abc")
    await consumer.run(handle, 30, on_failure=FailurePolicy.drop(), bulk_size=100)
    assert await remaining(consumer) == [0, 1, 2]


@pytest.mark.parametrize("unique_keys", [False, True])
async def test_unique_keys_keeps_the_order_in_a_partial_sink(consumer, unique_keys, caplog):
    consumer.put_each("abab")
    settings = {"on_failure": on_failure(consumer), "bulk_size": 100, "unique_keys": unique_keys}
    await consumer.run(sink := PartialSink({0: ValueError}), 70, **settings)
    assert consumer.parked == {"a": [0, 2]}
    assert set(sink.committed) == ({1, 3} if unique_keys else {1, 2, 3})
    assert ("unique_keys=True" in caplog.text) != unique_keys


# --- aggregates ---------------------------------------------------------------------------------


@single_and_bulk
async def test_stop_keeps_the_rest_of_an_aggregate(consumer, bulk_size):
    consumer.put("a")
    consumer.put_aggregate("aaa")
    await consumer.run(sink := Sink({2: ValueError}), bulk_size=bulk_size)
    assert set(sink.committed) == {0, 1}
    repeats = differs(consumer, "an unfinished aggregate is repeated whole")
    assert await remaining(consumer) == ([1, 2, 3] if repeats else [2, 3])


@single_and_bulk
@pytest.mark.parametrize("error", [ValueError, ConnectionError])
async def test_park_blocks_one_key_across_aggregates(consumer, bulk_size, error):
    consumer.put_aggregate("abcb")
    consumer.put_aggregate("ba")
    settings = {"on_failure": on_failure(consumer), "bulk_size": bulk_size}
    await consumer.run(sink := Sink({1: error}), 55, **settings)
    assert (set(sink.committed), consumer.parked) == ({0, 2, 5}, {"b": [1, 3, 4]})
    await consumer.run(sink := Sink(), 130, **settings)
    assert (sink.committed, consumer.parked) == ([1, 3, 4], {})


@single_and_bulk
@pytest.mark.parametrize("bad", [[17], range(20)], ids=["one", "more than the limit"])
async def test_drop_discards_only_the_bad_records_of_an_aggregate(consumer, bulk_size, bad):
    consumer.put_aggregate(range(30))
    sink = Sink(dict.fromkeys(bad, ValueError))
    await consumer.run(sink, 60, on_failure=FailurePolicy.drop(), bulk_size=bulk_size)
    assert set(sink.committed) == set(range(30)) - set(bad)
    assert await remaining(consumer) == []


@every_policy
async def test_aggregate_fills_bulk_calls_again_after_an_outage(consumer, policy):
    consumer.put_aggregate(range(100))
    sink = RecoveringSink(consumer, 40)
    await consumer.run(sink, 200, on_failure=on_failure(consumer, policy), bulk_size=100)
    assert sorted(sink.committed) == list(range(100))
    assert len(sink.calls) < 90


async def test_partial_failure_names_records_of_an_aggregate(consumer):
    consumer.put_aggregate("abcabc")
    settings = {"on_failure": on_failure(consumer), "bulk_size": 100, "unique_keys": True}
    await consumer.run(sink := PartialSink({1: ValueError, 2: Drop}), **settings)
    assert (sorted(sink.committed), consumer.parked) == ([0, 3, 5], {"b": [1, 4]})


# --- order keys ---------------------------------------------------------------------------------


def row_id(record):
    return record.json()["id"]


def any_id(record):
    return record.json().get("id") or record.json()["ID"]


@pytest.fixture(params=[None, 100], ids=["single", "bulk"])
def deploy(request):
    async def deploy(consumer, key, errors=(), seconds=5, policy=None):
        """Return the records that this deployment commits."""
        sink, policy = Sink(errors), policy or on_failure(consumer)
        await consumer.run(sink, seconds, key=key, on_failure=policy, bulk_size=request.param)
        return sink.committed

    return deploy


async def test_async_key_function_is_rejected(consumer):
    async def key(record):
        return 1

    with pytest.raises(SettingsError, match="key must be a synchronous function"):
        await consumer.run(Sink(), key=key, on_failure=FailurePolicy.drop())


@pytest.mark.parametrize("read", [dict.__getitem__, dict.get], ids=["raises", "returns None"])
async def test_error_of_a_record_without_a_key_names_the_remedy(read, consumer, deploy):
    consumer.put("t")
    await deploy(consumer, lambda record: read(record.json(), "id"))
    (key,) = consumer.store.keys("app")
    assert key.reason.startswith(("KeyError: 'id' (", "BadRecord: "))
    assert key.reason.count("make the key function return a constant") == 1
    assert await deploy(consumer, lambda record: record.json().get("id", "control"), (), 70) == [0]


async def test_equal_numbers_are_one_key(consumer, deploy):
    values = [7, Decimal("7.00"), 7.0, Fraction(7), 8]
    consumer.put_each("ttttt")
    assert await deploy(consumer, lambda record: values[record.json()["n"]], {0: ValueError}) == [4]
    assert consumer.parked == {"t#7": [0, 1, 2, 3]}


async def test_key_stays_blocked_under_its_former_spelling(consumer, deploy):
    consumer.put("t", id="7.0")
    await deploy(consumer, row_id, {0: ValueError})  # Release 0.3's name for Decimal("7.0").
    for value in ("7", "7.0", "8"):
        consumer.put("t", id=value)
    await deploy(consumer, lambda record: Decimal(row_id(record)))
    assert consumer.parked == {"t#7.0": [0, 2]}


async def test_name_collision_reorders_nothing(consumer, deploy):
    errors, committed = {0: ValueError, 2: ValueError}, []
    for key, value in [("shop", 1), ("shop#1", 2), ("shop", [1, 2]), ("shop#1", 2)]:
        consumer.put(key, id=value)
        committed += await deploy(consumer, row_id, errors)
    committed += await deploy(consumer, row_id, {0: ValueError}, 70)
    assert (committed, consumer.parked) == ([1, 2, 3], {"shop#1": [0]})


async def test_parked_partition_key_blocks_all_of_its_order_keys(consumer, deploy):
    consumer.put("shop#1", id=2)
    await deploy(consumer, None, {0: ValueError})
    consumer.put("shop", id=[1, 2])  # This key has the same name as that of the first record.
    await deploy(consumer, row_id, {1: ValueError})
    consumer.put("shop#1", id=2)
    consumer.put("shop#1", id=3)
    assert await deploy(consumer, row_id, {0: ValueError}, 70) == [1]
    assert consumer.parked == {"shop#1": [0, 2, 3]}


async def test_unkeyed_record_waits_for_an_earlier_parked_record(consumer, deploy):
    consumer.put("t", id=7)
    consumer.put("t", ID=7)
    await deploy(consumer, row_id, {0: ValueError})
    drop = {ValueError: on_failure(consumer), Exception: FailurePolicy.drop()}
    assert await deploy(consumer, any_id, {0: ValueError}, 70, drop) == []
    assert consumer.parked == {"t#7": [0], "t#?": [1]}
    assert await deploy(consumer, any_id, (), 250) == [0, 1]


async def test_unkeyed_record_is_not_parked_ahead_of_an_unsettled_record(consumer, deploy):
    for field in ("ID", "ID", "id", "ID"):
        consumer.put("t", **{field: 7})
    policy = {ValueError: FailurePolicy.stop(), Exception: on_failure(consumer, attempts=1)}
    await deploy(consumer, row_id, {2: ValueError}, policy=policy)
    assert consumer.parked == {"t#?": [0, 1]}
    assert await deploy(consumer, row_id) == [2]
    assert consumer.parked == {"t#?": [0, 1, 3]}


async def test_outage_in_the_key_function_pauses_the_shard(consumer, deploy):
    def key(record):
        if record.json()["n"] == 1:
            raise ConnectionError
        return 7

    consumer.put_each("ttt")
    assert (await deploy(consumer, key), consumer.parked) == ([0], {})
    assert await remaining(consumer) == [1, 2]


@pytest.mark.parametrize("seed", range(2))
async def test_colliding_and_missing_keys_never_overtake(consumer, deploy, seed):
    random, keys, unkeyed, errors, committed = Random(seed), [], set(), {}, []
    for key in (None, row_id, row_id, any_id):
        errors = {number: error for number, error in errors.items() if random.random() < 0.6}
        for number in range(len(keys), len(keys) + 8):
            keys.append((random.choice(["s", "s#1"]), random.choice([1, 2, [1, 2]])))
            if random.random() < 0.2:
                unkeyed.add(number)
            if random.random() < 0.2:
                errors[number] = ValueError
            consumer.put(keys[-1][0], **{"ID" if number in unkeyed else "id": keys[-1][1]})
        committed += await deploy(consumer, key, errors, random.choice([9, 65]))
    for _ in range(60):
        if consumer.parked:
            committed += await deploy(consumer, any_id, (), 65)
    assert sorted(committed) == list(range(len(keys)))
    for first, second in combinations(committed, 2):
        assert first < second or keys[first] != keys[second] or second in unkeyed
