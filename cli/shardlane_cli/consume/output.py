"""The output of ``shardlane consume``: its log, its messages and its status lines."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import sys
from typing import Any

from shardlane.consumer import ConsumerError, RunResult, Stats
from shardlane_cli.common.terminal import format_duration, pluralize
from shardlane_cli.common.text import printable

STATUS_INTERVAL_S = 5.0
PROBLEM_COUNTERS = ("dropped", "parked", "retries", "throttles", "read_errors", "leases_lost")


def configure_logging(level: str) -> None:
    """Sends the log to standard error, unless the handler's module has configured logging."""
    log = logging.StreamHandler()
    log.setFormatter(_EscapingFormatter("%(asctime)s %(levelname)s %(message)s"))
    logging.basicConfig(level=level.upper(), handlers=[log])


class _EscapingFormatter(logging.Formatter):
    """A log formatter that escapes control characters, because an exception message can quote a
    payload that contains terminal escape sequences."""

    def format(self, record: logging.LogRecord) -> str:
        return printable(super().format(record).expandtabs(4), multiline=True)


def print_message(text: str) -> None:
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
        parts.append(f"slowest {stats.latest.shard_id} at {stats.latest.oldest_sequence_number}")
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
