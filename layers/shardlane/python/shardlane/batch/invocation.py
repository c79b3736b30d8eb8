"""What the batches of one invocation share. A function can call the processor several times."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable, Hashable
from contextlib import AbstractContextManager
from contextvars import ContextVar, Token
from typing import Any

from shardlane.clock import remaining_ms

_current: ContextVar[Invocation] = ContextVar("shardlane.invocation")
_latest = threading.local()
_lock = threading.Lock()


class Invocation:
    """``entrypoint`` enters it as a context manager, before the function has used any time."""

    def __init__(self, context: Any = None) -> None:
        left_ms = remaining_ms(context)
        self.context = context
        self.in_lambda = left_ms is not None and "AWS_LAMBDA_RUNTIME_API" in os.environ
        self.timeout_s = math.inf if left_ms is None else left_ms / 1000
        """The function's timeout, as far as it is known. Lambda reports only the remaining time."""
        self.longest_call_s = 0.0
        self.is_out_of_time = False
        """Whether a batch has left records unstarted, which a later batch must not overtake."""
        self.is_in_handlers = False
        self._token: Token[Invocation] | None = None
        self._watch: AbstractContextManager[None] | None = None
        self._first: tuple[int, object] | None = None
        self._passes: dict[Hashable, int] = {}

    def __enter__(self) -> None:
        self._token = _current.set(_current.get(self))

    def __exit__(self, *_: object) -> None:
        if self._watch is not None:
            self._watch.__exit__(None, None, None)
        if self._token is not None:
            _current.reset(self._token)
        self._token = self._watch = None

    def watch_function(self, create: Callable[[], AbstractContextManager[None]]) -> None:
        """Keep a watch until the function returns, if ``entrypoint`` will report that."""
        with _lock:
            if self._token is not None and self._watch is None:
                self._watch = create()
                self._watch.__enter__()

    def begins_with(self, sequence_number: str, event: object) -> bool:
        """Return whether a batch from ``event`` has the lowest record of the first event so far."""
        number = int(sequence_number)
        if self._first is not None and (number > self._first[0] or event is not self._first[1]):
            return False
        self._first = number, event
        return True

    def count_pass(self, batch_id: Hashable) -> int:
        """Return how often the function has passed this batch to a processor, including now."""
        count = self._passes[batch_id] = self._passes.get(batch_id, 0) + 1
        return count


def invocation_of(context: Any) -> Invocation:
    """Return the running invocation. Without ``entrypoint``, Lambda's context identifies it."""
    invocation = _current.get(None)
    if invocation is not None and math.isfinite(invocation.timeout_s) == (
        remaining_ms(context) is not None
    ):
        return invocation
    invocation = getattr(_latest, "invocation", None)
    if invocation is None or not invocation.in_lambda or invocation.context is not context:
        invocation = _latest.invocation = Invocation(context)
    return invocation
