"""Tests specific to the DynamoDB store: payloads too large for an item, and error
classification.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace
from typing import Any

import pytest
from botocore.exceptions import (
    ConnectTimeoutError,
    EndpointConnectionError,
    NoCredentialsError,
    ReadTimeoutError,
)

from shardlane import ParkingError, ParkingLot, Record
from shardlane.errors import StoreUnavailable
from shardlane.parking.dynamodb.store import (
    DynamoDBParkingStore,
)
from shardlane.parking.lot import OpenLot, Settled
from shardlane.parking.records import MAX_ITEM_PAYLOAD_BYTES, Parked, StoredPayload
from tests.shardlane.parking.dynamodb.table_helpers import cancelled, client_error, items
from tests.shardlane.parking.lots import (
    ALICE,
    BUCKET,
    CONSUMER,
    LEASES,
    TABLE,
    parked,
    parked_key,
)
from tests.support.entries import SHARD, STREAM_ARN, Context, entry, sequence
from tests.support.parking_function import Deployment, event_from
from tests.support.stepped_clock import SteppedClock

LARGE = b"x" * (MAX_ITEM_PAYLOAD_BYTES + 1)


def test_only_a_large_payload_has_items_of_its_own(dynamodb: DynamoDBParkingStore) -> None:
    small = parked(0, data=LARGE[1:])
    assert dynamodb.fitted(small) is small
    assert items(dynamodb) == []
    dynamodb.park_first(parked_key(), dynamodb.fitted(parked(0, data=LARGE)))
    assert items(dynamodb) == ["due", "gate", "lot", "part", "part"]


def test_removing_a_record_deletes_its_parts_and_no_others(dynamodb: DynamoDBParkingStore) -> None:
    first = dynamodb.fitted(parked(0, data=LARGE))
    dynamodb.park_first(parked_key(), first)
    # The same record was parked again in the meantime, with another revision.
    other = dynamodb.fitted(parked(0, data=LARGE[::-1], rev="other"))
    assert dynamodb.remove(first)
    assert items(dynamodb) == ["due", "gate", "part", "part"]
    assert dynamodb.payload(other) == LARGE[::-1]


def test_the_largest_record_of_a_stream_can_be_parked(dynamodb: DynamoDBParkingStore) -> None:
    data = bytes(range(256)) * 40_960  # 10 MiB
    dynamodb.park_first(parked_key(), dynamodb.fitted(parked(0, data=data)))
    (found,) = dynamodb.parked(CONSUMER, ALICE)
    assert dynamodb.payload(found) == data


def test_a_payload_that_lacks_a_part_is_refused(dynamodb: DynamoDBParkingStore) -> None:
    large = dynamodb.fitted(parked(0, data=LARGE))
    dynamodb._table.client.delete_item(
        TableName=TABLE, Key={"pk": {"S": f"part#{CONSUMER}#rev-0"}, "sk": {"S": "0001"}}
    )
    with pytest.raises(ParkingError, match="a part of"):
        dynamodb.payload(large)


def in_bucket(store: DynamoDBParkingStore, body: bytes) -> Parked:
    """Return a record whose payload is in S3, where earlier releases stored large payloads."""
    store._payloads._s3.put_object(Bucket=BUCKET, Key="old", Body=body)
    stored = StoredPayload(BUCKET, "old", hashlib.sha256(LARGE).hexdigest())
    return parked(0, data=None, stored=stored)


def test_a_payload_of_an_earlier_version_is_read_and_deleted(
    dynamodb: DynamoDBParkingStore,
) -> None:
    record = in_bucket(dynamodb, LARGE)
    dynamodb.park_first(parked_key(), parked(0))
    assert dynamodb.payload(record) == LARGE
    assert dynamodb.remove(record)
    assert "Contents" not in dynamodb._payloads._s3.list_objects_v2(Bucket=BUCKET)


def test_an_object_that_was_tampered_with_is_refused(dynamodb: DynamoDBParkingStore) -> None:
    with pytest.raises(ParkingError, match="does not match"):
        dynamodb.payload(in_bucket(dynamodb, b"other"))


KEY_BEFORE = {
    "pk": {"S": f"gate#{CONSUMER}"},
    "sk": {"S": ALICE},
    "key": {"S": "alice"},
    "ver": {"N": "1"},
    "n": {"N": "1"},
    "since_ms": {"N": "1780000001000"},
    "reason": {"S": "RuntimeError: boom"},
}
RECORD_BEFORE = {
    "pk": {"S": f"lot#{CONSUMER}#{ALICE}"},
    "sk": {"S": parked(0).place},
    "key": {"S": "alice"},
    "stream": {"S": "order-events"},
    "source_arn": {"S": STREAM_ARN},
    "shard_id": {"S": SHARD},
    "sequence_number": {"S": sequence(0)},
    "sub": {"N": "0"},
    "arrival_ms": {"N": "1780000000071"},
    "whole_event": {"BOOL": False},
    "reason": {"S": "RuntimeError: boom"},
    "attempts": {"N": "3"},
    "parked_ms": {"N": "1780000001000"},
    "rev": {"S": "rev-0"},
    "data": {"B": b'{"n": 1}'},
}
"""A record item as earlier versions write it. They need all these attributes and ignore others."""


def test_versions_share_a_table_in_a_rolling_restart(dynamodb: DynamoDBParkingStore) -> None:
    for item in (KEY_BEFORE, RECORD_BEFORE):
        dynamodb._table.client.put_item(TableName=TABLE, Item=item)
    assert dynamodb.keys(CONSUMER) == [parked_key()]
    assert dynamodb.parked(CONSUMER, ALICE) == [parked(0)]
    dynamodb.remove(parked(0))
    dynamodb._table.client.delete_item(
        TableName=TABLE, Key={k: KEY_BEFORE[k] for k in ("pk", "sk")}
    )
    dynamodb.park_first(parked_key(), parked(0))
    assert dynamodb.acquire(parked_key(), "me", 1_000, 5_000)
    _hint, found, record = sorted(
        dynamodb._table.client.scan(TableName=TABLE)["Items"], key=lambda item: item["pk"]["S"]
    )
    assert record == RECORD_BEFORE
    assert found == found | KEY_BEFORE


@pytest.mark.parametrize(
    ("item", "owned"),
    [
        ({"leaseOwner": "me"}, True),
        ({"leaseOwner": "other"}, False),
        ({"leaseOwner": "other", "checkpointOwner": "me"}, True),
        (None, False),
    ],
)
def test_the_owner_check_reads_the_lease_row(
    item: dict[str, str] | None, owned: bool, dynamodb: DynamoDBParkingStore
) -> None:
    check = {
        "TableName": LEASES,
        "Key": {"leaseKey": {"S": SHARD}},
        "ConditionExpression": "leaseOwner = :me OR checkpointOwner = :me",
        "ExpressionAttributeValues": {":me": {"S": "me"}},
    }
    if item is not None:
        row = {"leaseKey": SHARD} | item
        typed = {name: {"S": value} for name, value in row.items()}
        dynamodb._table.client.put_item(TableName=LEASES, Item=typed)
    dynamodb.park_first(parked_key(), parked(0), check)
    dynamodb.park_behind(CONSUMER, ALICE, [parked(1)], check)
    assert len(dynamodb.parked(CONSUMER, ALICE)) == (2 if owned else 0)


class Recording:
    """A DynamoDB client for an empty table that records its requests."""

    def __init__(self) -> None:
        self.requests: list[dict[str, Any]] = []

    def query(self, **request: Any) -> dict[str, Any]:
        self.requests.append(request)
        return {"Items": []}

    def get_item(self, **request: Any) -> dict[str, Any]:
        self.requests.append(request)
        return {}

    def batch_get_item(self, **request):
        self.requests.append(request["RequestItems"]["t"])
        return {"Responses": {"t": []}}


def test_every_read_is_consistent() -> None:
    # A stale read could miss a parked key, whose new records would then overtake the parked ones.
    client = Recording()
    store = DynamoDBParkingStore("t", client=client)
    store.keys(CONSUMER)
    store.key(CONSUMER, ALICE)
    store.parked(CONSUMER, ALICE)
    store.find_keys(CONSUMER, [ALICE])
    assert [request["ConsistentRead"] for request in client.requests] == [True] * 4


class Failing:
    """A DynamoDB client whose calls all fail with the same error."""

    def __init__(self, error: Exception) -> None:
        self.error = error

    def __getattr__(self, name: str) -> Any:
        def call(**request: Any) -> Any:
            raise self.error

        return call


@pytest.mark.parametrize(
    "error",
    [
        client_error("ProvisionedThroughputExceededException"),
        client_error("ThrottlingException"),
        client_error("RequestLimitExceeded"),
        client_error("TransactionInProgressException"),
        client_error("InternalServerError", 500),
        client_error("Unheard", 503),
        ReadTimeoutError(endpoint_url="https://dynamodb"),
        ConnectTimeoutError(endpoint_url="https://dynamodb"),
        # This error means a refused connection or a failed DNS lookup.
        EndpointConnectionError(endpoint_url="https://dynamodb"),
    ],
)
def test_a_transient_error_raises_store_unavailable(error: Exception) -> None:
    store = DynamoDBParkingStore("t", client=Failing(error))
    for call in (
        lambda: store.keys(CONSUMER),
        lambda: store.park_first(parked_key(), parked(0)),
        lambda: store.park_behind(CONSUMER, ALICE, [parked(0)]),
        lambda: store.acquire(parked_key(), "me", 1, 2),
        lambda: store.key(CONSUMER, ALICE),
        lambda: store.lift(parked_key(holder="me")),
    ):
        with pytest.raises(StoreUnavailable, match="table t"):
            call()


@pytest.mark.parametrize(
    "error",
    [
        client_error("ResourceNotFoundException"),
        client_error("AccessDeniedException"),
        client_error("ValidationException"),
        NoCredentialsError(),
    ],
)
def test_a_configuration_error_raises_a_permanent_parking_error(error: Exception) -> None:
    store = DynamoDBParkingStore("t", client=Failing(error))
    for call in (
        lambda: store.keys(CONSUMER),
        lambda: store.park_first(parked_key(), parked(0)),
        lambda: store.release(parked_key(holder="me")),
        lambda: store.remove(parked(0)),
    ):
        with pytest.raises(ParkingError, match="table t") as caught:
            call()
        assert not isinstance(caught.value, StoreUnavailable)


def test_a_transaction_conflict_takes_precedence_over_a_failed_condition() -> None:
    # The failed condition is unreliable, because another transaction was about to change the state
    # that it checked.
    error = cancelled("ConditionalCheckFailed", "TransactionConflict")
    with pytest.raises(StoreUnavailable, match="TransactionConflict"):
        DynamoDBParkingStore("t", client=Failing(error)).park_first(parked_key(), parked(0))


def test_another_cancellation_reason_raises_a_parking_error() -> None:
    error = cancelled("ItemCollectionSizeLimitExceeded", "None")
    with pytest.raises(ParkingError, match="rejected"):
        DynamoDBParkingStore("t", client=Failing(error)).park_first(parked_key(), parked(0))


def test_a_payload_that_cannot_be_deleted_does_not_keep_its_record_in_the_lot(
    dynamodb: DynamoDBParkingStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    record = in_bucket(dynamodb, LARGE)
    dynamodb.park_first(parked_key(), parked(0))
    monkeypatch.setattr(dynamodb._payloads, "_s3", Failing(client_error("SlowDown", 503)))
    assert dynamodb.remove(record)
    assert dynamodb.parked(CONSUMER, ALICE) == []


def test_a_record_that_a_batch_has_twice_is_parked_behind_its_key_once(
    dynamodb: DynamoDBParkingStore,
) -> None:
    """DynamoDB rejects a transaction that names an item twice, so every retry would fail."""
    lot = OpenLot(
        ParkingLot(consumer=CONSUMER, store=dynamodb),
        clock=SteppedClock(),
        until_s=2_000.0,
        draw=lambda: 0.5,
    )
    first, second, third = (Record.from_event(entry(position, "alice")) for position in range(3))
    lot.park_first(first, "boom", 1)
    assert lot.park_behind([second, second, third]) == Settled((0,), lifted=False)
    assert lot.park_behind([second, third, third]) == Settled(
        (0, 1), lifted=False, has_replays=True
    )
    places = [each.sequence_number for each in dynamodb.parked(CONSUMER, ALICE)]
    assert places == [sequence(position) for position in range(3)]


def test_a_large_record_behind_a_small_one_leaves_room_for_its_failures(dynamodb):
    app, payloads = Deployment(dynamodb), [b"not JSON", b"small", b"x" * 399_990]
    key = "鍵" * 256  # Each of the key's characters takes three bytes in the item.
    app.function(lambda record: record.json())(
        event_from([(key, data) for data in payloads]), Context()
    )
    trace = "x" * 4_000
    assert dynamodb.note_failure(
        replace(app.records()[key][-1], traceback=trace, first_traceback=trace)
    )
    written = []
    app.redrive(app.function(lambda record: written.append(record.data)))
    assert (written, app.parked()) == (payloads, {})
