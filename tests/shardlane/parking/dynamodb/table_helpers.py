"""Inspects the DynamoDB parking table and its requests, and builds DynamoDB errors."""

from __future__ import annotations

from collections import Counter
from typing import Any

from botocore.exceptions import ClientError

from shardlane.parking.dynamodb.store import DynamoDBParkingStore
from tests.shardlane.parking.lots import TABLE


def items(store: DynamoDBParkingStore) -> list[str]:
    """Return the type of every item in the table, which is the prefix of its partition key."""
    found = store._table.client.scan(TableName=TABLE)["Items"]
    return sorted(each["pk"]["S"].partition("#")[0] for each in found)


def client_error(code: str, status: int = 400, **more: Any) -> ClientError:
    response: Any = {
        "Error": {"Code": code, "Message": "…"},
        "ResponseMetadata": {"HTTPStatusCode": status},
    }
    return ClientError(response | more, "TransactWriteItems")


def cancelled(*codes: str) -> ClientError:
    """Return the error of a canceled transaction, with one reason code for each item."""
    reasons = [{"Code": code} for code in codes]
    return client_error("TransactionCanceledException", CancellationReasons=reasons)


class Proxy:
    """Forwards calls to the store's DynamoDB client, and counts them by operation."""

    def __init__(self, store):
        self.client = store._table.client
        self.calls = Counter()

    def __getattr__(self, name):
        self.calls[name] += 1
        return getattr(self.client, name)
