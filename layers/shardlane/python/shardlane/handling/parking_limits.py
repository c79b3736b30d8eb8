"""Decides whether one more key may be parked.

A record stays in the stream if ``max_parked_keys`` or ``max_new_keys`` is reached, or if the
process has no ``Credit``. One more limit keeps a broken deployment from moving the whole stream
into the lot, from which it would return slowly: while the lot is large and nothing succeeds, a
shard parks only the Kinesis record that blocks it, and only after a wait. That wait is bounded, so
that it uses up neither the mapping's retries nor the stream's retention period.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from typing import NamedTuple

from shardlane.errors import BadRecord, HandlerTimeout, ProcessCrashed
from shardlane.handling.credit import Credit
from shardlane.policy import Park, Policies
from shardlane.record import Record

LARGE_LOT_KEYS = 2_000
"""Scheduled redrives need about three minutes for a lot of this size."""
MAX_BLOCKED_AGE_MS = 2 * 3_600_000
"""An older record does not wait for a large lot."""
RECOUNT_S = 1.0
"""How long a count of the parked keys is used."""

IS_OUTAGE_ADVICE = (
    "Parking has slowed down because every record fails with %s. If that error means that a "
    "dependency is overloaded or unavailable, classify it with the failure policy's is_outage."
)
_TOO_MANY_FAIL = "too many keys are failing"
_LARGE_LOT = (
    f"{_TOO_MANY_FAIL} and {LARGE_LOT_KEYS:,} are parked, so records wait in the stream for up to "
    "two hours (max_new_keys sets another pace)"
)


class Candidate(NamedTuple):
    """A record that its policy would park with its key."""

    record: Record
    error: Exception
    is_outage: bool
    blocker: str | None
    """Names the place at which the shard is blocked, if it cannot advance without this record."""


class ParkingLimits:
    """The limits of one batch or subscription. Several threads may share it.

    Args:
        window_s: The period to which ``max_new_keys`` applies; by default the whole lifetime.
    """

    def __init__(self, policies: Policies, credit: Credit, window_s: float | None) -> None:
        self._max_parked = policies.lot.max_parked_keys if policies.lot is not None else None
        self._max_new = policies.max_new_keys
        self._credit = credit
        self._lock = threading.Lock()
        self._window_s = math.inf if window_s is None else window_s
        self._window_end_s = self._recount_s = -math.inf
        self._new_keys: set[str] = set()
        self._table_count = 0
        self._has_blocker = False
        self._successes = credit.successes
        self._error_classes: set[type] = set()
        """The errors since the last success."""
        self.unrecognized_class = ""
        """The one exception class for which parking has slowed down, if it may be an outage."""

    def objection(
        self, candidate: Candidate, now_ms: float, count_keys: Callable[[int], int]
    ) -> str:
        """Return why the record must stay in the stream. If the result is empty, it is counted.

        ``count_keys`` returns the number of parked keys, up to a limit. It may block.
        """
        record, max_parked, max_new = candidate.record, self._max_parked, self._max_new
        may_wait = (
            max_new is None
            and _is_unexplained(candidate)
            and self._credit.is_short(outage=False)
            and _age_ms(record, now_ms) < MAX_BLOCKED_AGE_MS
        )
        if max_parked is not None or may_wait:
            self._recount(count_keys, max_parked or LARGE_LOT_KEYS)
        with self._lock:
            self._note_error(candidate.error)
            if max_parked is not None and self._table_count >= max_parked:
                return f"max_parked_keys={max_parked} is reached"
            if max_new is not None and not self._admits_new_key(record.order_key, max_new):
                return f"max_new_keys={max_new} is reached"
            is_large = may_wait and self._table_count >= LARGE_LOT_KEYS
            if is_large and not self._has_waited(candidate.blocker):
                return self._slow_down(candidate, _LARGE_LOT)
            if not self._pays(candidate):
                return self._slow_down(candidate, _TOO_MANY_FAIL)
            self._table_count += 1
            return ""

    def _recount(self, count_keys: Callable[[int], int], limit: int) -> None:
        now_s = self._credit.now_s()
        if now_s < self._recount_s:
            return
        count = count_keys(limit)
        with self._lock:
            if now_s >= self._recount_s:  # Otherwise another thread has counted meanwhile.
                self._table_count, self._recount_s = count, self._credit.now_s() + RECOUNT_S

    def _admits_new_key(self, key: str, limit: int) -> bool:
        if (now_s := self._credit.now_s()) >= self._window_end_s:
            self._new_keys.clear()
            self._window_end_s = now_s + self._window_s
        if len(self._new_keys) < limit:
            self._new_keys.add(key)
        return key in self._new_keys

    def _has_waited(self, blocker: str | None) -> bool:
        """Parking any other record would not advance the shard, nor restart its retries."""
        if blocker is None:
            return False
        is_new_delivery, self._has_blocker = not self._has_blocker, True
        return self._credit.has_waited(blocker, is_new_delivery=is_new_delivery)

    def _pays(self, candidate: Candidate) -> bool:
        if self._max_new is not None and not candidate.is_outage:
            return True  # The explicit limit alone sets the pace for bad records.
        return self._credit.spend(
            record_id(candidate.record), outage=candidate.is_outage, reversible=True
        )

    def _note_error(self, error: Exception) -> None:
        if self._successes != self._credit.successes:
            self._successes, self._error_classes = self._credit.successes, set()
        self._error_classes.add(type(error))

    def _slow_down(self, candidate: Candidate, cause: str) -> str:
        if _is_unexplained(candidate) and len(self._error_classes) == 1:
            self.unrecognized_class = type(candidate.error).__name__
        return cause


def record_id(record: Record) -> tuple[str, int]:
    return record.sequence_number, record.sub_sequence_number


def _is_unexplained(candidate: Candidate) -> bool:
    """Return whether the error is known neither as an outage nor as the record's own fault.

    A hang or a crash must not wait either, because it ends the process that measures the wait.
    """
    explained = BadRecord | Park | HandlerTimeout | ProcessCrashed
    return not (candidate.is_outage or isinstance(candidate.error, explained))


def _age_ms(record: Record, now_ms: float) -> float:
    try:
        return now_ms - record.arrival_ms
    except BadRecord:
        return math.inf
