"""Starts the local services for a trial, each in its own process."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from bench.peers.asked import REGION
from shardlane_lab.aws.services import LocalAws
from shardlane_lab.kinesis.server import FRAME_GAP_MS

STOPS_WITHIN_S = 10


@dataclass(frozen=True)
class Kinesis:
    endpoint: str
    process_id: int


@contextmanager
def local_kinesis(
    *, unlimited: bool = False, frame_gap_ms: float = FRAME_GAP_MS
) -> Iterator[Kinesis]:
    """Runs a local Kinesis in a separate process, and yields its endpoint and process ID.

    ``frame_gap_ms`` is the minimum time between fan-out frames. Raises ``RuntimeError`` if the
    server does not start.
    """
    options = ["--frame-gap-ms", str(frame_gap_ms), *(["--unlimited"] if unlimited else [])]
    command = [sys.executable, "-m", "bench.peers.serve", *options]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        port = process.stdout.readline().strip()
        if not port:
            raise RuntimeError("the local Kinesis did not start")
        try:
            yield Kinesis(f"http://127.0.0.1:{int(port)}", process.pid)
        finally:
            process.communicate(timeout=STOPS_WITHIN_S)  # Closing standard input stops the server.


@contextmanager
def local_aws() -> Iterator[LocalAws]:
    """Starts moto's DynamoDB and CloudWatch behind the lab's lock, because moto's operations are
    not atomic."""
    with asyncio.Runner() as runner:
        services = LocalAws()
        runner.run(services.start())
        try:
            yield services
        finally:
            runner.run(services.stop())


def environment() -> dict[str, str]:
    """Returns a reader's environment, without any of the user's AWS configuration."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    return variables | {
        "AWS_ACCESS_KEY_ID": "local",
        "AWS_SECRET_ACCESS_KEY": "local",
        "AWS_REGION": REGION,
        "AWS_DEFAULT_REGION": REGION,
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "AWS_EC2_METADATA_DISABLED": "true",
    }
