"""Provides handlers for ``shardlane consume`` that append each record to a file."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Sequence
from pathlib import Path

from shardlane import Record
from shardlane.consumer.parking import redrive

redrive.INTERVAL_S = float(os.environ.get("REDRIVE_INTERVAL_S", "1"))

_FILE = os.environ.get("HANDLED_FILE", os.devnull)
_FIXED = Path(os.environ.get("FIXED_FILE", os.devnull))


def _note(record: Record) -> None:
    """Append the record with a single write, so that a kill cannot leave a partial line."""
    line = f"{record.text()} {record.partition_key} {record.shard_id} {time.monotonic_ns()}\n"
    descriptor = os.open(_FILE, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.write(descriptor, line.encode())
    os.close(descriptor)


def note(record: Record) -> None:
    _note(record)


async def note_async(record: Record) -> None:
    _note(record)


def note_batch(records: Sequence[Record]) -> None:
    for record in records:
        _note(record)


def hang(record: Record) -> None:
    _note(record)
    time.sleep(3600)


def fail_until_fixed(record: Record) -> None:
    """Fail for the key ``alice`` until the file ``FIXED_FILE`` exists."""
    if record.partition_key == "alice" and not _FIXED.exists():
        raise RuntimeError("boom")
    _note(record)


def kill_process(record: Record) -> None:
    """Kill the process on the record ``fatal``, as the kernel's out-of-memory killer would."""
    if record.text() == "fatal":
        os.kill(os.getpid(), signal.SIGKILL)
    _note(record)
