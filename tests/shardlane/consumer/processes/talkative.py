"""Handlers that print and log, for ``shardlane consume``."""

import json
import logging
import os
import sys
import time
from logging.config import dictConfig

from aws_lambda_powertools import Logger
from aws_lambda_powertools.metrics import single_metric

from tests.shardlane.consumer.processes.handlers import note

LOGGERS = {
    "parent": Logger(service="shard"),
    "child": Logger(service="shard", child=True),
    "orphan": Logger(service="refunds", child=True),
    "standard": logging.getLogger("shards"),
}
if os.environ.get("BASIC_CONFIG"):
    logging.basicConfig(level="INFO", format="own %(message)s")
if configuration := os.environ.get("DICT_CONFIG"):
    dictConfig(json.loads(configuration))


def log(record):
    for name, logger in LOGGERS.items():
        logger.warning("message of %s", name)
    Logger(service="late").warning("message of late")
    note(record)


def bill(record):
    """Prints lines on both sides of the size that a pipe writes atomically."""
    number = int(record.text())
    for size in (10, 5_000, 8_000):
        print("line", number, "x" * size)
        print("line", number, "x" * size, file=sys.stderr)
        with single_metric(name="Billed", unit="Count", value=1, namespace="Shop"):
            pass
    note(record)


def print_and_hang(record):
    print("own stream:", sys.stdout is sys.__stdout__)
    print("unfinished", end="")
    note(record)
    time.sleep(3600)


def wait_for_input(record):
    """Prints a line, and finishes once the test has written one."""
    print("waiting", flush=True)
    input()
    note(record)


def flood(record):
    print("x" * 10_000_000)
