"""Decides whether one more key may be parked.

A record stays in the stream if ``max_parked_keys`` or ``max_new_keys`` is reached, or for one of
two default limits. The first is the ``Credit`` of the process. The second keeps a broken deployment
from moving the whole stream into the lot, from which it would return slowly: in a long run of
failures, a process parks no new key once all shards together have parked a large lot since its last
success. ``blockers`` bounds the wait for both, unless the error is an outage.
"""

from __future__ import annotations

import math
import threading
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from shardlane.errors import BadRecord, HandlerTimeout, ProcessCrashed
from shardlane.handling.blockers import Blocker, Blockers
from shardlane.handling.credit import Credit
from shardlane.handling.room import Room
from shardlane.policy import Park, Policies
from shardlane.record import Record

if TYPE_CHECKING:
    from shardlane.parking.lot import OpenLot

LARGE_LOT_KEYS = 2_000
"""Scheduled redrives need about three minutes for a lot of this size."""
SAMPLE_KEYS = 200
"""The recently parked keys are estimated from this many, with a standard error of 7%."""
MIN_RECENT_SHARE = 0.85
"""The estimate must reach this share of a large lot, which allows for two standard errors."""
RECENT_MS = 3_600_000
"""Keys that were parked this long before a record arrived belong to another incident."""
MAX_BLOCKED_AGE_MS = 2 * 3_600_000
"""An older record does not wait for a large lot."""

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
    blocker: Blocker | None
    """None if parking this record would not advance its shard."""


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
        self._window_end_s = -math.inf
        self._new_keys: set[str] = set()
        self._below_max = Room(credit.now_s)
        self._below_large = Room(credit.now_s)
        self._blockers = Blockers(credit.now_s)
        self._successes = credit.successes
        self._error_classes: set[type] = set()
        """The errors since the last success."""
        self.unrecognized_class = ""
        """The one exception class for which parking has slowed down, if it may be an outage."""

    def objection(self, candidate: Candidate, lot: OpenLot) -> str:
        """Return why the record must stay in the stream. If the result is empty, it is counted.

        This may block on the table.
        """
        max_parked, max_new = self._max_parked, self._max_new
        self._note_error(candidate.error)
        if max_parked and self._below_max.is_full(lambda: max_parked - lot.count_keys(max_parked)):
            return f"max_parked_keys={max_parked} is reached"
        if max_new is not None and not self._admits_new_key(candidate.record.order_key, max_new):
            return f"max_new_keys={max_new} is reached"
        cause = self._default_objection(candidate, lot)
        if cause and not self._has_waited(candidate, lot):
            return self._slow_down(candidate, cause)
        self._below_max.take()
        self._below_large.take()
        return ""

    def _default_objection(self, candidate: Candidate, lot: OpenLot) -> str:
        if self._max_new is not None and not candidate.is_outage:
            return ""  # The explicit limit alone sets the pace for bad records.
        if self._is_lot_large(candidate, lot):
            return _LARGE_LOT
        id_, is_outage = record_id(candidate.record), candidate.is_outage
        return "" if self._credit.spend(id_, outage=is_outage, reversible=True) else _TOO_MANY_FAIL

    def _is_lot_large(self, candidate: Candidate, lot: OpenLot) -> bool:
        credit = self._credit
        if not (credit.is_in_long_run and is_unexplained(candidate.error, candidate.is_outage)):
            return False
        now_ms = lot.clock.wall_ms()
        if (age_ms := _age_ms(candidate.record, now_ms)) >= MAX_BLOCKED_AGE_MS:
            return False
        span_ms = min(1000 * (credit.now_s() - credit.succeeded_s), max(0.0, age_ms) + RECENT_MS)
        return self._below_large.is_full(partial(_room_below_large, lot, now_ms - span_ms))

    def _has_waited(self, candidate: Candidate, lot: OpenLot) -> bool:
        if candidate.blocker is None or candidate.is_outage:
            return False
        return self._blockers.has_waited(candidate.record, candidate.blocker, lot)

    def _admits_new_key(self, key: str, limit: int) -> bool:
        with self._lock:
            if (now_s := self._credit.now_s()) >= self._window_end_s:
                self._new_keys.clear()
                self._window_end_s = now_s + self._window_s
            if len(self._new_keys) < limit:
                self._new_keys.add(key)
            return key in self._new_keys

    def _note_error(self, error: Exception) -> None:
        with self._lock:
            if self._successes != self._credit.successes:
                self._successes, self._error_classes = self._credit.successes, set()
                self._below_large = Room(self._credit.now_s)  # The count starts at a success.
            self._error_classes.add(type(error))

    def _slow_down(self, candidate: Candidate, cause: str) -> str:
        with self._lock:
            if (
                is_unexplained(candidate.error, candidate.is_outage)
                and len(self._error_classes) == 1
            ):
                self.unrecognized_class = type(candidate.error).__name__
        return cause


def _room_below_large(lot: OpenLot, since_ms: float) -> float:
    """Return how many more keys may be parked. A sample is cheap, but only a count can refuse."""
    recent = lot.first_page(SAMPLE_KEYS).estimate_since(since_ms)
    room = MIN_RECENT_SHARE * LARGE_LOT_KEYS - recent
    return room if room > 0 else LARGE_LOT_KEYS - lot.count_keys(LARGE_LOT_KEYS)


def record_id(record: Record) -> tuple[str, int]:
    return record.sequence_number, record.sub_sequence_number


def is_unexplained(error: Exception, is_outage: bool) -> bool:
    """Return whether the error is known neither as an outage nor as the record's own fault.

    A hang or a crash must not wait either, because each delivery would end a process.
    """
    explained = BadRecord | Park | HandlerTimeout | ProcessCrashed
    return not (is_outage or isinstance(error, explained))


def _age_ms(record: Record, now_ms: float) -> float:
    try:
        return now_ms - record.arrival_ms
    except BadRecord:
        return math.inf
