"""The patched DynamoDB responds as moto does, without copying or keeping unrelated items."""

import contextlib
import gc
import random
import weakref

import boto3
import pytest
from botocore.exceptions import ClientError
from moto import mock_aws
from moto.core.serialize import ResponseSerializer
from moto.dynamodb.models import DynamoDBBackend
from moto.dynamodb.models.dynamo_type import Item
from moto.dynamodb.models.table import Table

from shardlane_lab.aws import moto_tables

SCHEMAS = {"ranged": [("pk", "S", "HASH"), ("sk", "N", "RANGE")], "plain": [("pk", "S", "HASH")]}


@contextlib.contextmanager
def tables():
    with mock_aws():
        client = boto3.client("dynamodb", region_name="eu-west-1")
        for table, keys in SCHEMAS.items():
            client.create_table(
                TableName=table,
                BillingMode="PAY_PER_REQUEST",
                AttributeDefinitions=[{"AttributeName": n, "AttributeType": t} for n, t, _ in keys],
                KeySchema=[{"AttributeName": name, "KeyType": kind} for name, _, kind in keys],
            )
        yield client


def key(pk, sk):
    return {"pk": {"S": pk}, "sk": {"N": str(sk)}}


def random_action(rng):
    (table,) = rng.choices(["ranged", "plain", "missing"], [30, 8, 1])
    target = key(rng.choice("ab"), rng.randrange(14))
    if table == "plain" or rng.random() < 0.03:
        del target["sk"]
    kind = rng.choice(["Put", "Put", "Update", "Update", "Delete", "ConditionCheck"])
    request = {"TableName": table, "Item" if kind == "Put" else "Key": target}
    if kind == "Put":
        target["S"] = {"M": {"N": {"L": [{"B": b"\xff"}, {"BOOL": False}, {"NULL": True}]}}}
    if kind == "Update":
        request["UpdateExpression"] = "ADD n :one"
        request["ExpressionAttributeValues"] = {":one": {"N": "1"}}
    if kind == "ConditionCheck" or rng.random() < 0.2:
        request["ConditionExpression"] = f"attribute_{rng.choice(['', 'not_'])}exists(pk)"
        request["ReturnValuesOnConditionCheckFailure"] = "ALL_OLD"
    return {kind: request}


def random_query(rng):
    pk, operator = rng.choice("aabbc"), rng.choice(["", "", ">", "<=", "="])
    values = {":pk": {"S": pk}} | ({":sk": {"N": str(rng.randrange(14))}} if operator else {})
    optional = {
        "Limit": rng.randint(1, 4),
        "ScanIndexForward": rng.random() < 0.5,
        "ExclusiveStartKey": key(pk, rng.randrange(14)),
        "FilterExpression": "attribute_exists(n)",
    }
    return {
        "TableName": "ranged",
        "KeyConditionExpression": "pk = :pk" + (operator and f" AND sk {operator} :sk"),
        "ExpressionAttributeValues": values,
    } | {name: value for name, value in optional.items() if rng.random() < 0.5}


def response_of(call, **request):
    try:
        response = call(**request)
    except ClientError as error:
        response = error.response
    return response | {"ResponseMetadata": None}


def history():
    rng, responses = random.Random(1), []
    with tables() as client:
        for _ in range(100):
            actions = [random_action(rng) for _ in range(rng.randint(1, 4))]
            responses.append(response_of(client.transact_write_items, TransactItems=actions))
            responses.append(response_of(client.query, **random_query(rng)))
        return responses + [response_of(client.scan, TableName=table) for table in SCHEMAS]


@pytest.mark.long("it repeats its requests with an unpatched moto")
def test_responses_equal_those_of_unpatched_moto(monkeypatch):
    moto_tables.install()
    patched = history()
    monkeypatch.setattr(DynamoDBBackend, "transact_write_items", moto_tables.moto_transaction)
    monkeypatch.setattr(Table, "query", moto_tables.moto_query)
    monkeypatch.setattr(ResponseSerializer, "get_value", moto_tables.moto_member)

    assert patched == history()
    assert sum("CancellationReasons" in each for each in patched) > 10
    assert sum("LastEvaluatedKey" in each for each in patched) > 5


@pytest.mark.parametrize("size", [1, 100])
def test_transaction_copies_only_its_items_and_keeps_no_copy(size, monkeypatch):
    moto_tables.install()
    created, new = [], Item.__new__

    def counted(cls, *args, **kwargs):
        item = new(cls, *args, **kwargs)
        created.append(weakref.ref(item))
        return item

    puts = [{"Put": {"TableName": "ranged", "Item": key("a", n)}} for n in range(size)]
    with tables() as client:
        client.transact_write_items(TransactItems=puts)
        monkeypatch.setattr(Item, "__new__", staticmethod(counted))
        client.transact_write_items(TransactItems=puts[:1])
        gc.collect()

        assert len(created) == 2
        assert sum(each() is not None for each in created) == 1
