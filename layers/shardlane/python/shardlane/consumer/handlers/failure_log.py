"""Logs and counts what happens to the records whose handler failed."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from math import inf

from shardlane.consumer.channel.progress import Delivery
from shardlane.consumer.handlers.retry_warning import RetryWarning
from shardlane.consumer.stats import Counters, Held
from shardlane.handling.transactions import AbortedTransactionLog, is_aborted_transaction
from shardlane.policy import Action, Outcome, Policies, Verdict
from shardlane.support.tracebacks import ErrorText, TracebackLimiter

_log = logging.getLogger("shardlane.consumer.failures")

_WARNING_INTERVAL_S = 10.0


class FailureLog:
    """Logs and counts handler failures on the event loop. Other threads may read ``held``."""

    def __init__(
        self, policies: Policies, counters: Counters, clock_s: Callable[[], float]
    ) -> None:
        self._policies = policies
        self._counters = counters
        self._clock_s = clock_s
        self._held: dict[Delivery, Held] = {}
        self._tracebacks = TracebackLimiter()
        self._next_warning_s: dict[str, float] = {}
        self._transactions = AbortedTransactionLog(_log)
        self.retry_warning = RetryWarning(policies, clock_s)

    @property
    def held(self) -> list[Held]:
        """The records that are retried indefinitely, oldest first."""
        return [held for delivery, held in self._held.copy().items() if not delivery.is_finished]

    def forget_settled(self) -> None:
        self._held = {
            delivery: held for delivery, held in self._held.items() if not delivery.is_finished
        }
        self.retry_warning.forget_finished()

    def report_verdict(self, delivery: Delivery, error: Exception, verdict: Verdict) -> None:
        """Log and count the failure policy's verdict on a record's failed attempt."""
        attempts = f"{delivery.failures} attempt{'s' * (delivery.failures != 1)}"
        level, outcome = logging.ERROR, ""
        if verdict.action is Action.PARK:
            self._counters.parked += 1
            outcome = f"was parked with its key after {attempts}"
        elif verdict.action is Action.DROP:
            self._counters.dropped += 1
            level, outcome = logging.WARNING, "was dropped"
        elif verdict.action is Action.RETRY:
            self._counters.retries += 1
        elif self._track_blocking_record(delivery, delivery.failures, verdict.reason):
            outcome = f"failed after {attempts} and blocks its key until it succeeds"
            self.retry_warning.track_blocking(delivery)
        if outcome:
            details = self._format_details(verdict.reason, error, delivery.first_error)
            _log.log(level, "%s %s: %s", str(delivery), outcome, details)

    def report_call_retry(self, call: Sequence[Delivery], error: Exception, failures: int) -> None:
        """Log and count a failed bulk call that will be repeated."""
        self._counters.failures += 1
        self._counters.retries += 1
        reason = self._policies.reason(error)
        self._track_blocking_record(call[0], failures, reason)
        message = "%s and %d more failed together and will be retried: %s"
        if self._is_warning_due(message):
            _log.warning(
                message, str(call[0]), len(call) - 1, self._format_details(reason, error, None)
            )

    def report_late_failure(self, delivery: Delivery, error: Exception) -> None:
        """Log an error that no policy will report, because the record's shard is closed."""
        message = "%s failed after its lease ended or after a seek, so no policy applies: %s"
        reason = self._policies.reason(error)
        details = self._format_details(reason, error, delivery.first_error)
        has_new_traceback = details != reason
        if self._is_warning_due(message) or has_new_traceback:
            _log.warning(message, str(delivery), details)

    def report_recovery(self, deliveries: Sequence[Delivery], error: ErrorText) -> None:
        """Log and count a successful retry.

        The log level is WARNING, because the failed attempt may have lost data in a buffer that
        several handler calls share.
        """
        self._counters.recovered += len(deliveries)
        message = "%s succeeded on a retry (%d records so far). The first attempt failed with %s"
        self.warn(message, str(deliveries[0]), self._counters.recovered, error.reason)

    def report_aborted_transaction(self, error: Exception) -> None:
        """Log a message if the handler's error shows that its database transaction was aborted."""
        if self._transactions.is_due(now_s := self._clock_s()) and is_aborted_transaction(error):
            self._transactions.write(now_s)

    def warn(self, message: str, *args: object) -> None:
        """Log a warning, unless one with the same format string was logged recently."""
        if self._is_warning_due(message):
            _log.warning(message, *args)

    def _is_warning_due(self, message: str) -> bool:
        if self._clock_s() < self._next_warning_s.get(message, -inf):
            return False
        self._next_warning_s[message] = self._clock_s() + _WARNING_INTERVAL_S
        return True

    def _format_details(self, reason: str, error: Exception, first: ErrorText | None) -> str:
        if isinstance(error, Outcome) or not self._tracebacks.should_log(error, self._clock_s()):
            return reason
        return f"{reason}\n{self._policies.traceback(error, first)}"

    def _track_blocking_record(self, delivery: Delivery, failures: int, reason: str) -> bool:
        """Add or update the record in the list of records that are retried indefinitely.

        Return whether the record was new to the list.
        """
        before = self._held.get(delivery)
        since_s = self._clock_s() if before is None else before.since_s
        self._held[delivery] = Held(
            delivery.shard.shard_id, delivery.sequence_number, failures, since_s, reason
        )
        return before is None
