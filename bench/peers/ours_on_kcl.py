"""Reads a stream with ``shardlane.kcl`` on ``kcl-rs``.

Run it as ``python -m bench.peers.ours_on_kcl``. Every 500th record fails three times before it
succeeds, and every 997th always fails and is dropped. It exits after ``count`` distinct records, or
when its standard input closes.
"""

from __future__ import annotations

import os
import sys
import threading
from collections import Counter

import kcl_rs

from bench.peers.asked import REGION, parser
from bench.peers.printed import Printed
from shardlane import FailurePolicy, Record
from shardlane.kcl import KeyedRecordProcessor, stop

FAILURES = 3
POLICY = {ValueError: FailurePolicy.stop(attempts=1), Exception: FailurePolicy.drop(attempts=1)}


def main() -> int:
    args = parser(__doc__).parse_args()
    printer, stop_event = Printed(args.count), threading.Event()
    failures: Counter[str] = Counter()

    def handle(record: Record) -> None:
        number = record.sequence_number
        index = int(record.data.split()[0])
        if index % 500 == 0 and failures[number] < FAILURES:
            failures[number] += 1
            raise ValueError("not yet")
        if printer.record(number, record.partition_key or ""):
            stop_event.set()
        if index % 997 == 0:
            raise TypeError("never")

    def stop_with_input() -> None:
        while os.read(0, 1 << 16):
            pass
        stop_event.set()

    os.environ |= {
        "AWS_ENDPOINT_URL_KINESIS": args.kinesis,
        "AWS_ENDPOINT_URL_DYNAMODB": args.dynamodb,
        "AWS_ENDPOINT_URL_CLOUDWATCH": args.dynamodb,
    }
    scheduler = kcl_rs.Scheduler(
        args.stream,
        args.application,
        lambda: KeyedRecordProcessor(args.stream, handle, workers=4, on_failure=POLICY),
        region=REGION,
        initial_position="TRIM_HORIZON",
        retrieval_mode="POLLING",
        idle_time_between_reads_millis=200,
        shard_sync_interval_millis=5_000,
    )
    threading.Thread(target=stop_with_input, daemon=True).start()
    scheduler.start()
    stop_event.wait()
    stop()
    scheduler.shutdown()
    printer.flush()
    return 0


if __name__ == "__main__":
    sys.exit(main())
