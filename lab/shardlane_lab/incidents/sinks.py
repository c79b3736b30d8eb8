"""Simulated downstream services that throttle, respond slowly or fail intermittently.

A sink is called once for each record, with the virtual time. It raises the error that a client
would raise, or returns the seconds that the request takes in addition to the handler's own time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random

Sink = Callable[[float], float]
SinkFactory = Callable[[Random], Sink]
"""Creates the sink of one run."""


class TooManyRequests(Exception):
    status_code = 429


class Unavailable(Exception):
    status_code = 503


def healthy() -> SinkFactory:
    return lambda random: lambda now_s: 0.0


def token_bucket(per_s: float) -> SinkFactory:
    """Returns a factory of sinks that accept ``per_s`` records per second, with a burst of up to
    one second's capacity."""

    def create(random: Random) -> Sink:
        tokens, filled_s = per_s, 0.0

        def call(now_s: float) -> float:
            nonlocal tokens, filled_s
            if now_s > filled_s:  # The clocks of two processes can differ by a time slice.
                tokens, filled_s = min(per_s, tokens + (now_s - filled_s) * per_s), now_s
            if tokens < 1:
                raise TooManyRequests
            tokens -= 1
            return 0.0

        return call

    return create


def fixed_windows(per_s: int) -> SinkFactory:
    """Returns a factory of sinks that accept only the first ``per_s`` records of each second."""

    def create(random: Random) -> Sink:
        accepted_counts, offset_s = Counter[int](), random.random()

        def call(now_s: float) -> float:
            second = int(now_s + offset_s)
            if accepted_counts[second] >= per_s:
                raise TooManyRequests
            accepted_counts[second] += 1
            return 0.0

        return call

    return create


def random_errors(share: float) -> SinkFactory:
    """Returns a factory of sinks that reject a random ``share`` of all records."""

    def create(random: Random) -> Sink:
        def call(now_s: float) -> float:
            if random.random() < share:
                raise Unavailable
            return 0.0

        return call

    return create


def slow_responses(share: float, seconds: float) -> SinkFactory:
    """Returns a factory of sinks that take ``seconds`` for a random ``share`` of all records."""
    return lambda random: lambda now_s: seconds if random.random() < share else 0.0


def flapping(down_s: float, period_s: float) -> SinkFactory:
    """Returns a factory of sinks that refuse connections for ``down_s`` in every ``period_s``."""
    return lambda random: _build_periodic_sink(down_s, period_s, random.uniform(0, period_s))


def down_every_minute(down_s: float) -> SinkFactory:
    """Returns a factory of sinks that refuse connections for ``down_s`` in every minute. Each
    outage starts at the same moment as a scheduled redrive."""
    return lambda random: _build_periodic_sink(down_s, 60, 0)


def _build_periodic_sink(down_s: float, period_s: float, offset_s: float) -> Sink:
    def call(now_s: float) -> float:
        if (now_s + offset_s) % period_s < down_s:
            raise ConnectionRefusedError("connection refused")
        return 0.0

    return call
