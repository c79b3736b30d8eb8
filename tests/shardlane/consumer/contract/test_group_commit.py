"""Parking writes that share a transaction, through real threads, boto3 and moto."""

import asyncio
import uuid

import boto3
import pytest
from botocore.exceptions import ClientError, ReadTimeoutError

from shardlane import FailurePolicy, Park, ParkingLot, Record
from shardlane.consumer import DynamoDBLeaseStore
from shardlane.consumer.config import Environment
from shardlane.consumer.leases import access
from shardlane.consumer.parking.client import LotClient
from shardlane.errors import ParkingError, StoreUnavailable
from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from shardlane.parking.lot import LostOwnership, Settled
from shardlane.parking.stores import First
from tests.shardlane.consumer.contract.lease_checks import taken
from tests.shardlane.consumer.contract.lease_tables import ME, OTHER
from tests.shardlane.consumer.contract.served_kinesis import until
from tests.shardlane.consumer.realtime import Stream, running
from tests.support.row_locks import Database


def record(key, number, size=1):
    return Record(
        stream="orders",
        shard_id="s",
        sequence_number=str(number),
        sub_sequence_number=0,
        partition_key=key,
        data=b"x" * size,
        arrival_ms=0,
    )


def first(key, number=1, size=1):
    return lambda lot: lot.park_first(record(key, number, size), "bad", 1)


def behind(key, *numbers):
    return lambda lot: lot.park_behind([record(key, each) for each in numbers])


def cancelled(codes):
    reasons = [{"Code": code} for code in codes]
    response = {"Error": {"Code": "TransactionCanceledException"}, "CancellationReasons": reasons}
    return ClientError(response, "TransactWriteItems")


class Rig:
    def __init__(self, tables, client):
        self.tables, self.sent, self.fault = tables, [], lambda items: None
        name = str(uuid.uuid4())
        client.create_table(
            TableName=name,
            BillingMode="PAY_PER_REQUEST",
            KeySchema=[
                {"AttributeName": "pk", "KeyType": "HASH"},
                {"AttributeName": "sk", "KeyType": "RANGE"},
            ],
            AttributeDefinitions=[{"AttributeName": x, "AttributeType": "S"} for x in ("pk", "sk")],
        )
        client.meta.events.register("provide-client-params.*.TransactWriteItems", self._send)
        self.store = DynamoDBParkingStore(name, client=client)

    def _send(self, params, **_):
        self.sent.append(len(params["TransactItems"]))
        if error := self.fault(params["TransactItems"]):
            raise error

    def together(self, *writes, owner=ME, stops=False):
        """Queue the writes behind a failing renewal, and then let the renewal succeed."""

        async def main():
            leases = await self.tables.empty("dynamodb")
            await taken(leases, owner)
            client = LotClient(
                ParkingLot(consumer="app", store=self.store),
                Environment(),
                owner_check=lambda shard_id: leases.owner_check(shard_id, ME),
            )
            lot, shared, calls = await client.open(), client.transactions, []
            shared.access.record_write_result("another shard", must_repeat=True)
            for write in writes:
                calls.append(asyncio.create_task(client.call(write, lot)))
                await until(lambda: len(shared._queues.get("s", ())) == len(calls))
            assert not self.sent
            if stops:
                client.close()
            shared.access.record_write_result("another shard", must_repeat=False)
            results = await asyncio.gather(*calls, return_exceptions=True)
            client.close()
            return results

        self.sent.clear()
        return asyncio.run(asyncio.wait_for(main(), 120))

    @property
    def depths(self):
        return {key.key: self.store.depth("app", key.key_hash) for key in self.store.keys("app")}


@pytest.fixture
def rig(tables, monkeypatch):
    monkeypatch.setattr(access, "_MAX_RENEWAL_WAIT_S", 120)
    client = boto3.client("dynamodb", region_name="eu-west-1")
    yield Rig(tables, client)
    client.close()


def test_keys_share_a_transaction_and_each_gets_its_own_result(rig):
    assert rig.together(first("a"), first("b")) == [First.PARKED] * 2
    assert len(rig.sent) == 1
    results = rig.together(behind("a", 2, 3), first("b", 2), behind("lifted", 1), first("c"))
    assert results == [Settled((0, 1), False), First.KEY_IS_PARKED, Settled((), True), First.PARKED]
    assert rig.depths == {"a": 3, "b": 1, "c": 1}


def test_former_owner_parks_nothing(rig):
    results = rig.together(first("a"), first("b"), owner=OTHER)
    assert [type(each) for each in results] == [LostOwnership] * 2
    assert rig.depths == {}


def test_groups_respect_the_limits_of_a_transaction(rig):
    rig.together(first("a", size=250_000), first("b", size=250_000), behind("b", 2))
    assert len(rig.sent) == 3
    rig.fault = lambda items: ReadTimeoutError(endpoint_url="")
    rig.together(behind("a", *range(10, 59)), behind("b", *range(10, 59)))
    assert rig.sent == [51, 51]


def test_conflict_is_repeated_directly_but_not_forever(rig):
    conflict = cancelled(["TransactionConflict", "None", "None", "None"])
    rig.fault = lambda items: len(rig.sent) < 3 and conflict
    assert rig.together(first("a")) == [First.PARKED]
    rig.fault = lambda items: conflict
    assert isinstance(rig.together(first("b"))[0], StoreUnavailable)


@pytest.mark.parametrize("expected", [StoreUnavailable, ParkingError])
def test_throttled_or_invalid_key_does_not_fail_the_others(rig, expected):
    code = "ThrottlingError" if expected is StoreUnavailable else "ValidationError"
    rig.fault = lambda items: (
        "culprit" in str(items)
        and cancelled([code if "culprit" in str(each) else "None" for each in items])
    )
    before, error, after = rig.together(first("a"), first("culprit"), first("b"))
    assert before is after is First.PARKED
    assert isinstance(error, expected)
    assert rig.depths == {"a": 1, "b": 1}


@pytest.mark.parametrize("stops", [False, True], ids=["timeout", "stop"])
def test_no_caller_is_acknowledged_without_a_response(rig, stops):
    rig.fault = lambda items: ReadTimeoutError(endpoint_url="")
    results = rig.together(first("a"), first("b"), stops=stops)
    assert [type(each) for each in results] == [StoreUnavailable] * 2
    assert len(rig.sent) == (not stops)


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("code", ["ThrottlingException", "AccessDeniedException"])
def test_failed_transaction_does_not_keep_the_handlers_call(rig, code):
    response = {"Error": {"Code": code}}
    rig.fault = lambda items: len(rig.sent) == 1 and ClientError(response, "TransactWriteItems")
    database, stream = Database({"a": [Park]}, lock_timeout_s=60), Stream()
    stream.put(b"x", "a")

    async def main():
        policy = FailurePolicy.park(ParkingLot(consumer="app", store=rig.store))
        leases = DynamoDBLeaseStore(str(uuid.uuid4()), direct=False, region_name="eu-west-1")
        subscription = stream.subscription(on_failure=policy, leases=leases)
        async with running(subscription, subscription.run(database.write)) as wait_until:
            await wait_until(lambda: database.committed or database.blocked)

    asyncio.run(main())
    assert rig.sent
    assert (database.blocked, database.committed) == ([], ["a"])
