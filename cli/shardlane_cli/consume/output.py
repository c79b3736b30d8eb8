"""The output of ``shardlane consume``: its log, its messages and its status lines."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import io
import logging
import os
import sys
import threading
from collections import defaultdict
from typing import Any

from shardlane.consumer import ConsumerError, RunResult, Stats
from shardlane_cli.common.terminal import format_duration, pluralize
from shardlane_cli.common.text import printable

STATUS_INTERVAL_S = 5.0
PROBLEM_COUNTERS = ("dropped", "parked", "retries", "throttles", "read_errors", "leases_lost")
_SDK_LOGGERS = ("boto3", "botocore")


def keep_lines_whole() -> None:
    """Makes unbuffered standard streams write each printed line under 8 KB in one piece.

    ``print`` writes a line's text and its newline separately. Without a buffer, another thread's
    line can come between them, and CloudWatch then ignores the embedded metrics of both lines.
    """
    # Both streams can lead to the same pipe. A lock is reentrant, because a signal handler prints.
    locks: dict[tuple[int, int], threading.RLock] = defaultdict(threading.RLock)
    for stream in (sys.stdout, sys.stderr):
        if (
            isinstance(stream, io.TextIOWrapper)
            and isinstance(stream.buffer, io.FileIO)
            and stream.write_through
        ):
            stream.reconfigure(line_buffering=True, write_through=False)
            if sys.version_info < (3, 13):
                # Older versions can lose another thread's text when this buffer overflows. See
                # https://github.com/python/cpython/issues/119506
                stream._CHUNK_SIZE = 1 << 20  # type: ignore[attr-defined]
            status = os.fstat(stream.fileno())
            _serialize_writes(stream.buffer, locks[status.st_dev, status.st_ino])


def _serialize_writes(file: io.FileIO, lock: threading.RLock) -> None:
    """Lets one thread at a time write to ``file``, because a full pipe mixes writes over 4 KB."""
    write, pid = file.write, os.getpid()

    def write_in_turn(data: bytes) -> int:
        # The command ends with an empty write, which must not wait for a blocked handler. During
        # the interpreter's exit and in a forked child, the lock's holder no longer runs.
        if not data or sys.is_finalizing() or os.getpid() != pid:
            return write(data)
        with lock:
            return write(data)

    file.write = write_in_turn  # type: ignore[method-assign, assignment]


def configure_logging(level: str) -> None:
    """Sends the log to standard error, unless the handler's module has configured logging.

    At ``debug``, the AWS SDK's loggers stay at ``INFO``, because their debug messages contain
    credentials, secrets and payloads. A level that the module has set for them takes precedence.
    """
    log = logging.StreamHandler()
    log.setFormatter(_EscapingFormatter("%(asctime)s %(levelname)s %(message)s"))
    log.addFilter(lambda record: not _is_powertools_duplicate(record))
    logging.basicConfig(level=level.upper(), handlers=[log])
    if level == "debug" and log in logging.root.handlers:
        for logger in map(logging.getLogger, _SDK_LOGGERS):
            logger.setLevel(logger.level or logging.INFO)


def _is_powertools_duplicate(record: logging.LogRecord) -> bool:
    """Returns whether a message is from a Powertools ``Logger`` and has reached another handler.

    Powertools filters its messages out of the root handlers that exist when it is created, but the
    command adds its root handler later. A ``dictConfig`` can remove or replace Powertools' handler.
    """
    logger, handlers, powertools_handlers = logging.getLogger(record.name), [], []
    while logger.parent is not None:
        handlers += logger.handlers
        if hasattr(logger, "powertools_handler"):
            powertools_handlers.append(logger.powertools_handler)
        logger = logger.parent
    return bool(powertools_handlers) and any(
        handler in powertools_handlers
        or (record.levelno >= handler.level and not isinstance(handler, logging.NullHandler))
        for handler in handlers
    )


class _EscapingFormatter(logging.Formatter):
    """A log formatter that escapes control characters, because an exception message can quote a
    payload that contains terminal escape sequences."""

    def format(self, record: logging.LogRecord) -> str:
        return printable(super().format(record).expandtabs(4), multiline=True)


def print_message(text: str) -> None:
    """Prints to standard error, and ignores a failed write so that signals keep working."""
    with contextlib.suppress(OSError):
        print(f"shardlane: {printable(text)}", file=sys.stderr, flush=True)


async def print_status_periodically(subscription: Any, args: argparse.Namespace) -> None:
    """Prints a status line every few seconds until the task is canceled, unless --quiet is set."""
    before = 0
    while not args.quiet:
        await asyncio.sleep(STATUS_INTERVAL_S)
        # stats() raises before the run has started and after it has ended.
        with contextlib.suppress(ConsumerError):
            stats = subscription.stats()
            counters = stats.counters
            settled = counters.handled + counters.dropped + counters.parked
            status = format_status(args.stream, stats, (settled - before) / STATUS_INTERVAL_S)
            print(status, file=sys.stderr, flush=True)
            before = settled


def format_status(stream: str, stats: Stats, records_per_s: float) -> str:
    counters = stats.counters
    parts = [
        f"{stream}: {records_per_s:,.0f} records/s",
        f"{counters.handled:,} handled",
        f"lag {format_duration(stats.lag_ms)}",
        pluralize(len(stats.shards), "shard"),
    ]
    for name in PROBLEM_COUNTERS:
        if count := getattr(counters, name):
            parts.append(f"{count:,} {name.replace('_', ' ')}")
    if stats.held:
        parts.append(pluralize(len(stats.held), "blocked key"))
    if stats.latest is not None and stats.latest.lag_ms > 1000:
        number = stats.latest.oldest_sequence_number
        parts.append(f"slowest {stats.latest.shard_id}" + (f" at {number}" if number else ""))
    return ", ".join(parts)


def format_final_status(stream: str, result: RunResult) -> str:
    """Returns the final status line, with the totals and the shards that were not drained."""
    counters = result.counters
    text = (
        f"{stream}: stopped; {counters.handled:,} handled, {counters.dropped:,} dropped, "
        f"{counters.parked:,} parked"
    )
    if result.is_clean:
        return f"{text}; all running handlers finished"
    left = ", ".join(f"{shard.shard_id} ({shard.running} running)" for shard in result.undrained)
    return f"{text}; not drained: {left}; those records will be delivered again"
