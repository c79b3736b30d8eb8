"""A pytest plugin that keeps a test from ending or blocking the process that runs it."""

from __future__ import annotations

import faulthandler
import os
from collections.abc import Iterator
from functools import partial

import pytest

_STDERR = pytest.StashKey[int]()


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_STDERR] = os.dup(2)  # While a test runs, descriptor 2 is captured.
    config.add_cleanup(partial(os.close, config.stash[_STDERR]))
    # xdist can wait forever after it has replaced a crashed worker.
    config.option.maxworkerrestart = "0"


@pytest.fixture(scope="session", autouse=True)
def _no_lambda_watchdog() -> Iterator[None]:
    """The watchdog ends its process at the function's timeout, so it runs only in the child
    processes of tests. ``tests/shardlane/histories/sandbox.py`` has one for virtual time."""
    from shardlane.batch.deadline.watchdog import Watch

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Watch, "__enter__", lambda watch: None)
        yield


def _has_time_limit(item: pytest.Item) -> bool:
    return not item.path.name.startswith(("soak_", "peers_"))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if not _has_time_limit(item):
        faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item) -> None:
    """pytest cancels ``faulthandler_timeout`` at a failure, but the teardown can still hang."""
    limit_s = float(item.config.getini("faulthandler_timeout"))
    if limit_s and _has_time_limit(item):
        faulthandler.dump_traceback_later(limit_s, file=item.config.stash[_STDERR], exit=True)
