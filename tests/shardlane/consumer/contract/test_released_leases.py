"""Lease rows that earlier releases stored are loaded and resumed."""

import asyncio
import json
from pathlib import Path

import boto3
import pytest

from shardlane.consumer import DynamoDBLeaseStore, Subscription
from tests.support.releases import FORMATS

RELEASED = Path(__file__).parents[3] / "support/released"
REGION = "us-east-1"


class StreamAround:
    """The stream of the stored rows. Each shard has two records on each side of its checkpoint."""

    def __init__(self, rows):
        self.name = rows[0]["slStreamName"]["S"]
        self.created_s = int(rows[0]["slStreamCreated"]["N"]) / 1000
        self.checkpoints = {row["leaseKey"]["S"]: int(row["checkpoint"]["S"]) for row in rows}

    def service_ms(self):
        return self.created_s * 1000 + 60_000

    async def call(self, operation, request):
        if operation == "DescribeStreamSummary":
            summary = {
                "StreamName": self.name,
                "StreamARN": f"arn:aws:kinesis:{REGION}:123456789012:stream/{self.name}",
                "StreamStatus": "ACTIVE",
                "StreamCreationTimestamp": self.created_s,
            }
            return {"StreamDescriptionSummary": summary}
        if operation == "ListShards":
            return {"Shards": [{"ShardId": shard_id} for shard_id in self.checkpoints]}
        if operation == "GetShardIterator":
            middle = self.checkpoints[request["ShardId"]]
            first = int(request.get("StartingSequenceNumber", middle - 2))
            return {"ShardIterator": range(first, middle + 3)}
        fields = {"PartitionKey": "k", "Data": b"", "ApproximateArrivalTimestamp": self.created_s}
        records = [{"SequenceNumber": str(n), **fields} for n in request["ShardIterator"]]
        return {"Records": records, "NextShardIterator": range(0)}


@pytest.mark.parametrize("direct", [True, False])
@pytest.mark.parametrize("release", FORMATS)
def test_each_shard_resumes_after_its_checkpoint(release, direct):
    rows = json.loads((RELEASED / f"stored-{release}.json").read_text())["lease_table"]
    client, table = boto3.client("dynamodb", region_name=REGION), f"leases-{release}-{direct}"
    client.create_table(
        TableName=table,
        KeySchema=[{"AttributeName": "leaseKey", "KeyType": "HASH"}],
        AttributeDefinitions=[{"AttributeName": "leaseKey", "AttributeType": "S"}],
        BillingMode="PAY_PER_REQUEST",
    )
    for row in rows:
        client.put_item(TableName=table, Item=row)
    stream = StreamAround(rows)
    leases = DynamoDBLeaseStore(table, create=False, direct=direct, region_name=REGION)
    subscription = Subscription(stream.name, leases=leases, kinesis=stream)
    seen = {shard_id: [] for shard_id in stream.checkpoints}

    async def handle(record):
        seen[record.shard_id].append(int(record.sequence_number))
        if all(len(numbers) >= 2 for numbers in seen.values()):
            subscription.stop()

    result = asyncio.run(asyncio.wait_for(subscription.run(handle), 60))
    asyncio.run(leases.close())
    assert seen == {shard_id: [n + 1, n + 2] for shard_id, n in stream.checkpoints.items()}
    assert result.counters.gaps == 0
    stored = StreamAround(client.scan(TableName=table)["Items"]).checkpoints
    assert stored == {shard_id: numbers[-1] for shard_id, numbers in seen.items()}
