"""A lease table can hold the leases of a stream with the same name in another account."""

import asyncio

import boto3

from tests.shardlane.consumer.contract.lease_tables import STREAM, store
from tests.support.entries import SHARD


def test_a_kcl_lease_of_another_account_does_not_prevent_a_first_start():
    other = "111111111111:orders:1"
    item = {"leaseKey": {"S": f"{other}:{SHARD}"}, "streamName": {"S": other}}

    async def main():
        shared = store("dynamodb-multi-stream")
        table = (await shared.open(STREAM)).name
        boto3.client("dynamodb", region_name="eu-west-1").put_item(TableName=table, Item=item)
        leases = await shared.open(STREAM)
        leases.check_first_start(at_latest=True)
        assert await leases.scan() == []
        await shared.close()

    asyncio.run(main())
