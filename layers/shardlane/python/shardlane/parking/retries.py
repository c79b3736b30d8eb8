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
"""The backoff between attempts of a store call. It starts short, because a conflict with another
transaction ends within milliseconds."""

_NO_RESPONSE_MESSAGE = "the parking lot did not respond before the deadline"
_NOT_SENT_MESSAGE = "the deadline passed before a request was sent to the parking lot"

abandonment: ContextVar[threading.Event | None] = ContextVar("abandonment", default=None)
"""The event that is set when the caller stops waiting for the current store call. It is None
outside a call that has a deadline."""


def raise_if_abandoned() -> None:
    """Raise ``StoreUnavailable`` if the caller has stopped waiting for the current store call.

    A store calls this function before it sends anything. Lambda freezes a thread that is left
    running, and resumes it in a later invocation. Without this check, that thread could park a
    record that has since been handled.
    """
    if (event := abandonment.get()) is not None and event.is_set():
        raise StoreUnavailable(_NOT_SENT_MESSAGE)


class _DeadlinePassed(Exception):
    pass


class StoreRetries(NamedTuple):
    clock: Clock
    draw: Callable[[], float]
    """A function that returns a random number in [0, 1) for the jitter."""
    until_s: float | None
    """The deadline on the monotonic clock. If it is None, each call is attempted once, and retrying
    is left to the caller."""

    def __call__(self, call: Callable[[], T], *, blocking: bool) -> T:
        """Return the result of ``call``, and retry it while it raises ``StoreUnavailable``. Raise
        that error at the deadline at the latest. Raise any other error immediately.

        A ``blocking`` call never starts after the deadline, and is abandoned if it hangs. A
        non-blocking call takes no time, so it is attempted once even after the deadline.
        """
        if self.until_s is None:
            return call()
        failures, last_error = 0, ""
        while True:
            left_s = self.until_s - self.clock.monotonic_s()
            try:
                return _call_with_timeout(call, left_s) if blocking else call()
            except _DeadlinePassed as deadline_error:
                raise StoreUnavailable(f"{deadline_error}{last_error}") from None
            except StoreUnavailable as error:
                failures, last_error = failures + 1, f"; last error: {error}"
                wait_s = STORE_BACKOFF.wait_ms(failures, self.draw()) / 1000
                if self.clock.monotonic_s() + wait_s >= self.until_s:
                    raise
            self.clock.sleep_s(wait_s)


def _call_with_timeout(call: Callable[[], T], seconds: float) -> T:
    """Run the call on a new thread, and abandon that thread if it takes more than ``seconds``."""
    if seconds <= 0:
        raise _DeadlinePassed(_NOT_SENT_MESSAGE)
    future: Future[T] = Future()
    abandoned = threading.Event()

    def run(future: Future[T]) -> None:
        abandonment.set(abandoned)
        try:
            raise_if_abandoned()
            future.set_result(call())
        except BaseException as error:  # The waiting thread re-raises the error.
            future.set_exception(error)
        del future

    try:
        threading.Thread(target=run, args=(future,), name="shardlane-parking", daemon=True).start()
        return future.result(min(seconds, threading.TIMEOUT_MAX))
    except TimeoutError:
        raise _DeadlinePassed(_NO_RESPONSE_MESSAGE) from None
    finally:
        abandoned.set()
        # Both threads delete the future, whose error would form a reference cycle with their
        # frames. The cycle would also keep the failed call of the record that is being parked.
        del future
