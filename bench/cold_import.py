"""Compares a handler module's import time with that of one that uses Powertools'
``BatchProcessor``, and reports the size of the layer.

    python -m bench.cold_import

Each import runs in a new process, with precompiled modules as in a layer that includes bytecode.
The handlers take turns, and each round gives one ratio of CPU times. The exit status is 1 if a
median ratio exceeds its limit.
"""

from __future__ import annotations

import argparse
import io
import os
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Sequence
from pathlib import Path

from bench.ratios import HEADER, Result
from bench.table_stub import empty_table

ROOT = Path(__file__).parents[1]
LAYER = ROOT / "layers" / "shardlane" / "python"
MAX_RATIO = 1.4

OURS = """
from aws_lambda_powertools.utilities.batch import process_partial_response
from shardlane import KeyedBatchProcessor, Record

processor = KeyedBatchProcessor(workers=16)


def record_handler(record: Record) -> None:
    record.json()


def lambda_handler(event, context):
    return process_partial_response(
        event=event, record_handler=record_handler, processor=processor, context=context
    )
"""
POWERTOOLS = """
from aws_lambda_powertools.utilities.batch import (
    BatchProcessor,
    EventType,
    process_partial_response,
)
from aws_lambda_powertools.utilities.data_classes.kinesis_stream_event import KinesisStreamRecord

processor = BatchProcessor(event_type=EventType.KinesisDataStreams)


def record_handler(record: KinesisStreamRecord) -> None:
    record.kinesis.data_as_json()


def lambda_handler(event, context):
    return process_partial_response(
        event=event, record_handler=record_handler, processor=processor, context=context
    )
"""
WITH_TABLE = """
import os
os.environ.update(PARKING_TABLE="parking", PARKING_CONSUMER="bench")
"""
WITH_BOTO3 = """
import boto3
dynamodb = boto3.client("dynamodb")
"""
_CHILD = """
import sys, time
sys.path.insert(0, {folder!r})
began_s = time.process_time()
import handler
print(time.process_time() - began_s)
"""


def import_s(folder: Path) -> float:
    """Returns the CPU time to import ``folder``'s ``handler`` in a new process."""
    process = subprocess.run(
        [sys.executable, "-c", _CHILD.format(folder=str(folder))],
        capture_output=True,
        text=True,
        check=True,
    )
    return float(process.stdout)


def imports_s(sources: Sequence[str], rounds: int) -> list[list[float]]:
    """Returns the import times of each module in ``sources``.

    Each round imports every module once. An extra first round compiles the modules and is not
    counted.
    """
    with tempfile.TemporaryDirectory() as directory:
        folders = []
        for number, source in enumerate(sources):
            folder = Path(directory) / str(number)
            folder.mkdir()
            (folder / "handler.py").write_text(source, encoding="utf-8")
            folders.append(folder)
        times_s: list[list[float]] = [[] for _ in folders]
        for turn in range(rounds + 1):
            for index, folder in enumerate(folders):
                seconds = import_s(folder)
                if turn:
                    times_s[index].append(seconds)
    return times_s


def layer_bytes() -> tuple[int, int]:
    """Returns the zipped and the unzipped size of the layer."""
    buffer, size = io.BytesIO(), 0
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED) as archive:
        for path in sorted(LAYER.rglob("*")):
            if path.is_file() and "__pycache__" not in path.parts:
                archive.write(path, path.relative_to(LAYER.parent))
                size += path.stat().st_size
    return len(buffer.getvalue()), size


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.cold_import", description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    args = parser.parse_args()
    if args.rounds < 2:
        parser.error(f"--rounds must be at least 2, got {args.rounds}")
    sources = [OURS, POWERTOOLS, WITH_TABLE + OURS]
    sources += [WITH_BOTO3 + WITH_TABLE + OURS, WITH_BOTO3 + POWERTOOLS]
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    with empty_table() as variables:
        os.environ.update(variables)
        ours_s, theirs_s, table_s, *both_boto3_s = imports_s(sources, args.rounds)
    results = [
        Result("without a table", ours_s, theirs_s, MAX_RATIO),
        Result("with a table", table_s, theirs_s),
        Result("with a table, both using boto3", *both_boto3_s, MAX_RATIO),
    ]
    print(HEADER, *results, sep="\n")
    zipped, size = layer_bytes()
    print(f"the layer: {zipped:,} bytes zipped, {size:,} bytes unpacked")
    return 0 if all(result.met for result in results) else 1


if __name__ == "__main__":
    sys.exit(main())
