"""One redrive run, in the process that owns the handler.

The caller repeats ``claim``, its handlers and ``commit``, and then calls ``close``. A record is
deleted only by ``commit``, so the caller decides when its effects are durable. Any number of runs
may be active, because each key is held by one of them.
"""

from __future__ import annotations

import logging
import math
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

from shardlane.clock import Clock
from shardlane.credit import Credit
from shardlane.errors import HandlerTimeout, ParkingError, ProcessCrashed, StoreUnavailable
from shardlane.parking.events import REDRIVE
from shardlane.parking.events import redrive_event as redrive_event
from shardlane.parking.hold import End as End
from shardlane.parking.hold import Hold
from shardlane.parking.hold import Redriven as Redriven
from shardlane.parking.keys import SKEW_MS, ParkedKey
from shardlane.parking.lot import OpenLot, ParkingLot
from shardlane.parking.records import Parked, new_token
from shardlane.parking.retries import StoreRetries
from shardlane.parking.selection import Selection, move_hint
from shardlane.parking.stores import MOST_BEHIND
from shardlane.policy import Action, Drop, Policies
from shardlane.record import OURS, Record
from shardlane.tracebacks import TracebackLimiter, reason_of

if TYPE_CHECKING:
    from shardlane.telemetry import FailureLogger

T = TypeVar("T")

CLAIM_KEYS = 16
"""Keys in one claim, unless there are more workers. A crash delays all of them."""
CLAIM_BYTES = 4_000_000
"""A claim ends at this payload size, so that it needs no more memory than a Lambda event."""
QUICK_CLAIM_MS = 1_000
"""Claims grow while they take less time than this, and shrink otherwise."""
READ_AHEAD = 4
"""For how many claims a key that is making progress is read at once."""
RENEW_MS = 5_000
SUSPECT_SHARE = 0.2
"""The part of a run that is reserved for keys that may kill or hang the process."""
CALL_TIMEOUT_S = 10.0
"""How long one call to an unavailable store is retried."""

_SUSPECT_CLASSES = (ProcessCrashed.__name__, HandlerTimeout.__name__)


class _RedriveLot(OpenLot):
    """Gives each call its own deadline, because a run may be long."""

    def call(self, method: Callable[..., T], *args: Any) -> T:
        if self.until_s is None:
            # The caller cannot wait, but one conflict on a busy key should not end its run.
            for _ in range(2):
                with suppress(StoreUnavailable):
                    return method(*args)
            return method(*args)
        until_s = min(self.until_s, self.clock.monotonic_s() + CALL_TIMEOUT_S)
        retries = StoreRetries(self.clock, self.draw, until_s)
        return retries(lambda: method(*args), blocking=self.blocking)


@dataclass(eq=False)
class Redrive:
    """One run. If the store is unavailable, the run ends and ``error`` gives the cause."""

    lot: ParkingLot
    policies: Policies
    clock: Clock
    draw: Callable[[], float]
    hold_ms: float
    """The longest time that a handler runs."""
    keys: Collection[str] | None = None
    """The hashes of the keys to redrive. By default, all keys that are due."""
    quotas: Mapping[ParkedKey, int] | None = None
    """Instead of ``keys``: flowing keys, each with the number of records to redrive."""
    skip_first: str = ""
    """The reason for deleting each key's first record without handling it."""
    skip_rev: str | None = None
    """If set, only the record with this ``rev`` may be skipped."""
    time_ms: float | None = None
    """The current time, if it is not the clock's."""
    budget_s: float = math.inf
    """How long records may start."""
    should_continue: Callable[[], bool] = lambda: True
    until_s: float | None = math.inf
    """The deadline for calls to the store, as in ``StoreRetries``."""
    workers: int = 1
    page_size: int = MOST_BEHIND
    logger: FailureLogger | None = None
    publish: Callable[[dict[str, float]], None] | None = None
    """Receives the run's metrics."""

    def __post_init__(self) -> None:
        self.holder = new_token()
        self.redriven: dict[str, Redriven] = {}
        """The result for each key hash."""
        self.lifted: list[str] = []
        self.finishing: frozenset[str] = frozenset()
        """The order keys whose last records are claimed."""
        self.error = ""
        self._lot = _RedriveLot(self.lot, clock=self.clock, until_s=self.until_s, draw=self.draw)
        self._log = self.logger or logging.getLogger("shardlane")
        self._ahead_ms = 0.0 if self.time_ms is None else self.time_ms - self.clock.wall_ms()
        self._started_ms = self._claimed_ms = self._now_ms()
        self._selection: Selection | None = None
        self._requested: Iterator[ParkedKey] | None = None
        self._suspects: list[ParkedKey] = []
        self._holds: list[Hold] = []
        self._claimed: list[tuple[Hold, int]] = []
        """The holds of the current claim, each with its number of records."""
        self._claim_keys = self.workers
        self._is_over = False
        self._has_met_suspect = False
        self._unpublished: Counter[str] = Counter()
        self._credit = Credit(lambda: self._now_ms() / 1000)
        self._tracebacks = TracebackLimiter()

    def run(self, handle: Callable[[Record], Exception | None]) -> dict[str, Any]:
        """Perform the whole run, one record at a time. ``handle`` returns the handler's error."""
        while records := self.claim():
            results: dict[int, Exception | None] = {}
            failed: set[str] = set()
            for index, record in enumerate(records):
                if record.order_key not in failed and (not results or self.may_start()):
                    results[index] = handle(record)
                    if results[index] is not None:
                        failed.add(record.order_key)
            self.commit(results)
        return self.close()

    def claim(self) -> list[Record]:
        """Return the next records, each key's together and in order; none when the run is over."""
        with self._ending_if_unavailable():
            while not self._is_over and self._has_time():
                self._claimed_ms = self._now_ms()
                self._acquire_keys()
                if not self._holds:
                    break
                if records := self._read_claim():
                    return records
        return []

    def may_start(self) -> bool:
        """Return whether another record of the claim may start. Any thread may call this."""
        return self._has_time() and self._now_ms() - self._claimed_ms < SKEW_MS / 2

    def commit(self, results: Mapping[int, Exception | None]) -> None:
        """Apply the results, given by index in the claim. A missing record was not started."""
        claimed, self._claimed = self._claimed, []
        self._is_over |= not results
        with self._ending_if_unavailable():
            start = 0
            for hold, count in claimed:
                self._commit_key(hold, results, range(start, start + count))
                start += count
        self.finishing = frozenset()
        if self._now_ms() - self._claimed_ms < min(QUICK_CLAIM_MS, self.budget_s * 100):
            self._claim_keys = max(self.workers, min(CLAIM_KEYS, 2 * self._claim_keys))
        else:
            self._claim_keys = max(self.workers, self._claim_keys // 2)

    def close(self) -> dict[str, Any]:
        """Release the remaining holds, publish metrics and return the function's response."""
        self._is_over = True
        with self._ending_if_unavailable():
            self._pause_all()
            if self._selection is not None:
                self._selection.save()
        self._publish()
        ends = Counter(each.end.value for each in self.redriven.values())
        if ends and self.quotas is None:
            handled = sum(each.handled for each in self.redriven.values())
            keys = ", ".join(f"{count} {end}" for end, count in ends.items())
            self._log.info("Redrive handled %d records. Keys: %s.", handled, keys)
        results = {hash_: _described(each) for hash_, each in self.redriven.items()}
        return {"batchItemFailures": [], OURS: {REDRIVE: {"keys": results, "error": self.error}}}

    # --- acquiring keys ---------------------------------------------------------------------

    def _acquire_keys(self) -> None:
        """Hold the keys of the next claim. A suspect is held alone and after the other keys, so
        that it takes no other key down with it."""
        if any(self._needs_isolation(hold) for hold in self._holds):
            return
        if self._suspects and not self._has_time(1 - SUSPECT_SHARE):
            self._pause_all()
        else:
            candidates = self._candidates()
            while len(self._holds) < self._claim_keys and self._has_time():
                if (key := next(candidates, None)) is None:
                    break
                if key.is_held(self._now_ms()):
                    self.redriven[key.key_hash] = Redriven(End.NOT_HELD)
                elif self._is_suspect(key):
                    self._suspects.append(key)
                else:
                    self._acquire(key)
        while self._suspects and not self._holds and self._has_time():
            self._prepare_for_crash()
            key = min(self._suspects, key=_suspicion)
            self._suspects.remove(key)
            self._acquire(key)

    def _candidates(self) -> Iterator[ParkedKey]:
        if self._requested is not None:
            return self._requested
        if self.quotas is not None:
            self._requested = iter(self.quotas)
            return self._requested
        if self._selection is None:
            self._selection = Selection(self._lot, self._now_ms)
        if self.keys is None:
            return self._selection.take()
        found = self._lot.find_hashes(self.keys)
        self.redriven |= {key: Redriven(End.NOT_PARKED) for key in self.keys if key not in found}
        self._requested = (found[key] for key in dict.fromkeys(self.keys) if key in found)
        return self._requested

    def _acquire(self, key: ParkedKey) -> None:
        """The attempt counts from here, so that a crash delays the key like any other failure."""
        request = (key, self.holder, round(self._now_ms()), self._hold_until_ms())
        held = self._lot.call(self._lot.store.acquire, *request)
        if held is None:
            self.redriven[key.key_hash] = Redriven(End.NOT_HELD)
        else:
            self._holds.append(hold := Hold(self._lot, key, held))
            self.redriven[key.key_hash] = hold.report

    def _is_suspect(self, key: ParkedKey) -> bool:
        """Return whether a process has died or hung while it worked on the key."""
        return key.holder is not None or (key.error_class in _SUSPECT_CLASSES and not key.flowing)

    def _needs_isolation(self, hold: Hold) -> bool:
        return self._is_suspect(hold.before) and hold.report.handled < MOST_BEHIND

    def _prepare_for_crash(self) -> None:
        if not self._has_met_suspect and self._selection is not None:
            self._has_met_suspect = True
            self._selection.save()
            self._publish()

    # --- reading records --------------------------------------------------------------------

    def _read_claim(self) -> list[Record]:
        records: list[Record] = []
        room_bytes = CLAIM_BYTES
        for hold in list(self._holds):
            if room_bytes <= 0 or not self._read_page(hold):
                continue
            start = len(records)
            for parked in hold.page[: self._claim_size(hold)]:
                if room_bytes <= 0:
                    break
                try:
                    payload = self._payload(parked)
                except StoreUnavailable:
                    raise
                except ParkingError as error:
                    if len(records) == start:  # Otherwise its predecessors are handled first.
                        self._fail(hold, error, reason_of(error))
                    break
                room_bytes -= len(payload)
                records.append(parked.record(payload))
            if len(records) > start:
                self._claimed.append((hold, len(records) - start))
        self.finishing = frozenset(
            hold.key.key
            for hold, count in self._claimed
            if hold.is_last_page and count == len(hold.page)
        )
        return records

    def _payload(self, parked: Parked) -> bytes:
        read = self._lot.store.payload
        return self._lot.call(read, parked) if parked.data is None else read(parked)

    def _read_page(self, hold: Hold) -> bool:
        """Return whether the key has records to handle. A key without any is lifted."""
        until_ms = self._hold_until_ms()
        is_stale = hold.tried_to_lift or until_ms - (hold.key.hold_until_ms or 0) > RENEW_MS
        if is_stale and not hold.renew(until_ms):
            # A lift whose response was lost looks like a lost hold.
            lot = self._lot
            if hold.tried_to_lift and not lot.call(lot.store.key, lot.consumer, hold.key.key_hash):
                self._note_lifted(hold)
            else:
                hold.report.end = End.NOT_HELD
                self._holds.remove(hold)
            return False
        if not hold.page:
            is_healthy = hold.before.flowing or hold.report.handled
            limit = self._claim_size(hold) * (READ_AHEAD if is_healthy else 1)
            hold.read_page(min(limit, self._quota_left(hold)))
        may_skip = self.skip_first and hold.page and not hold.report.skipped
        if may_skip and self.skip_rev in (None, hold.page[0].rev):
            number = hold.page[0].sequence_number
            self._log.warning("Redrive skipped %s: %s", number, self.skip_first)
            hold.report.skipped = 1
            hold.remove(1)
        if hold.lift():
            self._note_lifted(hold)
        return bool(hold.page)

    def _claim_size(self, hold: Hold) -> int:
        if self._needs_isolation(hold):
            return 1
        if hold.follows_call_failure:  # Doubling from one gets closer to the cause in every run.
            return min(self.page_size, max(1, hold.report.handled))
        return self.page_size

    def _quota_left(self, hold: Hold) -> int:
        if self.quotas is None:
            return sys.maxsize
        return self.quotas[hold.before] - hold.report.handled

    # --- applying results -------------------------------------------------------------------

    def _commit_key(self, hold: Hold, results: Mapping[int, Exception | None], span: range) -> None:
        settled, failure = 0, None
        for index in span:
            if index not in results:
                break
            if (error := results[index]) is None:
                self._credit.handled(1)
            elif not self._drops(hold.page[settled], error):
                failure = error
                break
            settled += 1
        if settled and results[span.start] is None and self._selection is not None:
            self._selection.succeeded(hold.before)
        hold.remove(settled)
        hold.report.handled += settled
        self._unpublished["RedrivenRecords"] += settled
        if failure is not None:
            self._fail(hold, failure, self.policies.reason(failure))
        elif hold.lift():
            self._note_lifted(hold)
        elif self._quota_left(hold) <= 0:
            self._pause(hold)

    def _drops(self, parked: Parked, error: Exception) -> bool:
        """Return whether the record's own policy drops it, within the credit of this run."""
        if self.quotas is not None and isinstance(error, HandlerTimeout):
            return False  # The record had only the time that a batch left over.
        verdict = self.policies.judge(error, 1, 0.0, last=True)
        if verdict.action is not Action.DROP:
            return False
        if isinstance(error, Drop) or self._credit.spend(
            parked.rev, outage=verdict.outage, reversible=False
        ):
            self._log.warning("Redrive dropped %s: %s", parked.sequence_number, verdict.reason)
            return True
        return False

    def _fail(self, hold: Hold, error: Exception, reason: str) -> None:
        traceback = self.policies.traceback(error)
        if self._tracebacks.admits(error):
            message = "Redrive of key sha256:%s failed at record %s: %s\n%s"
            number = hold.page[0].sequence_number
            self._log.warning(message, hold.key.key_hash[:12], number, reason, traceback)
        self._holds.remove(hold)
        hold.fail(reason, traceback, self._now_ms())
        if self._selection is not None:
            self._selection.failed(hold.before)
            self._selection.released(hold.key)

    def _note_lifted(self, hold: Hold) -> None:
        self._holds.remove(hold)
        hold.report.end = End.LIFTED
        self.lifted.append(hold.key.key)
        self._unpublished["LiftedKeys"] += 1
        if self._selection is not None:
            self._selection.lifted(hold.before)
        move_hint(self._lot, hold.before.hint, None)

    def _pause(self, hold: Hold) -> None:
        self._holds.remove(hold)
        hold.pause(self._now_ms(), keep_schedule=self.quotas is not None)
        if self._selection is not None:
            self._selection.released(hold.key)

    def _pause_all(self) -> None:
        while self._holds:
            self._pause(self._holds[0])

    def _publish(self) -> None:
        names = ("RedrivenRecords", "LiftedKeys")
        values: dict[str, float] = {name: self._unpublished.pop(name, 0) for name in names}
        if self._selection is not None:
            census, now_ms = self._selection.census(), self.clock.wall_ms()
            since_ms = now_ms if census.oldest_ms is None else census.oldest_ms
            values["ParkedKeys"] = census.keys
            values["RestingKeys"] = census.resting
            values["OldestParkedKeyAge"] = max(0.0, now_ms - since_ms) / 1000
        if not any(values.values()):
            # The gauges of an empty lot end its alarms. Idle counters would only add cost.
            values = {name: 0 for name in values if name not in names}
        if self.publish is not None and values:
            self.publish(values)

    @contextmanager
    def _ending_if_unavailable(self) -> Iterator[None]:
        try:
            yield
        except StoreUnavailable as error:
            self._is_over, self.error = True, reason_of(error)
            self._log.warning("Redrive stopped because the parking lot is unavailable: %s", error)

    # --- time -------------------------------------------------------------------------------

    def _now_ms(self) -> float:
        return self.clock.wall_ms() + self._ahead_ms

    def _has_time(self, share: float = 1.0) -> bool:
        elapsed_s = (self._now_ms() - self._started_ms) / 1000
        return elapsed_s <= share * self.budget_s and self.should_continue()

    def _hold_until_ms(self) -> int:
        return round(self._now_ms() + self.hold_ms + SKEW_MS)


def _suspicion(key: ParkedKey) -> tuple[int, bool, int]:
    """Sorts first the keys that most likely only shared a claim with the culprit."""
    return key.tries.times, key.error_class in _SUSPECT_CLASSES, key.tries.due_ms


def _described(result: Redriven) -> dict[str, Any]:
    return {
        "handled": result.handled,
        "skipped": result.skipped,
        "end": result.end.value,
        "reason": result.reason,
        "at": None if result.at is None else result.at.sequence_number,
    }
