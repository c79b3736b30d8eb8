"""One redrive run, in the process that owns the handler.

The caller repeats ``claim``, its handlers and ``commit``, and then calls ``close``. A record is
deleted only by ``commit``, so the caller decides when its effects are durable. Any number of runs
may be active, because each key is held by one of them.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from shardlane.clock import Clock
from shardlane.credit import Credit
from shardlane.errors import HandlerTimeout, ParkingError, StoreUnavailable
from shardlane.parking.events import redrive_event as redrive_event
from shardlane.parking.hold import End as End
from shardlane.parking.hold import Hold
from shardlane.parking.hold import Redriven as Redriven
from shardlane.parking.keys import ParkedKey
from shardlane.parking.lot import ParkingLot
from shardlane.parking.records import Parked
from shardlane.parking.redrive_keys import HeldKeys
from shardlane.parking.redrive_lot import RedriveLot
from shardlane.parking.redrive_report import RunReport
from shardlane.parking.redrive_time import RunTimer
from shardlane.parking.stores import MOST_BEHIND
from shardlane.policy import Action, Drop, Policies
from shardlane.record import Record
from shardlane.tracebacks import reason_of

if TYPE_CHECKING:
    from shardlane.telemetry import FailureLogger


CLAIM_KEYS = 16
"""Keys in one claim, unless there are more workers. A crash delays all of them."""
CLAIM_BYTES = 4_000_000
"""A claim ends at this payload size, so that it needs no more memory than a Lambda event."""
QUICK_CLAIM_MS = 1_000
"""Claims grow while they take less time than this, and shrink otherwise."""
READ_AHEAD = 4
"""For how many claims a key that is making progress is read at once."""
RENEW_MS = 5_000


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
        self._lot = RedriveLot(self.lot, clock=self.clock, until_s=self.until_s, draw=self.draw)
        self._timer = RunTimer(
            self.clock, self.time_ms, self.budget_s, self.hold_ms, self.should_continue
        )
        self._report = RunReport(self.logger, self.publish)
        self._held = HeldKeys(self._lot, self._timer, self._report, self.keys, self.quotas)
        self.holder = self._held.holder
        self.redriven = self._report.results
        """The result for each key hash."""
        self.finishing: frozenset[str] = frozenset()
        """The order keys whose last records are claimed."""
        self.error = ""
        self._claimed: list[tuple[Hold, int]] = []
        """The holds of the current claim, each with its number of records."""
        self._claim_keys = self.workers
        self._is_over = False
        self._credit = Credit(lambda: self._timer.now_ms() / 1000)

    def claim(self) -> list[Record]:
        """Return the next records, each key's together and in order; none when the run is over."""
        with self._ending_if_unavailable():
            while not self._is_over and self._timer.has_time():
                self._timer.start_claim()
                self._held.acquire(self._claim_keys)
                if not self._held.holds:
                    break
                if records := self._read_claim():
                    return records
        return []

    def may_start(self) -> bool:
        """Return whether another record of the claim may start. Any thread may call this."""
        return self._timer.may_start()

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
        if self._timer.claim_age_ms() < min(QUICK_CLAIM_MS, self.budget_s * 100):
            self._claim_keys = max(self.workers, min(CLAIM_KEYS, 2 * self._claim_keys))
        else:
            self._claim_keys = max(self.workers, self._claim_keys // 2)

    def close(self) -> dict[str, Any]:
        """Release the remaining holds, publish metrics and return the function's response."""
        self._is_over = True
        with self._ending_if_unavailable():
            self._held.close()
        self._held.publish()
        if self.quotas is None:
            self._report.log_summary()
        return self._report.response(self.error)

    # --- reading records --------------------------------------------------------------------

    def _read_claim(self) -> list[Record]:
        records: list[Record] = []
        room_bytes = CLAIM_BYTES
        for hold in list(self._held.holds):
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
        until_ms = self._timer.hold_until_ms()
        is_stale = hold.tried_to_lift or until_ms - (hold.key.hold_until_ms or 0) > RENEW_MS
        if is_stale and not hold.renew(until_ms):
            # A lift whose response was lost looks like a lost hold.
            lot = self._lot
            if hold.tried_to_lift and not lot.call(lot.store.key, lot.consumer, hold.key.key_hash):
                self._held.lifted(hold)
            else:
                hold.report.end = End.NOT_HELD
                self._held.holds.remove(hold)
            return False
        if not hold.page:
            is_healthy = hold.before.flowing or hold.report.handled
            limit = self._claim_size(hold) * (READ_AHEAD if is_healthy else 1)
            hold.read_page(min(limit, self._quota_left(hold)))
        may_skip = self.skip_first and hold.page and not hold.report.skipped
        if may_skip and self.skip_rev in (None, hold.page[0].rev):
            number = hold.page[0].sequence_number
            self._report.log.warning("Redrive skipped %s: %s", number, self.skip_first)
            hold.report.skipped = 1
            hold.remove(1)
        if hold.lift():
            self._held.lifted(hold)
        return bool(hold.page)

    def _claim_size(self, hold: Hold) -> int:
        if hold.needs_isolation:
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
        if settled and results[span.start] is None:
            self._held.succeeded(hold)
        hold.remove(settled)
        hold.report.handled += settled
        self._report.counters["RedrivenRecords"] += settled
        if failure is not None:
            self._fail(hold, failure, self.policies.reason(failure))
        elif hold.lift():
            self._held.lifted(hold)
        elif self._quota_left(hold) <= 0:
            self._held.pause(hold)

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
            self._report.log.warning(
                "Redrive dropped %s: %s", parked.sequence_number, verdict.reason
            )
            return True
        return False

    def _fail(self, hold: Hold, error: Exception, reason: str) -> None:
        traceback = self.policies.traceback(error)
        self._report.log_failure(hold.page[0], error, reason, traceback)
        self._held.fail(hold, reason, traceback)

    @contextmanager
    def _ending_if_unavailable(self) -> Iterator[None]:
        try:
            yield
        except StoreUnavailable as error:
            self._is_over, self.error = True, reason_of(error)
            self._report.log.warning(
                "Redrive stopped because the parking lot is unavailable: %s", error
            )
