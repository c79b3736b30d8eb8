"""An application's session can answer requests without botocore's parser."""

import asyncio
from datetime import UTC, datetime
from types import SimpleNamespace

import boto3
from botocore.stub import Stubber

from shardlane.consumer import Boto3Kinesis


def test_stubbed_times_are_returned_as_epoch_seconds():
    client, created = boto3.Session().client("kinesis"), datetime(2026, 1, 1, tzinfo=UTC)
    consumer = {"ConsumerName": "app", "ConsumerARN": "arn", "ConsumerStatus": "ACTIVE"}
    response = {
        "Consumers": [consumer | {"ConsumerCreationTimestamp": created}],
        "ResponseMetadata": {"HTTPHeaders": {}},
    }

    async def call():
        kinesis = Boto3Kinesis(session=SimpleNamespace(client=lambda *_, **__: client))
        try:
            arn = "arn:aws:kinesis:us-east-1:123456789012:stream/orders"
            return await kinesis.call("ListStreamConsumers", {"StreamARN": arn})
        finally:
            await kinesis.close()

    with Stubber(client) as stubber:
        stubber.add_response("list_stream_consumers", response)
        (found,) = asyncio.run(call())["Consumers"]
    assert found["ConsumerCreationTimestamp"] == created.timestamp()
