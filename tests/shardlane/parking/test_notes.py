"""Notes that one delivery leaves for the next."""

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import SettingsError
from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from shardlane.parking.events import redrive_event
from shardlane.parking.operations import iter_keys
from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.parking.dynamodb.table_helpers import Proxy, items
from tests.shardlane.parking.lots import ALICE, CONSUMER, TABLE, parked, parked_key
from tests.shardlane.parking.open_lots import opened
from tests.shardlane.parking.released_code import released, released_processor, released_store
from tests.support.entries import Context, entry, reported
from tests.support.stepped_clock import SteppedClock


@pytest.fixture(params=["memory", "dynamodb"])
def store(request):
    return (
        MemoryParkingStore() if request.param == "memory" else request.getfixturevalue("dynamodb")
    )


class WithoutTransactions(Proxy):
    """Fills a table quickly: moto copies the whole table for each transaction."""

    def transact_write_items(self, **request):
        for each in request["TransactItems"]:
            self.client.put_item(**each["Put"])


def write_notes(store, count):
    if isinstance(store, DynamoDBParkingStore):
        store = DynamoDBParkingStore(TABLE, client=WithoutTransactions(store))
    names = {f"shard-{number}" for number in range(count)}
    for name in names:
        opened(store).write_note(name, "text")
    return names


def test_note_is_written_replaced_and_deleted(store):
    clock, name = SteppedClock(), "é#" * 60
    lot = opened(store, clock)
    for text in ("first", "x" * 100_000 + "\udc80"):
        clock.sleep_s(1)
        lot.write_note(name, text)
        assert opened(store).read_note(name) == text
        assert opened(store).look_up([]).notes == {name: round(clock.wall_ms())}
    for _ in range(2):
        lot.delete_note(name)
        assert (lot.read_note(name), lot.look_up([]).notes) == ("", {})


def test_writing_listing_and_deleting_take_one_request_each(dynamodb):
    client = Proxy(dynamodb)
    lot = opened(DynamoDBParkingStore(TABLE, client=client))
    client.calls.clear()
    lot.write_note("shard", "text")
    assert list(lot.look_up(["alice"]).notes) == ["shard"]
    lot.delete_note("shard")
    assert client.calls == {"transact_write_items": 2, "query": 1}
    assert items(dynamodb) == []


@pytest.mark.parametrize(("name", "size"), [("", 1), ("n" * 121, 1), ("n", 400_000)])
def test_invalid_note_is_rejected(name, size):
    with pytest.raises(SettingsError, match="a note's"):
        opened(MemoryParkingStore()).write_note(name, "x" * size)


def test_markers_are_not_keys(store):
    store.park_first(parked_key(), parked(0))
    names = write_notes(store, 100)
    assert store.keys(CONSUMER, 1) == list(iter_keys(store, CONSUMER)) == [parked_key()]
    assert store.count_keys(CONSUMER) == opened(store).first_page().count == 1
    found = opened(store).look_up(["alice"])
    assert (set(found.notes), found.count, list(found.keys)) == (names, 1, ["alice"])


@pytest.mark.parametrize("notes", [1, 50, 51, 100, 251, 600])
@pytest.mark.parametrize("count", [0, 1, 50, 51, 1_000])
def test_markers_hide_neither_keys_nor_markers(notes, count):
    store, keys = MemoryParkingStore(), [f"key-{number}" for number in range(count)]
    for key in keys:
        store.park_first(parked_key(key), parked(0, key))
    names = write_notes(store, notes)
    found = opened(store).look_up([*keys[:9], "healthy"])
    assert set(found.notes) == names
    assert set(keys[:9]) <= set(found.keys) <= set(keys)
    assert found.count == count or (count > 50 and found.count is None)


@pytest.mark.long("it runs an earlier release from the Git history")
def test_store_without_notes_keeps_working():
    store = released("7946ff8", "parking.stores").MemoryParkingStore()
    store.park_first(parked_key(), parked(0))
    lot = opened(store)
    lot.write_note("shard", "text")
    found = lot.look_up(["alice"])
    assert (list(found.keys), found.notes, lot.read_note("shard")) == (["alice"], {}, "")
    lot.delete_note("shard")


@pytest.mark.long("it runs an earlier release from the Git history")
@pytest.mark.parametrize(("release", "notes"), [("1cff22f", 2), ("1c19683", 2), ("7946ff8", 101)])
def test_earlier_release_works_beside_markers(dynamodb, release, notes):
    dynamodb.park_first(parked_key(), parked(0))
    dynamodb.delete_hint(parked_key().hint)  # Only a sweep can find the key.
    names, seen = write_notes(dynamodb, notes), []
    processor = released_processor(release, released_store(release, dynamodb))

    def invoke(event):
        return process_partial_response(
            event, lambda record: seen.append(record.partition_key), processor, Context()
        )

    assert reported(invoke({"Records": [entry(1, "alice"), entry(2, "bob")]})) is None
    assert seen == ["bob"]
    if release != "1cff22f":  # That release has no redrive events.
        assert list(invoke(redrive_event())["shardlane"]["redrive"]["keys"]) == [ALICE]
        assert seen == ["bob", "alice", "alice"]
        (marker, *_) = released_store(release, dynamodb).keys(CONSUMER)
        assert not marker.tries.rests
    assert set(opened(dynamodb).look_up([]).notes) == names
