"""Opening the lease table waits for credentials only if their endpoint can recover."""

import asyncio
from types import SimpleNamespace

import boto3
import pytest
from botocore.exceptions import CredentialRetrievalError

from shardlane.consumer.errors import LeaseTableError
from shardlane.consumer.leases import dynamodb
from tests.shardlane.consumer.contract.lease_tables import STREAM
from tests.support.parking_function import NO_WAIT


async def scan_after_credential_error(status):
    message = f"Received non 200 response {status} from container metadata"
    errors = [CredentialRetrievalError(provider="container-role", error_msg=message)]

    def create_client(service, **options):
        if errors:
            raise errors.pop()
        return boto3.client(service, **options)

    store = dynamodb.DynamoDBLeaseStore("leases", session=SimpleNamespace(client=create_client))
    try:
        return await (await store.open(STREAM)).scan()
    finally:
        await store.close()


def test_the_table_opens_after_an_outage_of_the_credential_endpoint(monkeypatch):
    monkeypatch.setattr(dynamodb, "_STARTUP_BACKOFF", NO_WAIT)
    assert asyncio.run(scan_after_credential_error(503)) == []


def test_a_rejected_request_for_credentials_is_raised_instead_of_retried():
    with pytest.raises(LeaseTableError, match="403"):
        asyncio.run(scan_after_credential_error(403))
