"""A handler for `shardlane consume STREAM --handler orders:handle`."""

import logging

from shardlane import Record

logger = logging.getLogger("orders")


def handle(record: Record) -> None:
    order = record.json()
    if "seq" in order and "sent_ms" in order:  # The app's test load has no order ID.
        logger.info("test record %s", order["seq"])
    else:
        logger.info("order %s", order["id"])
