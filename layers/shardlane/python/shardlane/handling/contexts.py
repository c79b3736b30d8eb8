"""Decides which context variables a handler call sees, in Lambda and in the worker.

An async call starts with the caller's variables, as if it had a task of its own. A thread starts
with them too, and then keeps what its calls set, as the caller's own thread would.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import copy_context
from operator import attrgetter
from typing import Any, Generic, TypeVar

T = TypeVar("T")

_RESET = object()


def inheritance() -> Callable[[], None]:
    """Return a function that gives another thread the caller's context variables and X-Ray trace.

    That thread keeps the variables that it already has, because a library may have given it its own
    copy of a mutable value.
    """
    variables, continue_trace = copy_context(), _current_trace()

    def inherit() -> None:
        own = copy_context()
        for variable, value in variables.items():
            if variable not in own:
                variable.set(value)
        continue_trace()

    return inherit


def _current_trace() -> Callable[[], None]:
    """The X-Ray SDK behind Powertools' Tracer uses thread-local storage, not context variables."""
    recorder: Any = getattr(sys.modules.get("aws_xray_sdk.core"), "xray_recorder", None)
    # get_trace_entity() logs an error or raises when no segment is open.
    storage = getattr(getattr(recorder, "context", None), "_local", None)
    if not getattr(storage, "entities", None):
        return lambda: None
    entity = recorder.get_trace_entity()
    return lambda: recorder.set_trace_entity(entity)


class TaskContext:
    """The context of a task that makes one async call after another. Create it in that task.

    A task for each call would cost more than all other work on a record. A task's own context
    cannot be replaced, and a variable cannot be unset, so the task's work runs in a copy instead.
    """

    __slots__ = ("_initial", "current")

    def __init__(self) -> None:
        self._initial = copy_context()
        self.current = self._initial.copy()

    def run(self, work: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Run the coroutine that makes the calls."""
        return _InContext(work, self)

    def has_changed(self) -> bool:
        """Return whether a call has left a variable set. This is quick if it has set none."""
        try:
            return self.current != self._initial
        except Exception:  # Some values, such as NumPy arrays, cannot be compared.
            return True

    @types.coroutine
    def reset(self) -> Generator[Any, None, None]:
        """Continue with the initial variables, within ``run``. No other task runs meanwhile."""
        self.current = self._initial.copy()
        yield _RESET


class _InContext(Generic[T]):
    """Runs each step of a coroutine in the current context of a ``TaskContext``."""

    __slots__ = ("_context", "_coroutine")

    def __init__(self, coroutine: Coroutine[Any, Any, T], context: TaskContext) -> None:
        self._coroutine = coroutine
        self._context = context

    def send(self, value: None = None) -> Any:
        while (awaited := self._context.current.run(self._coroutine.send, value)) is _RESET:
            pass
        return awaited

    __next__ = send

    def throw(self, *error: Any) -> Any:
        try:
            awaited = self._context.current.run(self._coroutine.throw, *error)
        finally:
            del error  # Its traceback refers to this frame.
        return self.send() if awaited is _RESET else awaited

    def close(self) -> None:
        self._context.current.run(self._coroutine.close)

    def __await__(self) -> Any:
        return self

    # The traceback of a hung call follows these. ``__getattr__`` would slow down every step.
    cr_frame = property(attrgetter("_coroutine.cr_frame"))
    cr_await = property(attrgetter("_coroutine.cr_await"))
