"""The processor on a table that throttles partitions, defers reads or denies BatchGetItem."""

from collections import Counter
from random import Random

import pytest

from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from shardlane.parking.keys import key_hash
from tests.shardlane.parking.billing import Billing, broken
from tests.shardlane.parking.dynamodb.table_helpers import Proxy, cancelled, client_error, items
from tests.shardlane.parking.lots import ALICE, CONSUMER, TABLE, parked, parked_key
from tests.support.entries import entry, reported

MIB = 2**20


class Throttling(Proxy):
    """Accepts a number of write units per partition key and second of ``clock``."""

    def __init__(self, store, units):
        super().__init__(store)
        self.units, self.used, self.clock = units, Counter(), None

    def put_item(self, **request):
        if not self._admits([request["Item"]], 1):
            raise client_error("ProvisionedThroughputExceededException")
        self.calls["parts"] += "data" in request["Item"]
        return self.client.put_item(**request)

    def transact_write_items(self, **request):
        puts = [each["Put"]["Item"] for each in request["TransactItems"] if "Put" in each]
        if not self._admits(puts, 2):
            raise cancelled("ThrottlingError")
        return self.client.transact_write_items(**request)

    def _admits(self, written, factor):
        used = self.used.copy()
        for item in written:
            size = len(item.get("data", {}).get("B", b""))
            used[item["pk"]["S"], int(self.clock.now_s)] += factor * (size // 1024 + 1)
        if max(used.values()) > self.units:
            self.calls["throttled"] += 1
            return False
        self.used = used
        return True


def throttled(dynamodb, units=1_000):
    client = Throttling(dynamodb, units)
    store = DynamoDBParkingStore(TABLE, client=client)
    store.blocking = False  # Deadlines are in virtual time.
    billing = Billing(store, broken)
    client.clock = billing.clock
    return billing, client


@pytest.mark.parametrize(("size", "timeout_ms"), [(10 * MIB, 30_000), (2 * MIB, 2_000)])
def test_a_large_record_resumes_and_is_parked(dynamodb, size, timeout_ms):
    billing, client = throttled(dynamodb)
    billing.context.left_ms = timeout_ms
    data, seen = Random(0).randbytes(size), []
    event = {"Records": [entry(0, "alice", data)]}
    responses = (reported(billing.invoke(event)) for _ in range(10))
    retries = next(number for number, failed in enumerate(responses) if failed is None)
    assert (retries > 0) == (timeout_ms == 2_000)
    assert client.calls["throttled"]
    assert reported(billing.invoke(event)) is None  # A replay uploads nothing.
    assert client.calls["parts"] == -(-size // 350_000)
    billing.handler = seen.append
    billing.redrive()
    assert [record.data for record in seen] == [data]
    assert items(dynamodb) == []


def test_a_throttled_transaction_shrinks(dynamodb):
    billing, _ = throttled(dynamodb, units=200)
    event = {"Records": [entry(position, "alice", b"x" * 40_000) for position in range(9)]}
    assert reported(billing.invoke(event)) is None
    billing.handler = lambda record: None
    billing.redrive()
    assert billing.handled == [("alice", position) for position in range(9)]


def test_a_page_that_ends_at_its_size_limit_is_not_the_last(dynamodb):
    billing = Billing(dynamodb, broken)
    billing.invoke({"Records": [entry(position, "alice", b"x" * 300_000) for position in range(7)]})
    assert len(dynamodb.parked(CONSUMER, ALICE, max_bytes=500_000)) < 7
    billing.handler = lambda record: None
    billing.redrive()
    assert billing.handled == [("alice", position) for position in range(7)]


def test_parts_that_could_not_be_deleted_are_deleted_with_the_next_record(dynamodb):
    class Busy(Proxy):
        def delete_item(self, **request):
            self.calls["deletes"] += 1
            if self.calls["deletes"] == 2:
                raise client_error("ThrottlingException")
            return self.client.delete_item(**request)

    store = DynamoDBParkingStore(TABLE, client=Busy(dynamodb))
    large = store.fitted(parked(0, data=b"x" * 400_000))
    store.park_first(parked_key(), large)
    store.park_behind(CONSUMER, ALICE, [parked(1)])
    assert store.remove(large)
    assert "part" in items(dynamodb)
    assert store.remove(parked(1))
    assert "part" not in items(dynamodb)


class Deferring(Proxy):
    """Processes two keys of each BatchGetItem, and none of the first request's."""

    def batch_get_item(self, **request):
        self.calls["batch_get_item"] += 1
        keys = request["RequestItems"][TABLE]["Keys"]
        count = 2 if self.calls["batch_get_item"] > 1 else 0
        found = [self.client.get_item(TableName=TABLE, Key=key).get("Item") for key in keys[:count]]
        return {
            "Responses": {TABLE: list(filter(None, found))},
            "UnprocessedKeys": {TABLE: {"Keys": keys[count:]}} if keys[count:] else {},
        }


class Denying(Proxy):
    def batch_get_item(self, **request):
        self.calls["batch_get_item"] += 1
        raise client_error("AccessDeniedException")


@pytest.mark.parametrize(("proxy", "batch_gets"), [(Proxy, 1), (Deferring, 4), (Denying, 1)])
def test_a_key_beyond_the_first_page_is_found(dynamodb, proxy, batch_gets):
    client = proxy(dynamodb)
    dynamodb.park_first(parked_key(), parked(0))
    (gate,) = [item for item in client.scan(TableName=TABLE)["Items"] if "ver" in item]
    # The first page of a lot with 5,000 keys, which is too large to list.
    for key in sorted((f"other-{number}" for number in range(5_000)), key=key_hash)[:51]:
        other = {"sk": {"S": key_hash(key)}, "key": {"S": key}}
        client.put_item(TableName=TABLE, Item=gate | other)
    billing = Billing(DynamoDBParkingStore(TABLE, client=client))
    records = [entry(position, key) for position, key in enumerate([*"bcde", "alice"], 1)]
    assert reported(billing.invoke({"Records": records})) is None
    assert [key for key, _ in billing.handled] == list("bcde")
    assert dynamodb.depth(CONSUMER, ALICE) == 2
    assert client.calls["batch_get_item"] == batch_gets
