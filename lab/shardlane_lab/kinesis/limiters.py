"""Rate limiters that take the time as an argument."""

from __future__ import annotations

import math
from collections import deque
from enum import Enum


class LimiterShape(Enum):
    """How calls per second are counted. AWS does not document this."""

    TOKEN_BUCKET = "token-bucket"
    SLIDING_WINDOW = "sliding-window"
    FIXED_WINDOW = "fixed-window"


class TokenBucket:
    """A bucket of ``burst`` tokens that refills at ``rate_per_s``. Its level can become negative.

    ``allows`` and ``charge`` are separate for two reasons. A call can be subject to several limits,
    and must consume none of them if it is rejected. Also, Lambda's poller is charged without a
    check.

    An amount above ``burst`` is allowed when the bucket is full, and the deficit delays later
    calls. Otherwise, a record above one second's quota could never be written. AWS does not
    document its algorithm. Of those tried, this one fits the published measurement.
    """

    def __init__(self, rate_per_s: float, burst: float) -> None:
        self._rate_per_ms = rate_per_s / 1000.0
        self._burst = burst
        self._tolerance = rate_per_s * 1e-6
        """A margin for rounding errors, so that a call at exactly its due time is allowed. A float
        epoch time in milliseconds is accurate only to a quarter of a microsecond."""
        self._level = burst
        self._at_ms = float("-inf")

    def _refill(self, now_ms: float) -> None:
        if now_ms > self._at_ms:
            new_level = self._level + (now_ms - self._at_ms) * self._rate_per_ms
            self._level = min(self._burst, new_level)
            self._at_ms = now_ms

    def allows(self, now_ms: float, amount: float) -> bool:
        self._refill(now_ms)
        return self._level + self._tolerance >= min(amount, self._burst)

    def charge(self, now_ms: float, amount: float) -> None:
        self._refill(now_ms)
        self._level -= amount

    def ready_ms(self, now_ms: float, amount: float) -> float:
        """Returns the earliest time, not before ``now_ms``, at which ``amount`` is allowed."""
        self._refill(now_ms)
        deficit = min(amount, self._burst) - self._level
        return now_ms + max(0.0, deficit) / self._rate_per_ms


def limiter(rate_per_s: float | None, burst: float | None = None) -> TokenBucket:
    """Creates a bucket. A rate of None is unlimited, and the default burst is one second's
    quota."""
    rate_per_s = math.inf if rate_per_s is None else rate_per_s
    return TokenBucket(rate_per_s, rate_per_s if burst is None else burst)


class WindowLimiter:
    """Allows ``rate_per_s`` in any second (sliding) or in each second of the clock (fixed)."""

    def __init__(self, rate_per_s: float, *, sliding: bool) -> None:
        self._rate_per_s = rate_per_s
        self._sliding = sliding
        self._charges: deque[tuple[float, float]] = deque()
        """The expiry time and the amount of each charge, oldest first."""

    def allows(self, now_ms: float, amount: float) -> bool:
        self._expire(now_ms)
        used_amount = sum(charge for _, charge in self._charges)
        return used_amount + min(amount, self._rate_per_s) <= self._rate_per_s

    def charge(self, now_ms: float, amount: float) -> None:
        self._expire(now_ms)
        start_ms = now_ms if self._sliding else now_ms // 1000 * 1000
        self._charges.append((start_ms + 1000, amount))

    def _expire(self, now_ms: float) -> None:
        while self._charges and self._charges[0][0] <= now_ms:
            self._charges.popleft()
