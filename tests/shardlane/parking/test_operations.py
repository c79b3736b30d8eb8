"""An operator lists, exports and replaces parked records."""

import json

import pytest

from shardlane.parking.operations import (
    ReplaceResult,
    export_event,
    iter_keys,
    make_due,
    read_payload,
    replace_first,
)
from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.parking.billing import Billing, broken, lot_with
from tests.shardlane.parking.lots import ALICE, CONSUMER, parked
from tests.support.entries import entry
from tests.support.faulty_store import hooked

LARGE = b"x" * 400_000
FIRST_ENTRIES = {
    "plain": entry(0, "alice", b"bad"),
    "large": entry(0, "alice", LARGE),
    "enriched": entry(0, "alice", b"bad") | {"tenant": "a"},
    "damaged": entry(0) | {"kinesis": entry(0, "alice")["kinesis"] | {"data": "@@"}},
}


@pytest.mark.parametrize("payload", [b"", LARGE + b"y"], ids=["empty", "large"])
@pytest.mark.parametrize("kind", FIRST_ENTRIES)
def test_a_replacement_keeps_its_position_and_survives_a_replay(kind, payload, dynamodb):
    event, seen = {"Records": [FIRST_ENTRIES[kind], entry(1, "alice", b"next")]}, []
    billing = Billing(dynamodb, broken)
    billing.invoke(event)
    billing.redrive()
    head = dynamodb.parked(CONSUMER, ALICE)[0]
    assert replace_first(dynamodb, head, payload) is ReplaceResult.REPLACED
    billing.invoke(event)
    billing.handler = seen.append
    billing.redrive()  # The key is due again.
    assert [record.data for record in seen] == [payload, b"next"]
    assert seen[0].get("tenant") == FIRST_ENTRIES[kind].get("tenant")


def test_only_the_first_record_as_it_was_read_is_replaced():
    store = lot_with(0, 1)
    before = store.keys(CONSUMER), store.parked(CONSUMER, ALICE)
    for stale in (parked(1), parked(0, rev="earlier"), parked(0, "bob")):
        assert replace_first(store, stale, b"new") is ReplaceResult.CHANGED
    assert (store.keys(CONSUMER), store.parked(CONSUMER, ALICE)) == before


def test_a_running_redrive_excludes_a_replacement():
    store, results = lot_with(0), []
    billing = Billing(
        store, lambda _: results.append(replace_first(store, parked(0), b"", clock=billing.clock))
    )
    billing.redrive()
    assert results == [ReplaceResult.BUSY]


def test_a_running_replacement_excludes_a_redrive():
    store, ends = lot_with(0), []
    billing = Billing(store)

    def redrive(call):
        if call == "overwrite":
            ends.append(billing.redrive([ALICE])[ALICE]["end"])

    replace_first(hooked(store, redrive), parked(0), b"new", clock=billing.clock)
    assert ends == ["not held"]


def test_a_redrive_that_outlived_its_hold_does_not_delete_the_replacement():
    store = lot_with(0)

    def overrun(record):
        billing.clock.now_s += 1_000
        replace_first(store, parked(0), b"new", clock=billing.clock)

    billing = Billing(store, overrun)
    billing.redrive()
    assert [each.data for each in store.parked(CONSUMER, ALICE)] == [b"new"]
    assert store.key(CONSUMER, ALICE)


def test_an_exported_event_reproduces_the_records(dynamodb):
    delivered, exported = [], []
    event = {"Records": [entry(0, "alice", LARGE), entry(1, "alice", b"\xff", subSequenceNumber=3)]}
    Billing(MemoryParkingStore(), delivered.append).invoke(event)
    Billing(dynamodb, broken).invoke(event)
    records = dynamodb.parked(CONSUMER, ALICE)
    assert [read_payload(dynamodb, each) for each in records] == [LARGE, b"\xff"]
    assert "in broken" in records[0].traceback
    text = json.dumps(export_event(dynamodb, records))
    Billing(MemoryParkingStore(), exported.append).invoke(json.loads(text))
    assert exported == delivered


def test_keys_are_listed_one_page_at_a_time():
    store, calls = lot_with(0, keys=tuple(map(str, range(2_001)))), []
    keys = iter_keys(hooked(store, calls.append), CONSUMER)
    first = next(keys)
    assert calls == ["keys"]
    assert [first, *keys] == store.keys(CONSUMER)


def test_a_key_that_is_made_due_gets_a_hint():
    store = lot_with(0)
    billing = Billing(store, broken)
    billing.minutes(70)
    stale = store.key(CONSUMER, ALICE)
    assert make_due(store, stale)
    assert [hint.key_hash for hint in store.hints(CONSUMER, 0, 9)] == [ALICE]
    assert ALICE in billing.minutes()
    assert not make_due(store, stale)
