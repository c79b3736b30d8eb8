"""Tests that leases written by the KCL keep their attributes when they are taken and released.

The items are written by hand to match the KCL's schema (``DynamoDBLeaseSerializer``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import boto3
import pytest

from shardlane.consumer.errors import LeaseTableError
from shardlane.consumer.leases import RENEWAL, Change, Checkpoint, Done, Lease, LeaseTable, Refused
from shardlane.consumer.leases.dynamodb import DynamoDBLeaseStore
from tests.shardlane.consumer.contract.lease_tables import ME, STREAM

TABLE = "kcl-leases"
OPTIONS: dict[str, Any] = {
    "region_name": "eu-west-1",
    "aws_access_key_id": "local",
    "aws_secret_access_key": "local",
}
SHARD = "shardId-000000000003"
IDENTIFIER = "000000000000:orders:1780000000"

KCL_3: dict[str, Any] = {
    "leaseKey": {"S": SHARD},
    "entityType": {"S": "LEASE"},
    "leaseOwner": {"S": "kcl-worker-7"},
    "leaseCounter": {"N": "812"},
    "checkpoint": {"S": "49590338271490256608559692538361571095921575989136588898"},
    "checkpointSubSequenceNumber": {"N": "2"},
    "ownerSwitchesSinceCheckpoint": {"N": "1"},
    "parentShardId": {"SS": ["shardId-000000000001", "shardId-000000000002"]},
    "startingHashKey": {"S": "0"},
    "endingHashKey": {"S": "170141183460469231731687303715884105727"},
    "pendingCheckpoint": {"S": "49590338271490256608559692538361571095921575989136588900"},
    "pendingCheckpointSubSequenceNumber": {"N": "0"},
    "pendingCheckpointState": {"B": b"state"},
    "throughputKBps": {"N": "103.5"},
    "somethingNew": {"M": {"kept": {"BOOL": True}}},
}
KCL_1 = {
    name: KCL_3[name]
    for name in (
        *("leaseKey", "leaseOwner", "leaseCounter", "checkpoint", "checkpointSubSequenceNumber"),
        *("ownerSwitchesSinceCheckpoint", "parentShardId"),
    )
}
"""A lease item with only the attributes that KCL 1 writes."""
MULTI_STREAM: dict[str, Any] = {
    **KCL_3,
    "leaseKey": {"S": f"{IDENTIFIER}:{SHARD}"},
    "streamName": {"S": IDENTIFIER},
    "shardId": {"S": SHARD},
}
LIBRARY_ROWS: list[dict[str, Any]] = [
    {"leaseKey": {"S": "Leader"}, "entityType": {"S": "LEADER"}, "leader": {"S": "w"}},
    {"leaseKey": {"S": "metrics-w"}, "entityType": {"S": "WORKER_METRIC_STATS"}},
    {"leaseKey": {"S": "Migration3.0"}, "entityType": {"S": "CLIENT_VERSION_MIGRATION"}},
]
PENDING = {"pendingCheckpoint", "pendingCheckpointSubSequenceNumber", "pendingCheckpointState"}
OURS = {"slStreamCreated", "slStreamName"}


class Table:
    """A lease table in the KCL's format, with helpers to write and read its items."""

    def __init__(self) -> None:
        self.client = boto3.client("dynamodb", **OPTIONS)
        self.client.create_table(
            TableName=TABLE,
            KeySchema=[{"AttributeName": "leaseKey", "KeyType": "HASH"}],
            AttributeDefinitions=[{"AttributeName": "leaseKey", "AttributeType": "S"}],
            BillingMode="PAY_PER_REQUEST",
        )

    def fill(self, *items: dict[str, Any]) -> None:
        for item in items:
            self.client.put_item(TableName=TABLE, Item=item)

    def item(self, key: str) -> dict[str, Any]:
        answer = self.client.get_item(TableName=TABLE, Key={"leaseKey": {"S": key}})
        found: dict[str, Any] = answer["Item"]
        return found

    def close(self) -> None:
        self.client.delete_table(TableName=TABLE)
        self.client.close()


@pytest.fixture
def library(aws: None) -> Iterator[Table]:
    table = Table()
    yield table
    table.close()


async def opened(*, multi_stream: bool = False) -> tuple[DynamoDBLeaseStore, LeaseTable]:
    store = DynamoDBLeaseStore(TABLE, multi_stream=multi_stream, **OPTIONS)
    try:
        return store, await store.open(STREAM)
    except BaseException:
        await store.close()
        raise


async def only_row(leases: LeaseTable) -> Lease:
    rows = await leases.scan()
    assert isinstance(rows, list)
    assert len(rows) == 1
    return rows[0]


def sorted_sets(item: dict[str, Any]) -> dict[str, Any]:
    """Returns the item with its string sets sorted, because DynamoDB sets are unordered."""
    return {
        name: {"SS": sorted(value["SS"])} if "SS" in value else value
        for name, value in item.items()
    }


@pytest.mark.parametrize(
    "before", [KCL_1, KCL_3, MULTI_STREAM], ids=["version 1", "version 3", "multi-stream"]
)
def test_taking_and_releasing_a_kcl_lease_preserves_its_other_attributes(
    library: Table, before: dict[str, Any]
) -> None:
    multi_stream = before is MULTI_STREAM
    library.fill(before, *(LIBRARY_ROWS if before is KCL_3 else []))

    async def take_work_and_release() -> None:
        store, leases = await opened(multi_stream=multi_stream)
        seen = await only_row(leases)
        taken = await leases.take(seen, ME, None)
        assert isinstance(taken, Done)
        assert taken.row.checkpoint == Checkpoint(before["checkpoint"]["S"], 2)
        await leases.write(SHARD, 813, ME, RENEWAL)
        last = Change(checkpoint=Checkpoint("4" * 56, 0), give_up=True)
        assert isinstance(await leases.write(SHARD, 814, ME, last), Done)
        await store.close()

    asyncio.run(take_work_and_release())
    after = library.item(before["leaseKey"]["S"])
    assert set(before) - set(after) == PENDING & set(before) | {"leaseOwner"}
    assert set(after) - set(before) == OURS
    expected = {name: value for name, value in before.items() if name in after} | {
        "leaseCounter": {"N": "815"},
        "checkpoint": {"S": "4" * 56},
        "checkpointSubSequenceNumber": {"N": "0"},
        "ownerSwitchesSinceCheckpoint": {"N": "0"},
        "slStreamCreated": {"N": str(STREAM.created_ms)},
        "slStreamName": {"S": "orders"},
    }
    assert sorted_sets(after) == sorted_sets(expected)


def test_rows_of_other_kinds_are_skipped_and_stay(library: Table) -> None:
    library.fill(KCL_3, *LIBRARY_ROWS)

    async def look() -> Lease:
        store, leases = await opened()
        row = await only_row(leases)
        await store.close()
        return row

    row = asyncio.run(look())
    assert row == Lease(
        shard_id=SHARD,
        counter=812,
        owner="kcl-worker-7",
        checkpoint=Checkpoint(KCL_3["checkpoint"]["S"], 2),
        switches=1,
        parents=frozenset({"shardId-000000000001", "shardId-000000000002"}),
        hash_range=("0", "170141183460469231731687303715884105727"),
    )
    for item in LIBRARY_ROWS:
        assert library.item(item["leaseKey"]["S"]) == item


def test_a_lease_row_without_optional_attributes_is_read_with_defaults(library: Table) -> None:
    library.fill(
        {
            "leaseKey": {"S": SHARD},
            "leaseCounter": {"N": "3"},
            "checkpoint": {"S": "TRIM_HORIZON"},
            "checkpointSubSequenceNumber": {"N": "0"},
            "ownerSwitchesSinceCheckpoint": {"N": "0"},
        }
    )

    async def look() -> Lease:
        store, leases = await opened()
        row = await only_row(leases)
        await store.close()
        return row

    assert asyncio.run(look()) == Lease(shard_id=SHARD, counter=3)


def test_the_new_owner_takes_a_lease_only_after_a_kcl_handover_has_finished(library: Table) -> None:
    """The KCL leader assigned the lease to this worker while the previous owner is still
    draining.
    """
    library.fill({**KCL_3, "leaseOwner": {"S": ME}, "checkpointOwner": {"S": "kcl-worker-7"}})

    async def wait_then_take() -> tuple[Any, Any]:
        store, leases = await opened()
        row = await only_row(leases)
        early = await leases.write(SHARD, row.counter, ME, RENEWAL)
        library.client.update_item(
            TableName=TABLE,
            Key={"leaseKey": {"S": SHARD}},
            UpdateExpression="SET leaseCounter = :n REMOVE checkpointOwner",
            ExpressionAttributeValues={":n": {"N": "813"}},
        )
        taken = await leases.take(await only_row(leases), ME, None)
        await store.close()
        return early, taken

    early, taken = asyncio.run(wait_then_take())
    assert isinstance(early, Refused)
    assert isinstance(taken, Done)
    assert (taken.row.owner, taken.row.checkpoint_owner, taken.row.counter) == (ME, None, 814)


@pytest.mark.parametrize(
    ("item", "multi_stream", "told"),
    [
        (MULTI_STREAM, False, "multi_stream=True"),
        (KCL_3, True, "multi_stream=False"),
        ({**KCL_3, "slStreamName": {"S": "invoices"}}, False, "the stream invoices"),
    ],
    ids=["multi-stream rows", "single-stream rows", "another stream's rows"],
)
def test_an_incompatible_lease_table_is_rejected_with_an_explanation(
    library: Table, item: dict[str, Any], multi_stream: bool, told: str
) -> None:
    library.fill(item)
    with pytest.raises(LeaseTableError, match=told):
        asyncio.run(opened(multi_stream=multi_stream))


@pytest.mark.parametrize(
    ("item", "operation", "told"),
    [
        ({**KCL_3, "slStreamName": {"S": "invoices"}}, "scan", "the stream invoices"),
        ({**KCL_3, "slStreamName": {"S": "invoices"}}, "create", "the stream invoices"),
        (MULTI_STREAM, "scan", "is for several streams"),
    ],
)
def test_an_incompatible_lease_that_appears_after_startup_is_rejected(
    library: Table, item: dict[str, Any], operation: str, told: str
) -> None:
    async def use() -> None:
        store, leases = await opened()
        library.fill(item)
        new = Lease(shard_id=SHARD, checkpoint=Checkpoint("TRIM_HORIZON"))
        try:
            await (leases.scan() if operation == "scan" else leases.create(new))
        finally:
            await store.close()

    with pytest.raises(LeaseTableError, match=f"{told}.*--start horizon"):
        asyncio.run(use())


def test_create_does_not_overwrite_the_lease_of_an_older_stream_with_another_name(library):
    item = {**KCL_1, "slStreamName": {"S": "invoices"}, "slStreamCreated": {"N": "1000"}}

    async def create():
        store, leases = await opened()
        library.fill(item)
        try:
            await leases.create(Lease(shard_id=SHARD, stream_created_ms=STREAM.created_ms))
        finally:
            await store.close()

    with pytest.raises(LeaseTableError, match="the stream invoices"):
        asyncio.run(create())
    assert sorted_sets(library.item(SHARD)) == sorted_sets(item)


def test_two_streams_share_a_multi_stream_table_without_seeing_each_other(library: Table) -> None:
    other = {**MULTI_STREAM, "leaseKey": {"S": f"000000000000:invoices:1780000000:{SHARD}"}}
    other["slStreamName"] = {"S": "invoices"}
    library.fill(MULTI_STREAM, {**other, "streamName": {"S": "000000000000:invoices:1780000000"}})

    async def look() -> Lease:
        store, leases = await opened(multi_stream=True)
        row = await only_row(leases)
        await store.close()
        return row

    assert asyncio.run(look()).shard_id == SHARD


def test_a_malformed_lease_row_raises_an_error_that_names_its_shard(library: Table) -> None:
    library.fill({"leaseKey": {"S": SHARD}, "leaseCounter": {"N": "1"}})

    async def look() -> None:
        store, leases = await opened()
        try:
            await leases.scan()
        finally:
            await store.close()

    with pytest.raises(ValueError, match=SHARD):
        asyncio.run(look())


def test_a_scan_of_a_deleted_lease_table_raises_a_permanent_error(aws: None) -> None:
    """Retrying cannot restore the table, and a consumer that kept retrying would stall silently."""

    async def look() -> None:
        table = Table()
        store, leases = await opened()
        table.close()
        try:
            await leases.scan()
        finally:
            await store.close()

    with pytest.raises(LeaseTableError, match="no longer exists"):
        asyncio.run(look())


def test_a_missing_table_is_an_error_if_it_may_not_be_created(library):
    store = DynamoDBLeaseStore("misspelled", create=False, **OPTIONS)
    with pytest.raises(LeaseTableError, match="misspelled does not exist"):
        asyncio.run(store.open(STREAM))
    asyncio.run(store.close())
    assert "misspelled" not in library.client.list_tables()["TableNames"]


def test_the_caught_up_time_is_stored(library):
    async def main():
        store, leases = await opened()
        await leases.write(SHARD, 812, "kcl-worker-7", Change(caught_up_ms=5))
        rows = await leases.scan()
        await store.close()
        return rows

    library.fill(KCL_3)
    assert [row.caught_up_ms for row in asyncio.run(main())] == [5]


def test_a_start_at_latest_is_refused_if_it_would_skip_the_backlog_of_a_kcl_lease(library):
    """The KCL's application named another creation time, so its checkpoint is not used."""
    library.fill(MULTI_STREAM | {"leaseKey": {"S": f"000000000000:orders:1:{SHARD}"}})

    async def main():
        store, leases = await opened(multi_stream=True)
        await store.close()
        leases.check_first_start(at_latest=False)
        with pytest.raises(LeaseTableError, match="would skip the waiting records"):
            leases.check_first_start(at_latest=True)

    asyncio.run(main())
