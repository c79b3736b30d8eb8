"""A record that waits for a large parking lot uses up neither its retries nor its retention."""

import threading
from contextlib import suppress

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, PartialFailure
from shardlane.handling import parking_limits
from shardlane.parking.keys import Tries
from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.parking.lots import parked, parked_key
from tests.support.entries import Context, entry, reported
from tests.support.faulty_store import hooked
from tests.support.packed import packed
from tests.support.parking_function import Deployment
from tests.support.stepped_clock import SteppedClock

ARRIVAL_S = 1_780_000_000.0
FIRST_CREDIT = 100


def fail(record):
    raise ValueError("broken")


def fail_all(records):
    raise PartialFailure({index: ValueError("broken") for index in range(len(records))})


def deploy(keys, age_s=0, handler=fail, **settings):
    store = MemoryParkingStore()
    for key in (f"old-{number}" for number in range(keys)):
        gate = parked_key(key, consumer="orders", tries=Tries(30, 0, 10**15))
        store.park_first(gate, parked(0, key, consumer="orders"))
    deployment = Deployment(store, clock=SteppedClock(ARRIVAL_S + age_s), **settings)
    deployment.processor.raise_on_entire_batch_failure = False
    return deployment, deployment.function(handler)


def deliveries(deployment, function, entries, pause_s):
    """Deliver the entries as a mapping does, and return how often each position came first."""
    counts, first = {}, 0
    while first is not None:
        counts[first] = counts.get(first, 0) + 1
        assert counts[first] <= 30
        first = reported(function({"Records": entries[first:]}, Context()))
        deployment.clock.now_s += pause_s
    return counts


def plain(count):
    return [entry(position, f"key-{position}") for position in range(count)]


@pytest.mark.parametrize(
    "settings",
    [{}, {"workers": 8}, {"bulk_size": 100, "handler": fail_all}],
    ids=["one", "threads", "bulk"],
)
def test_the_shard_advances_within_ten_retries(settings):
    counts = deliveries(*deploy(2_000, **settings), plain(FIRST_CREDIT + 4), pause_s=2)
    assert max(counts.values()) <= 10
    # With several workers, it is not certain which four records the first credit leaves.
    assert sum(count >= 7 for count in counts.values()) == 4


def test_an_aggregate_needs_at_most_eight_more_deliveries(monkeypatch):
    monkeypatch.setattr(parking_limits, "LARGE_LOT_KEYS", 200)
    data = packed([(f"key-{number}", b"{}") for number in range(120)])
    small, large = (deliveries(*deploy(keys), [entry(0, "outer", data)], 5)[0] for keys in (0, 200))
    assert small < large <= small + 8


@pytest.mark.parametrize(("keys", "age_s"), [(1_800, 0), (2_000, 2 * 3_600 + 60)])
def test_a_smaller_lot_or_an_old_record_keeps_the_usual_pace(keys, age_s):
    counts = deliveries(*deploy(keys, age_s), plain(2 * FIRST_CREDIT), pause_s=10)
    assert counts == {0: 1, FIRST_CREDIT: 1}


def test_a_success_restores_the_usual_pace():
    def handler(record):
        if record.partition_key != "key-101":
            fail(record)

    deployment, function = deploy(2_000, handler=handler)
    assert deliveries(deployment, function, plain(102), pause_s=0) == {0: 1}


@pytest.mark.parametrize("chunk", [1_000, 40])
def test_a_function_that_raises_instead_of_reporting_advances(chunk):
    deployment, _ = deploy(2_000)
    processor, entries = deployment.processor, plain(FIRST_CREDIT + 30)

    @processor.entrypoint
    def function(event, context):
        for start in range(0, len(event["Records"]), chunk):
            part = {"Records": event["Records"][start : start + chunk]}
            if process_partial_response(part, fail, processor, context)["batchItemFailures"]:
                raise RuntimeError("deliver the whole batch again")

    for _ in range(10):
        with suppress(RuntimeError):
            function({"Records": entries}, Context())
        deployment.clock.now_s += 2
    assert len(deployment.store.keys("orders", 10_000)) == 2_000 + len(entries)


def test_a_repeated_batch_advances_while_a_worker_parks_its_first_record_again(monkeypatch):
    monkeypatch.setattr(parking_limits, "LARGE_LOT_KEYS", FIRST_CREDIT)
    is_judged, store = threading.Event(), MemoryParkingStore()

    def before_request(name):
        if name == "count_keys":
            is_judged.set()
        elif name == "park_behind":
            assert is_judged.wait(30)

    deployment = Deployment(
        hooked(store, before_request),
        lambda lot: FailurePolicy.park(lot, attempts=1),
        clock=SteppedClock(ARRIVAL_S),
        workers=2,
    )
    function, entries = deployment.function(fail), plain(FIRST_CREDIT + 1)
    function({"Records": entries[:-1]}, Context())
    for _ in range(2):
        is_judged.clear()
        deployment.clock.now_s += 100
        response = function({"Records": entries[-2:]}, Context())
    assert reported(response) is None
