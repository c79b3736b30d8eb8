"""Runs blocking requests to the local services from the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, TypeVar

Result = TypeVar("Result")


async def finish_in_thread(call: Callable[..., Result], /, *args: Any, **kwargs: Any) -> Result:
    """Like ``asyncio.to_thread``, but a cancellation takes effect only when the call has ended.

    A thread cannot be stopped, so the caller would otherwise release a lock or stop a service that
    the call still uses. A second cancellation does not wait.
    """
    running = asyncio.create_task(asyncio.to_thread(call, *args, **kwargs))
    try:
        return await asyncio.shield(running)
    except asyncio.CancelledError:
        await asyncio.gather(running, return_exceptions=True)
        raise
