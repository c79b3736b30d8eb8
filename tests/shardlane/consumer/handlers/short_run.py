"""Runs a real worker over three records with any kind of handler."""

import asyncio

from shardlane import Backoff, FailurePolicy, ParkingLot
from shardlane.consumer import LeaseTimings, Tuning, by_key, workers
from shardlane.parking.stores import MemoryParkingStore, key_hash
from tests.shardlane.consumer.realtime import Stream, running


def consume(kind, handle, on_batch=len, **settings):
    """Consume three records until the last one is checkpointed. Return the parked records."""
    stream, store = Stream(), MemoryParkingStore()
    numbers = [stream.put(key.encode(), key)["SequenceNumber"] for key in ("a", "bad", "c")]
    subscription = stream.subscription(
        on_failure=FailurePolicy.park(ParkingLot(consumer="app", store=store), 2, Backoff(0)),
        tuning=Tuning(timings=LeaseTimings(ttl_s=600, scan_s=0.01, checkpoint_s=0)),
        **settings,
    )

    def handle_batch(records):
        own = list(records)
        on_batch(records)
        for each in own:
            handle(each)

    plain = handle_batch if "batch" in kind else handle

    async def asynchronous(argument):
        plain(argument)

    async def main():
        handler = asynchronous if "async" in kind else plain
        if "batch" in kind:
            run = subscription.run_batches(handler, wait_ms=0)
        else:
            run = subscription.run(handler, workers(2, by_key))
        async with running(subscription, run) as until:
            await until(lambda: [x.checkpoint for x in subscription.stats().shards] == numbers[2:])

    asyncio.run(main())
    parked = [x for key in store.keys("app") for x in store.parked("app", key_hash(key.key))]
    assert all((x.sequence_number, x.data) == (numbers[1], b"bad") for x in parked)
    return parked
