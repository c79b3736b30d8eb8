"""The command-line arguments of the benchmark's readers.

This module does not import ``shardlane_lab``, because that import alone would take longer than the
reader's startup, which the benchmark measures.
"""

from __future__ import annotations

import argparse

REGION = "us-east-1"
POLL_S = 0.2
ENOUGH_BYTES_PER_S = 1e12
"""A rate high enough to disable the reader's own limit of 2 MiB/s.

On a server without quotas, the benchmark would otherwise measure only that limit.
"""


def parser(description: str) -> argparse.ArgumentParser:
    """Returns a parser for the arguments that all readers take, including those in other
    languages."""
    reader_parser = argparse.ArgumentParser(description=description.partition("\n")[0])
    reader_parser.add_argument("kinesis", help="endpoint")
    reader_parser.add_argument("dynamodb", help="endpoint")
    reader_parser.add_argument("stream")
    reader_parser.add_argument("count", type=int, help="of different records, after which it ends")
    reader_parser.add_argument("mode", choices=("polling", "fan-out"))
    reader_parser.add_argument("application", help="its lease table and its registered consumer")
    reader_parser.add_argument(
        "--interval", type=float, default=POLL_S, help="seconds between polls"
    )
    reader_parser.add_argument("--timed", action="store_true", help="print when each record came")
    return reader_parser
