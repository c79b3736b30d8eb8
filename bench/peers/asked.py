"""The command-line arguments of the benchmark's readers.

This module does not import the lab, which would take longer than the startup that is measured.
"""

from __future__ import annotations

import argparse

REGION = "us-east-1"
POLL_S = 0.2
ENOUGH_BYTES_PER_S = 1e12
"""Disables the reader's own 2 MiB/s limit, which would dominate the result on an unlimited
server."""


def parser(description: str) -> argparse.ArgumentParser:
    """Returns a parser for the arguments that all readers take, including those in other
    languages."""
    made = argparse.ArgumentParser(description=description.partition("\n")[0])
    made.add_argument("kinesis", help="endpoint")
    made.add_argument("dynamodb", help="endpoint")
    made.add_argument("stream")
    made.add_argument("count", type=int, help="of different records, after which it ends")
    made.add_argument("mode", choices=("polling", "fan-out"))
    made.add_argument("application", help="its lease table and its registered consumer")
    made.add_argument("--interval", type=float, default=POLL_S, help="seconds between polls")
    made.add_argument("--timed", action="store_true", help="print when each record came")
    return made
