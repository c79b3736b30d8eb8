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
    """``burst`` at once, refilled at ``rate_per_s``; a charge may take the level below zero.

    ``allows`` and ``charge`` are apart because a call may have to pass several limits, and a
    refused call uses up none of them; and because Lambda's poller is charged without being asked.

    An amount over ``burst`` passes when the bucket is full, and its debt holds up what follows:
    otherwise a record larger than a second's worth could never be written. AWS does not say how it
    counts; of the shapes tried, this one fits the published measurement.
    """

    def __init__(self, rate_per_s: float, burst: float) -> None:
        self._rate_per_ms = rate_per_s / 1000.0
        self._burst = burst
        self._tolerance = rate_per_s * 1e-6
        """An epoch in milliseconds, as a float, is exact to a quarter of a microsecond: a call at
        the very moment its turn comes must pass."""
        self._level = burst
        self._at_ms = float("-inf")

    def _refill(self, now_ms: float) -> None:
        if now_ms > self._at_ms:
            grown = self._level + (now_ms - self._at_ms) * self._rate_per_ms
            self._level = min(self._burst, grown)
            self._at_ms = now_ms

    def allows(self, now_ms: float, amount: float) -> bool:
        self._refill(now_ms)
        return self._level + self._tolerance >= min(amount, self._burst)

    def charge(self, now_ms: float, amount: float) -> None:
        self._refill(now_ms)
        self._level -= amount

    def ready_ms(self, now_ms: float, amount: float) -> float:
        """The earliest time from ``now_ms`` on at which ``amount`` is allowed."""
        self._refill(now_ms)
        missing = min(amount, self._burst) - self._level
        return now_ms + max(0.0, missing) / self._rate_per_ms


def limiter(rate_per_s: float | None, burst: float | None = None) -> TokenBucket:
    """``rate_per_s`` None is no limit, ``burst`` None is one second's worth."""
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
        used = sum(charged for _, charged in self._charges)
        return used + min(amount, self._rate_per_s) <= self._rate_per_s

    def charge(self, now_ms: float, amount: float) -> None:
        self._expire(now_ms)
        start_ms = now_ms if self._sliding else now_ms // 1000 * 1000
        self._charges.append((start_ms + 1000, amount))

    def _expire(self, now_ms: float) -> None:
        while self._charges and self._charges[0][0] <= now_ms:
            self._charges.popleft()
