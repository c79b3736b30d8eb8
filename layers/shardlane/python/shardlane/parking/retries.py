"""Repeats a call to the parking store until it succeeds or a deadline passes."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import NamedTuple, TypeVar

from shardlane.backoff import Backoff
from shardlane.clock import Clock
from shardlane.errors import StoreUnavailable

T = TypeVar("T")

STORE_BACKOFF = Backoff(20, 2, 1_000)
"""A conflict with another transaction ends within milliseconds."""


class StoreRetries(NamedTuple):
    clock: Clock
    draw: Callable[[], float]
    """Returns a random number in [0, 1) for the jitter."""
    until_s: float | None
    """The deadline on the monotonic clock. None means one attempt: the caller retries."""

    def __call__(self, call: Callable[[], T], *, blocking: bool) -> T:
        """Raise ``StoreUnavailable`` by the deadline, even if a ``blocking`` call hangs."""
        if self.until_s is None:
            return call()
        failures = 0
        while True:
            left_s = self.until_s - self.clock.monotonic_s()
            try:
                return _within(call, left_s) if blocking else call()
            except StoreUnavailable:
                failures += 1
                wait_s = STORE_BACKOFF.wait_ms(failures, self.draw()) / 1000
                if self.clock.monotonic_s() + wait_s >= self.until_s:
                    raise
            self.clock.sleep_s(wait_s)


def _within(call: Callable[[], T], seconds: float) -> T:
    """Run the call on a thread that is abandoned if it takes longer. A late write is harmless,
    because every write that affects records is conditional."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:  # The waiting thread raises it again.
            future.set_exception(error)

    threading.Thread(target=run, name="shardlane-parking", daemon=True).start()
    try:
        return future.result(max(0.0, min(seconds, threading.TIMEOUT_MAX)))
    except TimeoutError:
        raise StoreUnavailable("the parking lot did not respond before the deadline") from None
