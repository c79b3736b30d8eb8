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
from shardlane.policy import Policies
from shardlane.support.tracebacks import ErrorText, reason_of

_log = logging.getLogger("shardlane.consumer.failures")

_OVERDUE_AFTER_S = 7.5
"""How long a record may fail before the next failure causes a warning. If failures recur at any
fixed interval of up to 15 seconds, the first warning comes within 15 seconds."""
_WARNING_INTERVAL_S = 10.0
_TRACEBACK_INTERVAL_S = 60.0
_CHECK_INTERVAL_S = 1.0
"""The minimum time between two scans of the failing records, of which there can be thousands."""


class _Failure(NamedTuple):
    """A record's latest error, as text, and the time since which the record has been failing."""

    since_s: float
    class_name: str
    error: ErrorText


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
        self._next_check_s = self._next_warning_s = self._next_traceback_s = -inf

    def report_failure(self, delivery: Delivery, error: Exception, began_s: float) -> None:
        """Track a failed attempt that left its record unsettled, and log a warning if one is due.

        ``began_s`` is the time at which the failed call began.
        """
        if delivery in self._blocking:
            return
        text = delivery.first_error
        if text is None or text.unredacted_reason != reason_of(error):
            text = self._policies.to_text(error)
        since_s = self._failures[delivery].since_s if delivery in self._failures else began_s
        self._failures[delivery] = _Failure(since_s, type(error).__name__, text)
        if (now_s := self._clock_s()) < self._next_check_s:
            return
        self._next_check_s = now_s + _CHECK_INTERVAL_S
        self.forget_finished()
        if now_s >= self._next_warning_s and any(
            now_s - failure.since_s >= _OVERDUE_AFTER_S for failure in self._failures.values()
        ):
            self._warn(now_s)

    def report_blocking(self, delivery: Delivery) -> None:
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

    def _warn(self, now_s: float) -> None:
        """Log the record that has been failing the longest.

        An outage error gets a head start, because an outage also delays the retries of bad records.
        """
        delivery, logged = min(
            self._failures.items(),
            key=lambda item: item[1].since_s - _OVERDUE_AFTER_S * item[1].error.is_outage,
        )
        details = logged.error.reason
        if now_s >= self._next_traceback_s:
            self._next_traceback_s = now_s + _TRACEBACK_INTERVAL_S
            details += f"\n{logged.error.traceback}"
        self._next_warning_s = now_s + _WARNING_INTERVAL_S
        _log.warning("%s failed and will be retried: %s", str(delivery), details)
        # Forget the records with this class of error until they fail again. Otherwise, the warning
        # could repeat an error that has ended, and never name another one.
        self._failures = {
            other: failure
            for other, failure in self._failures.items()
            if failure.class_name != logged.class_name
        }
