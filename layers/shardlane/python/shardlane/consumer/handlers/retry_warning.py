"""Warns of records that keep failing without an outcome.

A record's error is normally logged with its outcome: the record is parked, is dropped, succeeds on
a retry, or starts to block its key. However, new records start before retries. While failed calls
keep the lanes busy, no record may reach its last attempt, so the log would never name the error.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from math import inf
from typing import NamedTuple

from shardlane.consumer.channel.progress import Delivery
from shardlane.policy import Outcome, Policies
from shardlane.support.tracebacks import ErrorText, build_traceback_key, reason_of

_log = logging.getLogger("shardlane.consumer.failures")

_OVERDUE_AFTER_S = 7.5
"""How long a record may fail before the next failure causes a warning. If failures recur at any
fixed interval of up to 15 seconds, the first warning comes within 15 seconds."""
_WARNING_INTERVAL_S = 10.0
_TRACEBACK_INTERVAL_S = 60.0
_CLEANUP_INTERVAL_S = 1.0
"""How often failures remove the finished records, whose payloads would otherwise accumulate."""


class _Failure(NamedTuple):
    """A record's latest error, as text, and the time since which the record has been failing."""

    since_s: float
    kind: int
    """Identifies the error's class, the code that raised it, and whether it is an outage."""
    error: ErrorText

    def is_overdue(self, now_s: float) -> bool:
        return now_s >= self.since_s + _OVERDUE_AFTER_S


class RetryWarning:
    """Tracks the records that have failed without an outcome, and periodically logs one of them.

    It runs on the event loop. Its limits are separate from those of the other log lines, so that
    the line with a record's outcome keeps its traceback.
    """

    def __init__(self, policies: Policies, clock_s: Callable[[], float]) -> None:
        self._policies = policies
        self._clock_s = clock_s
        self._failures: dict[Delivery, _Failure] = {}
        self._blocking: set[Delivery] = set()
        self._oldest_s = inf
        """The earliest ``since_s``. Its record may have had its outcome since the last cleanup."""
        self._warnings = 0
        self._next_cleanup_s = self._next_warning_s = self._next_traceback_s = -inf

    def track_failure(self, delivery: Delivery, error: Exception, began_s: float) -> None:
        """Track a failed attempt that began at ``began_s`` and left its record unsettled."""
        if delivery in self._blocking:
            return
        text = delivery.first_error
        if text is None or text.unredacted_reason != reason_of(error):
            text = self._policies.to_text(error)
        if isinstance(error, Outcome):
            text = text._replace(traceback="")  # Its cause can quote the payload.
        since_s = self._failures[delivery].since_s if delivery in self._failures else began_s
        kind = hash((build_traceback_key(error), text.is_outage))
        self._failures[delivery] = _Failure(since_s, kind, text)
        self._oldest_s = min(self._oldest_s, since_s)

    def track_blocking(self, delivery: Delivery) -> None:
        """Ignore a record's failures from now on, because it was logged as blocking its key."""
        self._blocking.add(delivery)
        self._failures.pop(delivery, None)

    def forget_finished(self) -> None:
        self._blocking = {delivery for delivery in self._blocking if not delivery.is_finished}
        self._failures = {
            delivery: failure
            for delivery, failure in self._failures.items()
            if not delivery.is_finished
        }
        self._oldest_s = min((failure.since_s for failure in self._failures.values()), default=inf)
        self._next_cleanup_s = self._clock_s() + _CLEANUP_INTERVAL_S

    def warn_if_due(self) -> None:
        """Log a warning if a record is overdue. Call this after tracking a call's failures."""
        now_s = self._clock_s()
        if now_s >= self._next_cleanup_s or self._is_due(now_s):
            self.forget_finished()
        if not self._is_due(now_s):
            return
        delivery, chosen = self._choose_failure(now_s)
        details = chosen.error.reason
        if chosen.error.traceback and now_s >= self._next_traceback_s:
            self._next_traceback_s = now_s + _TRACEBACK_INTERVAL_S
            details += f"\n{chosen.error.traceback}"
        _log.warning("%s failed and will be retried: %s", str(delivery), details)
        self._warnings += 1
        self._next_warning_s = now_s + _WARNING_INTERVAL_S
        # Forget the records with this kind of error until they fail again. Otherwise, the warning
        # could repeat an error that has ended, and never name another one.
        self._failures = {
            other: failure
            for other, failure in self._failures.items()
            if failure.kind != chosen.kind
        }

    def _is_due(self, now_s: float) -> bool:
        return now_s >= max(self._next_warning_s, self._oldest_s + _OVERDUE_AFTER_S)

    def _choose_failure(self, now_s: float) -> tuple[Delivery, _Failure]:
        """Return a record with the kind of error that has gone unlogged the longest.

        An outage gets a head start, because it also delays the retries of bad records. The messages
        of one kind take turns, because an application can wrap all its errors in one class.
        """
        first = min(
            self._failures.values(),
            key=lambda failure: failure.since_s - _OVERDUE_AFTER_S * failure.error.is_outage,
        )
        by_reason = {
            failure.error.reason: (delivery, failure)
            for delivery, failure in self._failures.items()
            if failure is first or (failure.kind == first.kind and failure.is_overdue(now_s))
        }
        return list(by_reason.values())[self._warnings % len(by_reason)]
