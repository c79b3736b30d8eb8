"""Large fan-out events stay in their connections until the worker has room for them."""

import asyncio

import pytest

from shardlane.consumer import Boto3Kinesis, Bounds, Position, Source, Subscription, Tuning
from shardlane_lab.kinesis.server import KinesisServer
from tests.shardlane.consumer.contract.served_kinesis import OPTIONS
from tests.shardlane.consumer.realtime import Stream, running, wall_ms

SIZE = 1_000_000
BUSY, IDLE = 8, 4


@pytest.mark.parametrize("direct", [True, False])
def test_large_events_respect_the_limits_and_idle_shards_reserve_nothing(direct):
    stream, seen = Stream(BUSY + IDLE), []
    bounds = Bounds(channel_bytes=1, read_ahead_bytes=2 * SIZE)

    async def main():
        server, proceed = KinesisServer(stream.model, wall_ms), asyncio.Event()
        url = f"http://127.0.0.1:{await server.start()}"
        port = Boto3Kinesis(direct=direct, endpoint_url=url, **OPTIONS)
        subscription = Subscription(
            "orders",
            kinesis=port,
            source=Source.fan_out("app"),
            start=Position.horizon(),
            tuning=Tuning(bounds=bounds),
        )

        async def handle(record):
            await proceed.wait()
            seen.append(record.data)

        def all_have_arrived():
            usage, read = subscription._run.channel.usage(), subscription.stats().counters
            arrived = usage["blocked_readers"] + read.records_read
            return arrived >= BUSY and not usage["reserved_bytes"]

        async with running(subscription, subscription.run(handle)) as until:
            await until(lambda: subscription.stats().counters.subscribes >= BUSY + IDLE)
            for shard in range(BUSY):
                stream.put(bytes([shard]) * SIZE, shard=shard)
            await until(all_have_arrived)
            buffered = subscription.stats().counters.bytes_read
            proceed.set()
            await until(lambda: len(seen) == BUSY)
        await port.close()
        await server.stop()
        return buffered

    # One record is running, one is queued, and the others count as prefetched.
    assert asyncio.run(main()) <= 2 * SIZE + bounds.read_ahead_bytes
    assert sorted(seen) == [bytes([shard]) * SIZE for shard in range(BUSY)]
