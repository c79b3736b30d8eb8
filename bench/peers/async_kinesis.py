"""Reads a stream with async-kinesis, in the virtual environment of the contract clients.

The library returns only payloads, so a record is identified by the number that starts its payload.
"""

from __future__ import annotations

import asyncio

from kinesis import Consumer, StringProcessor  # type: ignore[import-not-found]

from bench.peers.asked import parser
from bench.peers.printed import Printed


async def main() -> None:
    args = parser(__doc__).parse_args()
    printer = Printed(args.count, timed=args.timed)
    consumer = Consumer(
        args.stream,
        endpoint_url=args.kinesis,
        region_name="us-east-1",
        processor=StringProcessor(),
        record_limit=10_000,
        shard_fetch_rate=5,
        sleep_time_no_records=0.2,
    )
    async with consumer:
        while True:
            async for payload in consumer:
                number, key, _ = payload.split(" ", 2)
                if printer.record(number, key):
                    printer.flush()
                    return


asyncio.run(main())
