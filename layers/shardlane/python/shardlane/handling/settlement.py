"""Decides what happens to a record that fails, for Lambda batches and for the worker."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Protocol

from shardlane.errors import BadRecord, ParkingError, ProcessCrashed
from shardlane.handling.limits.max_wait import BlockedDeliveries, BlockingRecord
from shardlane.handling.limits.parking_limits import Candidate, ParkingLimits, is_unexplained
from shardlane.handling.limits.parking_limits import record_id as record_id
from shardlane.handling.limits.state import LimitState
from shardlane.handling.rules import DropLimit
from shardlane.policy import Action, Policies, Verdict
from shardlane.record import Record

if TYPE_CHECKING:
    from shardlane.parking.keys import ParkedKey
    from shardlane.parking.lot import Lookup, OpenLot, Settled

    class KeySet(Protocol):
        """The keys that a caller knows or assumes to be parked."""

        def add(self, key: str, /) -> None: ...
        def discard(self, key: str, /) -> None: ...
        def __contains__(self, key: str, /) -> bool: ...
        def __len__(self) -> int: ...


LATE_MS = 30_000
"""A record that is alone in its batch and older than this may have been isolated by bisecting."""
MAX_CRASHES = 2
"""After this many attempts that never ended, a record is parked without another one."""


def is_late(record: Record, now_ms: float) -> bool:
    """Return whether attempts must be counted if this record is alone in its batch."""
    try:
        return now_ms - record.arrival_ms > LATE_MS
    except BadRecord:
        return True


class Settlement:
    """Decides whether a handler is called, and what its failure means.

    There is one per batch or subscription, and several threads may share it. Methods that use the
    parking lot block, and raise its ``ParkingError``.

    Args:
        draw: Returns a random number in [0, 1).
        limit_state: The state of the process, which outlives a batch.
        parked_keys: The keys whose records are parked instead of handled.
        window_s: The period to which the limits per batch apply; by default the whole lifetime.
        drops: A limit to share with other batches of the same delivery.
        blocked_deliveries: The same for the count of that delivery.
    """

    def __init__(
        self,
        policies: Policies,
        lot: OpenLot | None,
        *,
        draw: Callable[[], float],
        limit_state: LimitState,
        parked_keys: KeySet | None = None,
        window_s: float | None = None,
        drops: DropLimit | None = None,
        blocked_deliveries: BlockedDeliveries | None = None,
    ) -> None:
        self.policies = policies
        self.lot = lot
        self.draw = draw
        self.limit_state = limit_state
        self.parked_keys: KeySet = set[str]() if parked_keys is None else parked_keys
        self._drops = drops or DropLimit(policies, limit_state, window_s)
        self._lock = threading.Lock()
        self._limits = ParkingLimits(
            policies,
            limit_state,
            blocked_deliveries or BlockedDeliveries(limit_state.blocked_times),
            window_s,
        )
        self._found: Lookup | None = None
        self._quotas: dict[ParkedKey, int] = {}
        self.has_replays = False
        """Whether an earlier delivery had already parked one of the records."""

    # --- before the handler -----------------------------------------------------------------

    def look_up(self, keys: Iterable[str]) -> Lookup:
        """Read which of a batch's keys are parked. No handler may start before this succeeds."""
        assert self.lot is not None
        found = self.lot.look_up(keys)
        for key in found.keys:
            self.parked_keys.add(key)
        self._found = found
        return found

    @property
    def notes(self) -> Mapping[str, int]:
        """The names of the notes that ``look_up`` has seen, with the time of each."""
        return {} if self._found is None else self._found.notes

    @property
    def parked_count(self) -> int | None:
        """The number of parked keys, if ``look_up`` has seen all of them."""
        return None if self._found is None or self._found.truncated else len(self.parked_keys)

    def start(self, records: Sequence[Record]) -> Settled:
        """Park records behind their parked key. If the result says that the key was lifted, the
        remaining records must be handled."""
        from shardlane.parking.keys import DRAIN_FACTOR

        assert self.lot is not None  # Only a policy with a lot parks keys.
        settled, key = self.lot.park_behind(records), records[0].order_key
        seen = None if self._found is None else self._found.keys.get(key)
        if settled.has_replays:
            self.has_replays = True
        if settled.lifted:
            self.parked_keys.discard(key)
        elif seen is not None and seen.holder is None:
            with self._lock:
                self._quotas[seen] = self._quotas.get(seen, 0) + DRAIN_FACTOR * len(settled.indexes)
        return settled

    def drain_quotas(self) -> dict[ParkedKey, int]:
        """Return how many records of each key may be redriven after this batch."""
        with self._lock:
            return dict(self._quotas)

    def begin_attempt(
        self, record: Record, *, hold_ms: float = 0, holder: str = ""
    ) -> Verdict | None:
        """Count an attempt that may kill the process. Return None if the handler is to be
        called, or the verdict on a record that has killed it too often."""
        if not self._counts_attempts:
            return None
        assert self.lot is not None
        try:
            crashes = self.lot.count_attempt(record) - 1
        except ParkingError:
            return None  # A table that rejects writes must not block a healthy record.
        if crashes < MAX_CRASHES:
            return None
        # A stale count must never lose a record, so it is parked even under a policy that drops.
        error = ProcessCrashed()
        verdict = Verdict(Action.PARK, self.policies.reason(error))
        blocking_record = BlockingRecord(record.sequence_number)
        with self._within_limits(record, error, verdict, blocking_record) as verdict:
            if verdict.action is Action.PARK:
                verdict = self._park(record, verdict, crashes, "", hold_ms, holder)
        # If a limit keeps the record in the stream, it must run again: the cause may be fixed.
        self.end_attempt(record)
        return verdict

    def end_attempt(self, record: Record, until_s: float | None = None) -> None:
        """Note that the process survived the attempt."""
        if self._counts_attempts:
            assert self.lot is not None
            with suppress(ParkingError):
                (self.lot if until_s is None else self.lot.until(until_s)).clear_attempts(record)

    @property
    def _counts_attempts(self) -> bool:
        return self.lot is not None and self.policies.of(ProcessCrashed()).action is not Action.STOP

    # --- after the handler ------------------------------------------------------------------

    def finish(
        self,
        record: Record,
        error: Exception,
        attempts: int,
        *,
        last: bool = False,
        first_error: Exception | None = None,
        hold_ms: float = 0,
        holder: str = "",
        batch_keys: int = 0,
        blocking_record: BlockingRecord | None = None,
    ) -> Verdict:
        """Decide on a record after its failed attempt number ``attempts``, and park it if that is
        the verdict. ``last`` means that there is no time for another attempt. ``batch_keys`` is
        the number of different keys in the batch. ``Candidate`` describes ``blocking_record``.

        ``hold_ms`` is for a key with an earlier record whose effects are not durable until the
        function returns. It keeps redrives away until the hold, named ``holder``, is released. If
        the function fails, it lasts while the batch is retried and parks that record in front.
        A record that cannot get its named hold is deferred to the next delivery.
        """
        verdict = self.policies.judge(error, attempts, self.draw(), last=last, first=first_error)
        if attempts == 1 and is_unexplained(error, verdict.outage):
            self.limit_state.history.record_failure(record_id(record))
        if verdict.action is Action.RETRY:
            if attempts == 1 and self.policies.is_outage(error):
                self.limit_state.credit.retrying(record_id(record))
        elif verdict.action is Action.DROP:
            cause = self._drops.objection(record_id(record), record.order_key, error, batch_keys)
            if cause:
                return _kept(verdict, f"Not dropped: {cause}")._replace(needs_successes=True)
        if verdict.action is not Action.PARK:
            return verdict
        with self._within_limits(record, error, verdict, blocking_record) as verdict:
            if verdict.action is not Action.PARK:
                return verdict
            traceback = self.policies.traceback(error, first_error)
            return self._park(record, verdict, attempts, traceback, hold_ms, holder)

    def batch_holds(self) -> dict[str, ParkedKey]:
        """Return the keys with a batch's hold that ``look_up`` has seen or were parked here."""
        seen = () if self._found is None else self._found.keys.values()
        created = () if self.lot is None else self.lot.held
        return {key.key: key for key in (*seen, *created) if key.holder and key.has_batch_hold}

    @property
    def found_keys(self) -> Iterable[ParkedKey]:
        """Every parked key that ``look_up`` has seen, including keys that are not in the batch."""
        return () if self._found is None else self._found.keys.values()

    def seen_keys(self, names: Iterable[str]) -> list[ParkedKey]:
        """Return those of these keys that ``look_up`` has found parked."""
        seen = {} if self._found is None else self._found.keys
        return [seen[name] for name in seen.keys() & names] if seen else []

    @property
    def unrecognized_class(self) -> str:
        """The one exception class for which parking has slowed down, if it may be an outage."""
        return self._limits.unrecognized_class

    @contextmanager
    def _within_limits(
        self,
        record: Record,
        error: Exception,
        verdict: Verdict,
        blocking_record: BlockingRecord | None,
    ) -> Iterator[Verdict]:
        """Yield the verdict to park, or ``STOP`` if a limit forbids it."""
        assert self.lot is not None  # A policy that parks has a lot.
        candidate = Candidate(record, error, verdict.outage, blocking_record)
        with self._limits.objection(candidate, self.lot) as cause:
            yield _kept(verdict, f"Not parked: {cause}") if cause else verdict

    def _park(
        self,
        record: Record,
        verdict: Verdict,
        attempts: int,
        traceback: str,
        hold_ms: float,
        holder: str,
    ) -> Verdict:
        # Imported here because most functions never park.
        from shardlane.parking.stores import First

        assert self.lot is not None  # A policy that parks has a lot.
        # The key is marked first. Even without a response it may be parked now, and its later
        # records must not overtake this one.
        self.parked_keys.add(record.order_key)
        failure = (verdict.reason, attempts, traceback)
        if self.lot.park_first(record, *failure, hold_ms, holder) is not First.KEY_IS_PARKED:
            return verdict
        if hold_ms and holder:  # Another writer has parked the key, so it lacks this batch's hold.
            self.parked_keys.discard(record.order_key)
            reason = f"Not parked yet: another invocation has just parked its key. {verdict.reason}"
            return Verdict(Action.STOP, reason, is_deferred=True)
        if self.lot.park_behind([record], *failure).indexes:
            return verdict
        self.parked_keys.discard(record.order_key)  # It was lifted between the two writes.
        return Verdict(Action.RETRY, verdict.reason)


def _kept(verdict: Verdict, cause: str) -> Verdict:
    reason = f"{cause}. {verdict.reason}"
    return verdict._replace(action=Action.STOP, reason=reason, too_many_fail=True)
