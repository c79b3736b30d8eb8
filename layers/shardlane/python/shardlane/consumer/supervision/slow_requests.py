"""Reports a request that is still waiting, however long its timeouts are."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager

_log = logging.getLogger("shardlane.consumer.control_plane")

_WARN_AFTER_S = 25.0


@contextmanager
def warning_if_slow(service: str, request: str) -> Iterator[None]:
    """Enclose an awaited request, which may also be waiting for its credentials."""
    timer = asyncio.get_running_loop().call_later(
        _WARN_AFTER_S,
        _log.warning,
        "%s has taken %g s and is still waiting. Check the network route to %s and to the "
        "source of the credentials, such as STS",
        *(request, _WARN_AFTER_S, service),
    )
    try:
        yield
    finally:
        timer.cancel()
