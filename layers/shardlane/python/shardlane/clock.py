"""Time: the only place in the package that reads a clock or sleeps; an invocation's deadline."""

import math
import os
import time
from typing import Any, NamedTuple, Protocol


class Clock(Protocol):
    """Two readings and one wait; a test or a virtual run brings its own."""

    def monotonic_s(self) -> float:
        """Seconds that never go back, from any origin."""

    def wall_ms(self) -> float:
        """Epoch milliseconds."""

    def sleep_s(self, seconds: float) -> None: ...


class SystemClock:
    """The machine's clocks."""

    skipped_s = 0.0
    """Virtual time that the pytest fixture has let pass between invocations."""

    monotonic_s = staticmethod(time.monotonic)
    sleep_s = staticmethod(time.sleep)

    @staticmethod
    def wall_ms() -> float:
        return time.time() * 1000.0


def elapsed_s(clock: Clock) -> float:
    """Return the monotonic time for state that outlives an invocation."""
    return clock.monotonic_s() + (clock.skipped_s if isinstance(clock, SystemClock) else 0.0)


def epoch_ms(clock: Clock) -> float:
    """Return the same for state that outlives a process."""
    return clock.wall_ms() + (clock.skipped_s * 1000 if isinstance(clock, SystemClock) else 0.0)


MIN_MARGIN_MS, MAX_MARGIN_MS = 500.0, 5_000.0
"""The default margin is a tenth of the invocation's time within these: room for a parking write
and for the runtime to send the answer."""


# Shares of a function's timeout.
FAIR_SHARE = 0.5
"""A record is blamed for running out of time only if it used this share itself."""
WHOLE_SHARE = 0.9
"""A call that starts with this share left has the whole invocation."""
START_SHARE = 0.5
"""A redrive starts calls only within this share. A later one could be cut off by the timeout."""
USABLE_SHARE = 0.9
"""Its calls must be expected to end within this share. The rest is for the commit."""


class Deadline(NamedTuple):
    """Moments of one invocation on the monotonic clock, in seconds; infinite without a time-out."""

    start_s: float
    stop_s: float
    """From here on nothing more starts."""
    leave_s: float
    """From here on nothing that runs is waited for."""
    answer_s: float
    """By now the invocation answers: what overran may be parked until then."""

    end_s: float = math.inf
    """The timeout."""


def has_runtime_api() -> bool:
    """Return whether this process runs in Lambda."""
    return "AWS_LAMBDA_RUNTIME_API" in os.environ


def remaining_ms(context: Any) -> float | None:
    """The time that Lambda's ``context`` says is left; None without a context, or with one that
    does not tell, as tests of handlers pass: an empty class, a mock or Powertools' class."""
    tell = getattr(context, "get_remaining_time_in_millis", None)
    left_ms = None if tell is None else tell()
    if left_ms == 0 and not has_runtime_api():
        # Powertools' LambdaContext is meant for type hints, and always returns 0.
        module = str(getattr(tell, "__module__", ""))
        return None if module.startswith("aws_lambda_powertools.utilities.typing") else left_ms
    return left_ms if isinstance(left_ms, int | float) else None


def deadline_of(context: Any, margin_ms: float | None, now_s: float) -> Deadline:
    """The deadline that Lambda's ``context`` sets; there is none without one that tells its time.

    The margin never takes more than half of the time that is left: a record that is alone in its
    invocation must have a chance. Handlers that run get half of the margin to end.
    """
    left_ms = remaining_ms(context)
    if left_ms is None:
        return Deadline(now_s, math.inf, math.inf, math.inf)
    if margin_ms is None:
        margin_ms = min(MAX_MARGIN_MS, max(MIN_MARGIN_MS, left_ms / 10))
    margin_ms = min(margin_ms, left_ms / 2)
    end_s, margin_s = now_s + left_ms / 1000, margin_ms / 1000
    return Deadline(now_s, end_s - margin_s, end_s - margin_s / 2, end_s - margin_s / 4, end_s)
