"""The keys that a redrive run holds, from acquiring them until they are lifted or released."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from shardlane.parking.hold import End, Hold, Redriven
from shardlane.parking.keys import ParkedKey, is_crash_or_hang
from shardlane.parking.records import new_token
from shardlane.parking.redrive_lot import RedriveLot
from shardlane.parking.redrive_report import RunReport
from shardlane.parking.redrive_time import RunTimer
from shardlane.parking.selection import Selection, move_hint

SUSPECT_SHARE = 0.2
"""The part of a run that is reserved for keys that may kill or hang the process."""


@dataclass(eq=False)
class HeldKeys:
    """``Redrive`` documents the arguments that choose the keys."""

    lot: RedriveLot
    timer: RunTimer
    report: RunReport
    hashes: Collection[str] | None
    quotas: Mapping[ParkedKey, int] | None

    def __post_init__(self) -> None:
        self.holder = new_token()
        self.holds: list[Hold] = []
        self._selection: Selection | None = None
        self._requested: Iterator[ParkedKey] | None = None
        self._suspects: list[ParkedKey] = []
        self._has_met_suspect = False

    def acquire(self, count: int) -> None:
        """Hold up to ``count`` keys. A suspect is held alone and after the other keys, so that
        it takes no other key down with it."""
        timer = self.timer
        if any(hold.needs_isolation for hold in self.holds):
            return
        if self._suspects and not timer.has_time(1 - SUSPECT_SHARE):
            self._pause_all()
        else:
            candidates = self._candidates()
            while len(self.holds) < count and timer.has_time():
                if (key := next(candidates, None)) is None:
                    break
                if key.is_held(timer.now_ms()):
                    self.report.results[key.key_hash] = Redriven(End.NOT_HELD)
                elif key.is_suspect:
                    self._suspects.append(key)
                else:
                    self._acquire(key)
        while self._suspects and not self.holds and timer.has_time():
            self._prepare_for_crash()
            key = min(self._suspects, key=_suspicion)
            self._suspects.remove(key)
            self._acquire(key)

    def succeeded(self, hold: Hold) -> None:
        if self._selection is not None:
            self._selection.succeeded(hold.before)

    def fail(self, hold: Hold, reason: str, traceback: str) -> None:
        self.holds.remove(hold)
        hold.fail(reason, traceback, self.timer.now_ms())
        if self._selection is not None:
            self._selection.failed(hold.before)
            self._selection.released(hold.key)

    def lifted(self, hold: Hold) -> None:
        self.holds.remove(hold)
        hold.report.end = End.LIFTED
        self.report.counters["LiftedKeys"] += 1
        if self._selection is not None:
            self._selection.lifted(hold.before)
        move_hint(self.lot, hold.before.hint, None)

    def pause(self, hold: Hold) -> None:
        self.holds.remove(hold)
        hold.pause(self.timer.now_ms(), keep_schedule=self.quotas is not None)
        if self._selection is not None:
            self._selection.released(hold.key)

    def close(self) -> None:
        """Release the remaining holds, and save what the next run needs."""
        self._pause_all()
        if self._selection is not None:
            self._selection.save()

    def publish(self) -> None:
        census = None if self._selection is None else self._selection.census()
        self.report.publish(census, self.lot.clock.wall_ms())

    def _candidates(self) -> Iterator[ParkedKey]:
        if self._requested is not None:
            return self._requested
        if self.quotas is not None:
            self._requested = iter(self.quotas)
            return self._requested
        if self._selection is None:
            self._selection = Selection(self.lot, self.timer.now_ms)
        if self.hashes is None:
            return self._selection.take()
        found = self.lot.find_hashes(self.hashes)
        missing = (each for each in self.hashes if each not in found)
        self.report.results |= {each: Redriven(End.NOT_PARKED) for each in missing}
        self._requested = (found[each] for each in dict.fromkeys(self.hashes) if each in found)
        return self._requested

    def _acquire(self, key: ParkedKey) -> None:
        """The attempt counts from here, so that a crash delays the key like any other failure."""
        request = (key, self.holder, round(self.timer.now_ms()), self.timer.hold_until_ms())
        held = self.lot.call(self.lot.store.acquire, *request)
        if held is None:
            self.report.results[key.key_hash] = Redriven(End.NOT_HELD)
        else:
            self.holds.append(hold := Hold(self.lot, key, held))
            self.report.results[key.key_hash] = hold.report

    def _prepare_for_crash(self) -> None:
        if not self._has_met_suspect and self._selection is not None:
            self._has_met_suspect = True
            self._selection.save()
            self.publish()

    def _pause_all(self) -> None:
        while self.holds:
            self.pause(self.holds[0])


def _suspicion(key: ParkedKey) -> tuple[int, bool, int]:
    """Sorts first the keys that most likely only shared a claim with the culprit."""
    return key.tries.times, is_crash_or_hang(key.reason), key.tries.due_ms
