from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from shardlane_lab.aws.services import LocalAws
from shardlane_lab.pytest_plugin import kinesis_mapping
from tests.lab.aws.sandbox_handlers import SandboxedHandler
from tests.lab.kinesis.contract.conftest import threads

__all__ = ["kinesis_mapping", "threads"]


@pytest.fixture(scope="module")
def local_aws() -> Iterator[LocalAws]:
    services = LocalAws()
    with asyncio.Runner() as runner:
        runner.run(services.start())
        yield services
        runner.run(services.stop())


@pytest.fixture
def sandboxed(tmp_path: Path) -> SandboxedHandler:
    return SandboxedHandler(tmp_path)
