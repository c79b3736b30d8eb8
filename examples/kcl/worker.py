"""A billing worker for the Kinesis Client Library engine `kcl-rs`. Run `python worker.py`."""

import logging
import signal
import threading

import kcl_rs

from shardlane import FailurePolicy, Record, kcl

logger = logging.getLogger("orders")


def bill(record: Record) -> None:
    order = record.json()
    logger.warning("order %s", order["id"])


def main() -> None:
    scheduler = kcl_rs.Scheduler(
        "orders",
        "billing",
        # Under stop, the default, a failing record blocks its shard until it succeeds. To block
        # only its key, pass FailurePolicy.park(lot), as docs/migration/kcl.md#keep-the-kcl shows.
        lambda: kcl.KeyedRecordProcessor("orders", bill, on_failure=FailurePolicy.stop()),
        initial_position="TRIM_HORIZON",
        retrieval_mode="POLLING",
    )
    ended = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: ended.set())
    scheduler.start()
    ended.wait()
    kcl.stop()
    scheduler.shutdown()


if __name__ == "__main__":
    main()
