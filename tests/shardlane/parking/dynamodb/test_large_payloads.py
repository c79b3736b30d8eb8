"""The parts of a large payload belong to exactly one record."""

import pytest

from shardlane.errors import StoreUnavailable
from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from tests.shardlane.parking.billing import Billing
from tests.shardlane.parking.dynamodb.table_helpers import Proxy, client_error, items
from tests.shardlane.parking.lots import ALICE, CONSUMER, TABLE, parked
from tests.shardlane.parking.open_lots import opened, record
from tests.support.entries import sequence
from tests.support.faulty_store import hooked

LARGE = b"a" * 400_000


def test_interrupted_upload_is_not_resumed_with_another_payload(dynamodb):
    class Interrupted(Proxy):
        def put_item(self, **request):
            self.calls["puts"] += 1
            if self.calls["puts"] == 2:
                raise client_error("ThrottlingException")
            return self.client.put_item(**request)

    store = DynamoDBParkingStore(TABLE, client=Interrupted(dynamodb))
    with pytest.raises(StoreUnavailable):
        store.fitted(parked(0, data=LARGE))
    other = store.fitted(parked(0, data=b"b" * 400_000, rev="other"))
    assert store.payload(other).count(b"b") == 400_000


def test_rejected_parking_leaves_no_parts(dynamodb):
    lot = opened(dynamodb)
    assert lot.park_behind([record(0, data=LARGE)]).lifted
    assert items(dynamodb) == []
    for position in (0, 0, 1):  # The record, its replay, and a record of a parked key.
        lot.park_first(record(position, data=LARGE), "bad", 1)
    assert items(dynamodb).count("part") == 2
    assert [dynamodb.payload(each) for each in dynamodb.parked(CONSUMER, ALICE)] == [LARGE]


def test_parts_survive_a_lost_response(dynamodb):
    unanswered = {"park_first", "park_behind"}

    def lose_response(name):
        if name in unanswered:
            unanswered.remove(name)
            raise StoreUnavailable("timed out")

    lot = opened(hooked(dynamodb, lambda name: None, lose_response))
    lot.park_first(record(0, data=LARGE), "bad", 1)
    lot.park_behind([record(1, data=LARGE)])
    assert [dynamodb.payload(each) for each in dynamodb.parked(CONSUMER, ALICE)] == [LARGE] * 2


def test_parts_survive_when_the_client_repeats_a_request_that_succeeded(dynamodb):
    class Repeating(Proxy):
        def transact_write_items(self, **request):
            self.client.transact_write_items(**request)
            return self.client.transact_write_items(**request)

    store = DynamoDBParkingStore(TABLE, client=Repeating(dynamodb))
    opened(store).park_first(record(0, data=LARGE), "bad", 1)
    assert [dynamodb.payload(each) for each in dynamodb.parked(CONSUMER, ALICE)] == [LARGE]


def test_redrive_handles_only_the_records_before_one_whose_parts_are_missing(dynamodb):
    lot, billing = opened(dynamodb), Billing(dynamodb)
    lot.park_first(record(0), "bad", 1)
    lot.park_behind([record(1, data=LARGE)])
    lot.park_behind([record(2)])
    dynamodb.delete_payload(dynamodb.parked(CONSUMER, ALICE)[1])
    assert billing.redrive([ALICE])[ALICE]["at"] == sequence(1)
    assert (billing.handled, dynamodb.depth(CONSUMER, ALICE)) == ([("alice", 0)], 2)


def test_parts_survive_for_a_request_that_arrives_after_its_retry_was_rejected(dynamodb):
    def delay_first_request(*request):
        if delayed:
            return dynamodb.park_behind(*request)
        delayed.extend(request)
        raise StoreUnavailable("timed out")

    delayed, store = [], hooked(dynamodb, lambda name: None)
    store.park_behind = delay_first_request
    assert opened(store).park_behind([record(1, data=LARGE)]).lifted
    opened(dynamodb).park_first(record(2), "bad", 1)
    dynamodb.park_behind(*delayed)
    billing = Billing(dynamodb)
    billing.redrive([ALICE])
    assert billing.handled == [("alice", 1), ("alice", 2)]
