"""The rules that keep parking correct and fair at scale, each through the processor."""

import json
from contextlib import suppress

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import Backoff, FailurePolicy, Outage
from shardlane.parking.keys import DAY_MS, Hint, Tries
from shardlane.parking.redrive import redrive_event
from shardlane.parking.stores import MemoryParkingStore, key_hash
from tests.shardlane.parking.billing import (
    Billing,
    Killed,
    broken,
    lot_with,
    names,
    parked_names,
    raising,
    with_policy,
)
from tests.shardlane.parking.lots import ALICE, CONSUMER, parked, parked_key
from tests.support.delivery import deliver_batch
from tests.support.entries import entry, reported, sequence
from tests.support.faulty_store import hooked
from tests.support.packed import packed


def batch(keys, first=0):
    return {"Records": [entry(position, key) for position, key in enumerate(keys, first)]}


def taking(billing, seconds, handler=lambda record: None):
    def handle(record):
        billing.clock.now_s += seconds
        handler(record)

    billing.handler = handle


# Lookup


def test_a_batch_finds_its_parked_keys_among_many():
    store, calls = lot_with(0, keys=names(300)), []
    billing = Billing(hooked(store, calls.append))
    billing.invoke(batch(names(150, "healthy")))
    assert calls == ["keys", "keys"]
    billing.invoke(batch(names(300), first=150))
    assert len(billing.handled) == 150


# Identity


def test_another_payload_in_the_same_place_is_not_a_replay():
    billing, seen = Billing(MemoryParkingStore(), broken), []
    for data in (b"1", b"2", b"3", b"1", b"2", b"3"):
        billing.invoke({"Records": [entry(0, "alice", data)]})
    billing.handler = lambda record: seen.append(record.data)
    billing.redrive()
    assert seen == [b"1", b"2", b"3"]


def test_a_handler_that_changes_its_entry_does_not_change_the_parked_payload():
    def decode(record):
        record.raw_event["decoded"] = record["kinesis"].pop("data")
        broken(record)

    billing, seen = Billing(MemoryParkingStore(), decode), []
    billing.invoke({"Records": [entry(0, "alice", b"original")]})
    billing.handler = lambda record: seen.append(record.data)
    billing.redrive()
    assert seen == [b"original"]


# Credit


def test_an_outage_parks_few_keys_in_an_hour():
    billing, keys = Billing(MemoryParkingStore()), names(500)
    billing.invoke(batch(keys))
    billing.handler = raising(ConnectionError())

    def invoke(first):
        position = reported(billing.invoke(batch(keys[first : first + 10], first)))
        billing.clock.now_s += 10
        return position

    assert None not in deliver_batch(invoke, 360)
    assert 40 <= len(parked_names(billing)) <= 50


def test_successes_earn_credit_for_parking():
    billing = Billing(MemoryParkingStore(), raising(ConnectionError(), "down"))
    keys = [key for pair in zip(names(200, "down"), names(200), strict=True) for key in pair]
    assert reported(billing.invoke(batch(keys))) is None
    assert len(parked_names(billing)) == 200


def test_successes_between_attempts_earn_credit_for_parking():
    billing = with_policy(
        lambda lot: FailurePolicy.park(lot, backoff=Backoff(10, 1, 10)),
        raising(ConnectionError(), "down"),
    )
    keys = [key for pair in zip(names(40, "down"), names(40), strict=True) for key in pair]
    assert reported(billing.invoke(batch(keys))) is None


def test_elapsed_time_earns_no_credit_for_dropping():
    billing = with_policy(lambda lot: FailurePolicy.drop(), broken)
    assert reported(billing.invoke(batch(names(400)))) == 100
    billing.clock.now_s += 3_600
    assert reported(billing.invoke(batch(names(50), first=100))) == 100


def test_one_redrive_drops_a_limited_number_of_records():
    billing = with_policy(
        lambda lot: {Exception: FailurePolicy.drop(), KeyError: FailurePolicy.park(lot)},
        broken,
        lot_with(0, keys=names(150)),
    )
    billing.redrive()
    assert 105 <= len(parked_names(billing)) <= 145


def test_an_explicit_cap_counts_keys_beyond_the_first_page():
    store = lot_with(0, keys=names(198))
    billing = with_policy(
        lambda lot: FailurePolicy.park(lot, 1), broken, store, max_parked_keys=200
    )
    assert reported(billing.invoke(batch("abcd"))) == 2
    assert "max_parked_keys=200" in billing.processor.outcome.first_failures[-1].reason


@pytest.mark.parametrize("limit", [0, 2, 150])
def test_max_new_keys_is_the_number_that_one_batch_parks(limit):
    billing = with_policy(lambda lot: FailurePolicy.park(lot, 1, max_new_keys=limit), broken)
    assert reported(billing.invoke(batch(names(200)))) == limit


def test_an_explicit_stop_for_outages_parks_nothing():
    billing = with_policy(
        lambda lot: {Outage: FailurePolicy.stop(), Exception: FailurePolicy.park(lot)},
        raising(TimeoutError(), "c"),
    )
    assert reported(billing.invoke(batch("abcd"))) == 2
    assert not parked_names(billing)


# Choosing keys


def test_a_new_key_is_tried_before_many_slow_keys_that_keep_failing():
    billing = Billing(lot_with(0, keys=names(300)))
    taking(billing, 20, raising(RuntimeError(), "key"))
    billing.store.park_first(parked_key(since_ms=2 * 10**12), parked(0))
    billing.minutes(2)
    assert billing.handled == [("alice", 0)]


def test_the_sweep_reaches_every_key_without_hints():
    store, tried = lot_with(0, keys=names(250)), set()
    for key in store.keys(CONSUMER):
        store.delete_hint(key.hint)
    store.put_hint = lambda hint: None
    billing = Billing(store)
    taking(billing, 0.3, lambda record: tried.add(record.partition_key) or broken(record))
    for _ in range(7):
        billing.clock.now_s += 3_600  # The keys that were tried are due again.
        billing.redrive()
    assert len(tried) == 250


def waiting(keys, reason="RuntimeError: boom", store=None):
    """Return a store with keys that failed an hour ago and are now retried daily."""
    store, now_ms = store or MemoryParkingStore(), 1_780_000_000_000
    tries = Tries(40, now_ms - 2 * DAY_MS, now_ms + DAY_MS - 3_600_000)
    for key in keys:
        store.park_first(parked_key(key, tries=tries, reason=reason), parked(0, key))
    return store


def test_one_success_recovers_its_error_class_over_several_runs():
    store = waiting(names(20, "other"), "KeyError: 1", waiting(names(300)))
    store.park_first(parked_key(), parked(0))
    billing = Billing(store)
    taking(billing, 0.15)
    billing.minutes(4)
    assert parked_names(billing) == set(names(20, "other"))


def test_early_attempts_stop_after_three_failures():
    store = waiting(names(300))
    store.park_first(parked_key(), parked(0))
    billing = Billing(store, raising(RuntimeError(), "key"))
    assert 3 <= len(billing.minutes()) - 1 <= 5
    assert billing.minutes() == {}


def test_the_sweep_counts_a_large_lot_with_bounded_reads(capsys):
    calls = []
    billing = Billing(hooked(waiting(names(7_000)), calls.append))
    billing.minutes(3)
    lines = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [line["ParkedKeys"] for line in lines] == [5_000, 7_000, 7_000]
    assert lines[-1]["RestingKeys"] == 7_000
    assert len(calls) <= 3 * 60


def test_stale_hints_and_a_damaged_sweep_state_are_repaired():
    store = waiting(names(150))
    for hash_ in (ALICE, key_hash("key-0")):
        store.put_hint(Hint(CONSUMER, 1, 0, hash_))
    store.save_sweep_state(CONSUMER, "[]")
    assert Billing(store).minutes() == {}
    assert store.hints(CONSUMER, 1, 9) == []
    assert json.loads(store.sweep_state(CONSUMER))["complete"]["keys"] == 150


def test_a_key_that_kills_the_process_does_not_starve_the_others_of_its_claim():
    billing = Billing(lot_with(0, 1, keys=names(30)))
    killer = billing.store.keys(CONSUMER)[10].key

    def handle(record):
        if record.partition_key == killer:
            raise Killed

    billing.handler = handle
    for _ in range(4):
        with suppress(Killed):
            billing.minutes()
    assert parked_names(billing) == {killer}


def test_a_key_that_crashed_before_runs_after_other_keys_and_after_the_metrics(capsys):
    store = lot_with(0, keys=names(5))
    store.park_first(parked_key(reason="ProcessCrashed: twice", since_ms=1), parked(0))
    billing = Billing(store, raising(Killed(), "alice"))
    with pytest.raises(Killed):
        billing.minutes()
    assert parked_names(billing) == {"alice"}
    assert json.loads(capsys.readouterr().out)["ParkedKeys"] == 1


def test_after_a_crash_records_are_deleted_one_at_a_time():
    def handle(record):
        if record.sequence_number == sequence(3):
            raise Killed

    billing = Billing(lot_with(*range(5)), handle)
    for _ in range(3):
        with suppress(Killed):
            billing.minutes()
    assert billing.store.parked(CONSUMER, ALICE) == [parked(3), parked(4)]


# Hot keys


def test_a_flowing_key_is_drained_by_its_own_batches():
    billing, depths = Billing(lot_with(*range(30))), []
    taking(billing, 1)
    assert billing.redrive()[ALICE]["handled"] == 16
    for first in range(30, 45, 5):
        billing.invoke(batch(["alice"] * 5, first))
        depths.append(billing.store.depth(CONSUMER, ALICE))
    assert depths == [9, 4, 0]
    assert billing.handled == [("alice", position) for position in range(45)]
    assert not parked_names(billing)


def test_a_key_that_fails_again_stops_flowing():
    billing, calls = Billing(lot_with(*range(30))), []
    taking(billing, 1)
    billing.redrive()
    billing.handler = lambda record: calls.append(record) or broken(record)
    for first in (30, 32):
        assert reported(billing.invoke(batch(["alice"] * 2, first))) is None
    assert len(calls) == 1


def test_a_key_with_a_large_backlog_is_retried_every_minute():
    billing = Billing(lot_with(*range(1_000)), broken)
    billing.minutes(70)
    billing.handler = lambda record: None
    billing.minutes()
    assert not parked_names(billing)


# Records that kill the process


def deliveries_until_settled(billing, event):
    for count in range(1, 7):
        with suppress(Killed):
            if reported(billing.invoke(event)) is None:
                return count
    return None


def test_a_late_lone_record_is_parked_after_two_crashes():
    billing = Billing(MemoryParkingStore(), raising(Killed()))
    billing.clock.now_s += 31
    assert deliveries_until_settled(billing, batch("a")) == 3
    assert parked_names(billing) == {"a"}


def test_a_crashing_record_in_an_aggregate_is_parked_after_one_more_crash():
    billing = Billing(MemoryParkingStore(), raising(Killed(), "alice"))
    data = packed([("bob", b"1"), ("alice", b"2"), ("alice", b"3"), ("carol", b"4")])
    billing.clock.now_s += 31
    assert deliveries_until_settled(billing, {"Records": [entry(0, "outer", data)]}) == 4
    assert parked_names(billing) == {"alice"}
    first, second = billing.store.parked(CONSUMER, ALICE)
    assert (first.data, second.data) == (b"2", b"3")
    assert first.reason.startswith("ProcessCrashed")


def test_attempts_that_end_are_not_taken_for_crashes():
    billing = with_policy(
        lambda lot: {Outage: FailurePolicy.stop(), Exception: FailurePolicy.park(lot)},
        raising(TimeoutError()),
    )
    billing.clock.now_s += 31
    assert deliveries_until_settled(billing, batch("a")) is None


def test_a_single_record_that_is_not_late_costs_no_write():
    calls = []
    Billing(hooked(MemoryParkingStore(), calls.append)).invoke(batch("a"))
    assert calls == ["keys"]


# Torn pages


@pytest.mark.parametrize("torn_read", [1, 2])
def test_a_page_that_misses_an_earlier_record_keeps_the_order(torn_read):
    store, reads = lot_with(0), []
    read = store.parked

    def torn(*request):
        reads.append(request)
        if len(reads) != torn_read:
            return read(*request)
        store.park_behind(CONSUMER, ALICE, [parked(1), parked(2)])
        return [each for each in read(*request) if each != parked(1)]

    store.parked = torn
    billing = Billing(store)
    billing.redrive()
    assert billing.handled == [("alice", 0), ("alice", 1), ("alice", 2)]


# Functions that write after the batch


def test_a_redrive_does_not_overtake_a_record_whose_write_failed():
    billing, written, problems = Billing(MemoryParkingStore()), [], {sequence(1), "write"}

    def fail_once(name):
        if name in problems:
            problems.remove(name)
            raise RuntimeError(name)

    @billing.processor.entrypoint
    def function(event, context):
        rows = []

        def collect(record):
            fail_once(record.sequence_number)
            rows.append(record.sequence_number)

        response = process_partial_response(event, collect, billing.processor, context)
        fail_once("write")
        written.extend(rows)
        return response

    with pytest.raises(RuntimeError, match="write"):
        function(batch("aa"), billing.context)
    function(redrive_event(), billing.context)
    function(batch("aa"), billing.context)
    billing.clock.now_s += 120
    function(redrive_event(), billing.context)
    assert written == [sequence(0), sequence(1)]
    problems.add(sequence(3))
    function(batch("aa", first=2), billing.context)
    function(redrive_event(), billing.context)  # The function returned, so the key is free.
    assert written[2:] == [sequence(2), sequence(3)]
