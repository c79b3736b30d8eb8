"""Supports handlers that return an awaitable but are not declared async, such as a ``lambda``.

Such a handler can be recognized only by calling it, and a synchronous handler must not run on an
event loop. A batch therefore starts synchronously, and moves to the loop when the handler first
returns an awaitable.
"""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Awaitable, Callable
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from shardlane.handling.calls import Call, Handler

Resume = Callable[[], Awaitable[Any]]
"""A function that continues a suspended handler call on the event loop."""


class NeedsLoop(Exception):
    """Signals that a handler call must continue on the event loop. Its records have not failed."""

    def __init__(self, resume: Resume) -> None:
        self.resume = resume


@dataclass
class MaybeAsync:
    """Wraps a handler that was passed to ``async_process`` but is not declared async."""

    handler: Handler
    has_returned_awaitable: bool = field(default=False, compare=False)
    loop: asyncio.AbstractEventLoop | None = field(default=None, compare=False)
    """The event loop of a future that the handler returned, such as one from ``asyncio.gather``."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.handler(*args, **kwargs)

    def call_without_loop(self, call: Call, argument: Any) -> Any:
        """Return the result of a synchronous call, or raise ``NeedsLoop``."""
        try:
            result = call(argument)
        except RuntimeError as error:  # asyncio.create_task raises this if no loop is running.
            if not re.match("no running event loop|There is no current event loop", str(error)):
                raise
            raise NeedsLoop(partial(self.call_on_loop, call, argument)) from None
        if result is None or not inspect.isawaitable(result):
            return result
        self.has_returned_awaitable = True
        if asyncio.isfuture(result) and not result.get_loop().is_running():
            self.loop = result.get_loop()
        raise NeedsLoop(partial(_restore_variables, copy_context(), result))

    async def call_on_loop(self, call: Call, argument: Any) -> Any:
        result = call(argument)
        if inspect.isawaitable(result):
            self.has_returned_awaitable = True
            try:
                return await result
            finally:
                del result  # A future's error would form a reference cycle with this frame.
        # Reject a handler that uses the loop but has never returned an awaitable. It may have
        # started a task that nothing awaits.
        if not self.has_returned_awaitable:
            raise TypeError("the handler uses the event loop: declare it with async def")
        return result


def _restore_variables(variables: Context, result: Awaitable[Any]) -> Awaitable[Any]:
    """Restore the context variables that the handler set before it returned its awaitable, and
    return that awaitable."""
    for variable, value in variables.items():
        variable.set(value)
    return result
