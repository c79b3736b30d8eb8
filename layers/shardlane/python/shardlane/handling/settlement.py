"""Decides what happens to a record that fails, for Lambda batches and for the worker."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Protocol

from shardlane.errors import BadRecord, ParkingError, ProcessCrashed
from shardlane.handling.limits.max_wait import BlockedDeliveries, BlockingRecord
from shardlane.handling.limits.parking_limits import Candidate, ParkingLimits, is_unexplained_error
from shardlane.handling.limits.parking_limits import record_id as record_id
from shardlane.handling.limits.state import LimitState
from shardlane.handling.rules import DropLimit
from shardlane.policy import Action, Policies, Verdict
from shardlane.record import Record
from shardlane.support.tracebacks import ErrorText

if TYPE_CHECKING:
    from shardlane.parking.keys import ParkedKey
    from shardlane.parking.lot import Lookup, OpenLot, Settled

    class KeySet(Protocol):
        """The keys that a caller knows or assumes to be parked."""

        def add(self, key: str, /) -> None: ...
        def discard(self, key: str, /) -> None: ...
        def __contains__(self, key: str, /) -> bool: ...
        def __len__(self) -> int: ...


LATE_RECORD_AGE_MS = 30_000
"""The age above which a record that is alone in its batch may have been isolated by Lambda's
bisecting."""
MAX_CRASHES = 2
"""The number of crashed attempts after which a record is parked without another attempt."""


def is_late(record: Record, now_ms: float) -> bool:
    """Return whether the record is older than ``LATE_RECORD_AGE_MS``, or has no valid arrival time.

    If such a record is alone in its batch, its attempts are counted to detect crashes.
    """
    try:
        return now_ms - record.arrival_ms > LATE_RECORD_AGE_MS
    except BadRecord:
        return True


class Settlement:
    """Decides whether a record reaches its handler, and what happens to it if the handler fails.

    Each batch or subscription has one instance, which several threads may share. Methods that use
    the parking lot block, and can raise ``ParkingError``.

    Args:
        draw: Returns a random number in [0, 1).
        limit_state: The state of the process, which outlives a batch.
        parked_keys: The keys whose records are parked instead of handled.
        window_s: The period to which the per-batch limits apply; by default this object's lifetime.
        drops: The drop limit, if it is shared with other batches of the same delivery.
        blocked_deliveries: The count of blocked deliveries, if it is shared with those batches.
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
        self._lookup: Lookup | None = None
        self._quotas: dict[ParkedKey, int] = {}
        self.has_replays = False
        """Whether an earlier delivery had already parked one of this batch's records."""

    # --- before the handler -----------------------------------------------------------------

    def look_up(self, keys: Iterable[str]) -> Lookup:
        """Read which of a batch's keys are parked. No handler may start before this succeeds."""
        assert self.lot is not None
        lookup = self.lot.look_up(keys)
        for key in lookup.keys:
            self.parked_keys.add(key)
        self._lookup = lookup
        return lookup

    @property
    def notes(self) -> Mapping[str, int]:
        """The names of the notes that ``look_up`` found, each with the time when it was written."""
        return {} if self._lookup is None else self._lookup.notes

    @property
    def parked_count(self) -> int | None:
        """The number of parked keys, or None unless ``look_up`` has listed all of them."""
        return None if self._lookup is None or self._lookup.truncated else len(self.parked_keys)

    def start(self, records: Sequence[Record]) -> Settled:
        """Park records behind the earlier records of their parked key.

        If the result reports that the key was lifted, the caller must handle the remaining records.
        """
        from shardlane.parking.keys import REDRIVEN_PER_PARKED_RECORD

        assert self.lot is not None  # A key cannot be parked without a parking lot.
        settled, key = self.lot.park_behind(records), records[0].order_key
        seen = None if self._lookup is None else self._lookup.keys.get(key)
        if settled.has_replays:
            self.has_replays = True
        if settled.lifted:
            self.parked_keys.discard(key)
        elif seen is not None and seen.holder is None:
            with self._lock:
                self._quotas[seen] = self._quotas.get(seen, 0) + REDRIVEN_PER_PARKED_RECORD * len(
                    settled.indexes
                )
        return settled

    def get_redrive_quotas(self) -> dict[ParkedKey, int]:
        """Return how many records of each key may be redriven after this batch."""
        with self._lock:
            return dict(self._quotas)

    def begin_attempt(
        self, record: Record, *, hold_ms: float = 0, holder: str = ""
    ) -> Verdict | None:
        """Count an attempt in the parking table, so that a crash of the process can be detected.

        Return None if the handler should be called. Return a verdict instead if the record has
        already crashed the process too often.
        """
        if not self._counts_attempts:
            return None
        assert self.lot is not None
        try:
            crashes = self.lot.count_attempt(record) - 1
        except ParkingError:
            return None  # A table that rejects writes must not block a healthy record.
        if crashes < MAX_CRASHES:
            return None
        # Park the record even if its policy would drop it. The crash count may be stale, and must
        # not cause the loss of a record.
        error = ProcessCrashed()
        verdict = Verdict(Action.PARK, self.policies.reason(error))
        blocking_record = BlockingRecord(record.sequence_number)
        with self._apply_parking_limits(record, error, verdict, blocking_record) as verdict:
            if verdict.action is Action.PARK:
                verdict = self._park(record, verdict, crashes, "", hold_ms, holder)
        # Clear the crash count, so that the record is attempted again if a limit has kept it in the
        # stream. The cause of the crashes may have been fixed by then.
        self.end_attempt(record)
        return verdict

    def end_attempt(self, record: Record, until_s: float | None = None) -> None:
        """Clear the record's attempt count, because the process survived the attempt."""
        if self._counts_attempts:
            assert self.lot is not None
            with suppress(ParkingError):
                (self.lot if until_s is None else self.lot.until(until_s)).clear_attempts(record)

    @property
    def _counts_attempts(self) -> bool:
        return (
            self.lot is not None
            and self.policies.get_policy(ProcessCrashed()).action is not Action.STOP
        )

    # --- after the handler ------------------------------------------------------------------

    def finish(
        self,
        record: Record,
        error: Exception,
        attempts: int,
        *,
        last: bool = False,
        first_error: Exception | ErrorText | None = None,
        hold_ms: float = 0,
        holder: str = "",
        batch_keys: int = 0,
        blocking_record: BlockingRecord | None = None,
    ) -> Verdict:
        """Return the verdict after failed attempt number ``attempts``, and carry out any parking.

        ``last`` means that there is no time for another attempt. ``batch_keys`` is the number of
        different keys in the batch. ``blocking_record`` is None if parking the record would not
        advance its shard.

        Pass ``hold_ms`` if the key has an earlier record whose effects are not durable until the
        function returns. The key is then parked with a hold named ``holder``, which blocks redrives
        until it is released. If the function fails, the hold lasts while Lambda retries the batch.
        That retry parks the earlier record in front of this one. If ``holder`` is set and another
        writer has parked the key first, the record is deferred to the next delivery.
        """
        verdict = self.policies.judge(error, attempts, self.draw(), last=last, first=first_error)
        if attempts == 1 and is_unexplained_error(error, verdict.outage):
            self.limit_state.history.record_failure(record_id(record))
        if verdict.action is Action.RETRY:
            if attempts == 1 and self.policies.is_outage(error):
                self.limit_state.credit.record_retry(record_id(record))
        elif verdict.action is Action.DROP:
            cause = self._drops.try_drop(record_id(record), record.order_key, error, batch_keys)
            if cause:
                return _keep_in_stream(verdict, f"Not dropped: {cause}")._replace(
                    needs_successes=True
                )
        if verdict.action is not Action.PARK:
            return verdict
        with self._apply_parking_limits(record, error, verdict, blocking_record) as verdict:
            if verdict.action is not Action.PARK:
                return verdict
            traceback = self.policies.traceback(error, first_error)
            return self._park(record, verdict, attempts, traceback, hold_ms, holder)

    def batch_holds(self) -> dict[str, ParkedKey]:
        """Return the parked keys that are held by a Lambda batch.

        Only keys that this object has looked up or parked are included.
        """
        seen = () if self._lookup is None else self._lookup.keys.values()
        created = () if self.lot is None else self.lot.held
        return {key.key: key for key in (*seen, *created) if key.holder and key.has_batch_hold}

    @property
    def found_keys(self) -> Iterable[ParkedKey]:
        """Every parked key that ``look_up`` has seen, including keys that are not in the batch."""
        return () if self._lookup is None else self._lookup.keys.values()

    def get_found_parked_keys(self, names: Iterable[str]) -> list[ParkedKey]:
        """Return the parked keys that ``look_up`` found among ``names``."""
        seen = {} if self._lookup is None else self._lookup.keys
        return [seen[name] for name in seen.keys() & names] if seen else []

    @property
    def unrecognized_class(self) -> str:
        """The name of the exception class that caused a default limit to refuse parking.

        The name is set only if all failures have this class, and the error may be an outage that
        the policy does not recognize. Otherwise it is empty.
        """
        return self._limits.unrecognized_class

    @contextmanager
    def _apply_parking_limits(
        self,
        record: Record,
        error: Exception,
        verdict: Verdict,
        blocking_record: BlockingRecord | None,
    ) -> Iterator[Verdict]:
        """Yield ``verdict`` unchanged, or a ``STOP`` verdict if a limit forbids parking."""
        assert self.lot is not None  # A policy that parks has a lot.
        candidate = Candidate(record, error, verdict.outage, blocking_record)
        with self._limits.check_parking(candidate, self.lot) as cause:
            yield _keep_in_stream(verdict, f"Not parked: {cause}") if cause else verdict

    def _park(
        self,
        record: Record,
        verdict: Verdict,
        attempts: int,
        traceback: str,
        hold_ms: float,
        holder: str,
    ) -> Verdict:
        # The import is deferred because most functions never park a record.
        from shardlane.parking.stores import First

        assert self.lot is not None  # A policy that parks has a lot.
        # Mark the key as parked before sending the request. The write can succeed even if its
        # response is lost, and the key's later records must not overtake this record in that case.
        self.parked_keys.add(record.order_key)
        failure = (verdict.reason, attempts, traceback)
        if self.lot.park_first(record, *failure, hold_ms, holder) is not First.KEY_IS_PARKED:
            return verdict
        if hold_ms and holder:
            # Another process has parked the key first, so this batch does not have the key's hold.
            self.parked_keys.discard(record.order_key)
            reason = f"Not parked yet: another invocation has just parked its key. {verdict.reason}"
            return Verdict(Action.STOP, reason, is_deferred=True)
        if self.lot.park_behind([record], *failure).indexes:
            return verdict
        self.parked_keys.discard(record.order_key)  # The key was lifted between the two writes.
        return Verdict(Action.RETRY, verdict.reason)


def _keep_in_stream(verdict: Verdict, cause: str) -> Verdict:
    reason = f"{cause}. {verdict.reason}"
    return verdict._replace(action=Action.STOP, reason=reason, too_many_fail=True)
