"""Repeats a call to the parking store until it succeeds or a deadline passes."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar
from typing import NamedTuple, TypeVar

from shardlane.backoff import Backoff
from shardlane.clock import Clock
from shardlane.errors import StoreUnavailable

T = TypeVar("T")

STORE_BACKOFF = Backoff(20, 2, 1_000)
"""A conflict with another transaction ends within milliseconds."""

_NO_RESPONSE = "the parking lot did not respond before the deadline"
_NOT_SENT = "the deadline passed before a request was sent to the parking lot"

abandonment: ContextVar[threading.Event | None] = ContextVar("abandonment", default=None)
"""Within a call that has a deadline, the event that is set when its caller stops waiting."""


def raise_if_abandoned() -> None:
    """A store calls this before it sends anything. Lambda freezes an abandoned thread and resumes
    it in a later invocation, when its write could park a record that has since been handled."""
    if (event := abandonment.get()) is not None and event.is_set():
        raise StoreUnavailable(_NOT_SENT)


class _DeadlinePassed(Exception):
    pass


class StoreRetries(NamedTuple):
    clock: Clock
    draw: Callable[[], float]
    """Returns a random number in [0, 1) for the jitter."""
    until_s: float | None
    """The deadline on the monotonic clock. None means one attempt: the caller retries."""

    def __call__(self, call: Callable[[], T], *, blocking: bool) -> T:
        """Raise ``StoreUnavailable`` by the deadline, even if a ``blocking`` call hangs. Such a
        call never starts after the deadline. Any other call takes no time, so it is tried once."""
        if self.until_s is None:
            return call()
        failures, last_error = 0, ""
        while True:
            left_s = self.until_s - self.clock.monotonic_s()
            try:
                return _within(call, left_s) if blocking else call()
            except _DeadlinePassed as passed:
                raise StoreUnavailable(f"{passed}{last_error}") from None
            except StoreUnavailable as error:
                failures, last_error = failures + 1, f"; last error: {error}"
                wait_s = STORE_BACKOFF.wait_ms(failures, self.draw()) / 1000
                if self.clock.monotonic_s() + wait_s >= self.until_s:
                    raise
            self.clock.sleep_s(wait_s)


def _within(call: Callable[[], T], seconds: float) -> T:
    """Run the call on a thread that is abandoned if it takes longer."""
    if seconds <= 0:
        raise _DeadlinePassed(_NOT_SENT)
    future: Future[T] = Future()
    abandoned = threading.Event()

    def run() -> None:
        abandonment.set(abandoned)
        try:
            raise_if_abandoned()
            future.set_result(call())
        except BaseException as error:  # The waiting thread raises it again.
            future.set_exception(error)

    try:
        threading.Thread(target=run, name="shardlane-parking", daemon=True).start()
        return future.result(min(seconds, threading.TIMEOUT_MAX))
    except TimeoutError:
        raise _DeadlinePassed(_NO_RESPONSE) from None
    finally:
        abandoned.set()
