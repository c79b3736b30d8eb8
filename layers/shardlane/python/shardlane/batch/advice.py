"""Warns about a processor that works, but probably not as its user intends."""

from __future__ import annotations

import os
from math import inf
from typing import TYPE_CHECKING, Final

from shardlane.batch.state import Batch
from shardlane.clock import elapsed_s
from shardlane.handling.calls import Handler, is_async
from shardlane.handling.parking_limits import IS_OUTAGE_ADVICE
from shardlane.outcome import BatchOutcome

if TYPE_CHECKING:
    from shardlane.policy import OnFailure
    from shardlane.telemetry import FailureLogger

TIME_WARNING_INTERVAL_S = 60.0
"""A consumer that is catching up can end every batch early, which is a warning only this often."""

_IGNORED_POLICY = (
    "FAILURE_POLICY is %r, but the processor has no on_failure argument, so a record that keeps "
    "failing stops its shard. Pass on_failure=failure_policy(os.environ) to follow the variable."
)
_ONE_WORKER = (
    "The handler is async, but workers is not set, so only one call runs at a time. Set workers "
    "to the number of concurrent calls, or pass workers=1 to keep this behavior without a warning."
)


class _Default(int):
    """An integer that can be distinguished from an equal argument."""


DEFAULT_WORKERS: Final[int] = _Default(1)


class Advice:
    """The warnings of one processor. An ignored ``FAILURE_POLICY`` is reported immediately."""

    def __init__(self, logger: FailureLogger, workers: int, on_failure: OnFailure | None) -> None:
        self._logger = logger
        self._warns_of_one_worker = workers is DEFAULT_WORKERS
        self._time_warning_s = -inf
        self._has_named_is_outage = False
        if on_failure is None and (name := os.environ.get("FAILURE_POLICY")) in ("park", "drop"):
            logger.warning(_IGNORED_POLICY, name)

    def check_handler(self, handler: Handler) -> None:
        """Powertools runs all calls of an async handler at once, which its users may expect."""
        if self._warns_of_one_worker and is_async(handler):
            self._warns_of_one_worker = False
            self._logger.warning(_ONE_WORKER)

    def check_errors(self, batch: Batch) -> None:
        """The list of outage errors is never complete, and only the user knows this one."""
        if (name := batch.settlement.unrecognized_class) and not self._has_named_is_outage:
            self._has_named_is_outage = True
            self._logger.warning(IS_OUTAGE_ADVICE % name)

    def warns_of_time(self, batch: Batch, outcome: BatchOutcome) -> bool:
        """Return whether to log an early ending as a warning. Lambda counts it as a failed
        invocation, and hides the ``INFO`` level by default."""
        # Blocked keys are left because of an earlier batch, which has logged its own cause.
        has_other_cause = outcome.failed or outcome.blocked or batch.has_blocked_keys
        if has_other_cause or not outcome.unsettled_positions:
            return False
        now_s = elapsed_s(batch.clock)
        if now_s < self._time_warning_s + TIME_WARNING_INTERVAL_S:
            return False
        self._time_warning_s = now_s
        return True
