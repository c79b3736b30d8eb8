"""Reads numbered user records in its own process, and prints what arrived and its memory use."""

import asyncio
import json
import resource
import sys

from shardlane.consumer import Bounds, Position, Source, Subscription, Tuning, by_key, workers

STALLED_S = 120


def peak_mib():
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return round(peak / (2**20 if sys.platform == "darwin" else 2**10))


async def main(mode, total, read_ahead_bytes):
    arrived, peaks = bytearray(b"\0") * total, []
    subscription = Subscription(
        "orders",
        source=Source.polling() if mode == "polling" else Source.fan_out("soak"),
        start=Position.horizon(),
        tuning=Tuning(bounds=Bounds(read_ahead_bytes=read_ahead_bytes)),
    )

    def handle(record):
        number, key = record.text().split()
        arrived[int(number)] = key == record.partition_key

    run = asyncio.create_task(subscription.run(handle, workers(4, by_key)))
    count = idle_s = 0
    while count < total and idle_s < STALLED_S and not run.done():
        await asyncio.sleep(0.2)
        before, count = count, arrived.count(1)
        idle_s = 0 if count > before else idle_s + 0.2
        peaks += [peak_mib()] * (10 * count // total - len(peaks))
    subscription.stop()
    ended = (await run).counters.shards_ended
    print(json.dumps({"arrived": count, "shards_ended": ended, "peak_mib_by_tenth": peaks}))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], *map(int, sys.argv[2:])))
