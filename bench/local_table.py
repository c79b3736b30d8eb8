"""Measures the memory and CPU time of the lab's DynamoDB while keys are parked.

The real store parks keys over HTTP. Times are the CPU time that the server spends on a request.
"""

from __future__ import annotations

import argparse
import resource
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import replace

from bench.parked_keys import CONSUMER, REASON, record_of
from shardlane.parking.dynamodb_store import DynamoDBParkingStore
from shardlane.parking.keys import ParkedKey
from shardlane.parking.records import to_parked
from shardlane_lab.aws import moto_server
from shardlane_lab.aws.services import local_client


def empty_store() -> DynamoDBParkingStore:
    server = moto_server.make(0)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    client = local_client("dynamodb", f"http://127.0.0.1:{server.port}")
    keys = {"pk": "HASH", "sk": "RANGE"}
    client.create_table(
        TableName="parking",
        BillingMode="PAY_PER_REQUEST",
        AttributeDefinitions=[{"AttributeName": name, "AttributeType": "S"} for name in keys],
        KeySchema=[{"AttributeName": name, "KeyType": kind} for name, kind in keys.items()],
    )
    return DynamoDBParkingStore("parking", client=client)


def server_ms(request: Callable[[int], object], numbers: range) -> float:
    """Return the mean CPU time per request of all threads except the client's."""
    start_s = time.process_time() - time.thread_time()
    for number in numbers:
        request(number)
    return 1_000 * (time.process_time() - time.thread_time() - start_s) / len(numbers)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.local_table", description=__doc__)
    parser.add_argument("--keys", type=int, nargs="+", default=[200, 1_000, 5_000])
    counts = sorted(set(parser.parse_args().keys))
    store = empty_store()
    record = to_parked(
        record_of(1, "bad"), consumer=CONSUMER, reason=REASON, attempts=3, now_ms=1, rev="0"
    )

    def park(number: int) -> None:
        name = f"bad-{number}"
        key = ParkedKey(consumer=CONSUMER, key=name, version=1, since_ms=1, reason=REASON)
        store.park_first(key, replace(record, key=name))

    print("| Parked keys | Transaction | Query for 51 keys | Peak memory |\n|---:|---:|---:|---:|")
    for previous_count, count in zip([0, *counts], counts, strict=False):
        park_ms = server_ms(park, range(previous_count, count))
        query_ms = server_ms(lambda _: store.keys(CONSUMER, 51), range(20))
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        peak_mb = peak * (1 if sys.platform == "darwin" else 1_024) / 1e6
        print(
            f"| {count:,} | {park_ms:.1f} ms | {query_ms:.1f} ms | {peak_mb:.0f} MB |", flush=True
        )


if __name__ == "__main__":
    main()
