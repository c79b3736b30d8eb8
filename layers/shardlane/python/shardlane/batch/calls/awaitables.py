"""Handlers that may return an awaitable without being declared async, such as a ``lambda``.

Only a call can tell such a handler from a synchronous one, which must not run on an event loop.
A batch therefore starts as a synchronous one, and moves to the loop at the first awaitable.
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
"""Continues a call on the event loop."""


class NeedsLoop(Exception):
    """A call can only continue on the event loop. This is not a failure of its records."""

    def __init__(self, resume: Resume) -> None:
        self.resume = resume


@dataclass
class MaybeAsync:
    """A handler of one call of ``async_process`` that is not known to be async."""

    handler: Handler
    has_returned_awaitable: bool = field(default=False, compare=False)
    loop: asyncio.AbstractEventLoop | None = field(default=None, compare=False)
    """The loop on which the handler has already scheduled its work, as ``asyncio.gather`` does."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self.handler(*args, **kwargs)

    def call_without_loop(self, call: Call, argument: Any) -> Any:
        """Return the result of a synchronous call, or raise ``NeedsLoop``."""
        try:
            result = call(argument)
        except RuntimeError as error:  # For example, from asyncio.create_task.
            if not re.match("no running event loop|There is no current event loop", str(error)):
                raise
            raise NeedsLoop(partial(self.call_on_loop, call, argument)) from None
        if result is None or not inspect.isawaitable(result):
            return result
        self.has_returned_awaitable = True
        if asyncio.isfuture(result) and not result.get_loop().is_running():
            self.loop = result.get_loop()
        raise NeedsLoop(partial(_with_variables, copy_context(), result))

    async def call_on_loop(self, call: Call, argument: Any) -> Any:
        result = call(argument)
        if inspect.isawaitable(result):
            self.has_returned_awaitable = True
            return await result
        if not self.has_returned_awaitable:  # It may have started a task that nobody awaits.
            raise TypeError("the handler uses the event loop: declare it with async def")
        return result


def _with_variables(variables: Context, result: Awaitable[Any]) -> Awaitable[Any]:
    """Continue a call with the context variables that its synchronous part has set."""
    for variable, value in variables.items():
        variable.set(value)
    return result
