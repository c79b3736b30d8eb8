"""Chooses the request ID of an invocation, which a mapping repeats for an unchanged retry.

The ID is passed in the task's context, because a mapping invokes its function with only the event.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_repeated: ContextVar[str] = ContextVar("repeated_request_id", default="")


@contextmanager
def repeat_request_id(request_id: str) -> Iterator[None]:
    """Gives this ID to the next invocation in the block. An empty string means a new ID."""
    token = _repeated.set(request_id)
    try:
        yield
    finally:
        _repeated.reset(token)


def next_request_id() -> str:
    """Returns the ID of an invocation that is starting. A repeated ID is used only once, so that
    other invocations that the handler starts get their own."""
    request_id = _repeated.get() or str(uuid.uuid4())
    _repeated.set("")
    return request_id
