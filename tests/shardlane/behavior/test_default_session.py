"""An application that changes boto3's default session also redirects the parking table."""

import os

import boto3
import pytest

from shardlane import ShardlaneError, failure_policy
from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from tests.shardlane.behavior.consumers import FanOut, Kcl, Lambda, Sink, Worker
from tests.shardlane.parking.lots import CONSUMER, TABLE, dynamodb_store

pytestmark = pytest.mark.long("it starts moto")


@pytest.fixture(autouse=True)
def table(monkeypatch):
    monkeypatch.setenv("AWS_DEFAULT_REGION", "eu-west-1")
    monkeypatch.setenv("PARKING_TABLE", TABLE)
    monkeypatch.setenv("PARKING_CONSUMER", CONSUMER)
    monkeypatch.setattr("boto3.DEFAULT_SESSION", None)
    # Virtual time does not wait for a request that is made on another thread.
    monkeypatch.setattr(DynamoDBParkingStore, "blocking", False)
    with dynamodb_store():
        yield


@pytest.mark.parametrize("policy", ["stop", "park", "drop"])
@pytest.mark.parametrize("consumer", [Lambda, FanOut, Worker, Kcl], ids=lambda kind: kind.name)
async def test_the_error_names_the_region_and_a_remedy_that_works(consumer, policy, caplog):
    consumer.put_each("abc")
    sink, variables = Sink(), {**os.environ, "FAILURE_POLICY": policy}
    boto3.setup_default_session(region_name="ap-southeast-2")
    raised = ""
    try:
        await consumer.run(sink, 2, on_failure=failure_policy(variables))
    except ShardlaneError as error:
        raised = str(error)
    assert sink.calls == []
    assert (
        "not found. The request used boto3's default session, in ap-southeast-2. If you called "
        "boto3.setup_default_session for another client, create that client from its own "
        "boto3.Session instead"
    ) in raised + caplog.text

    boto3.DEFAULT_SESSION = None  # A deployment replaces the process.
    boto3.Session(region_name="ap-southeast-2").client("dynamodb").close()
    await consumer.run(sink, 2, on_failure=failure_policy(variables))
    assert sorted(sink.committed) == [0, 1, 2]
