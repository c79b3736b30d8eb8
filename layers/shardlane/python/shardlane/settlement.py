"""Decides what happens to a record that fails, for Lambda batches and for the worker."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from shardlane.policy import Action, Drop, Policies, Verdict
from shardlane.record import Record

if TYPE_CHECKING:
    from shardlane.parking.lot import OpenLot, Settled


def most_failing_keys(keys: int) -> float:
    """How many of so many keys may fail before it looks like an outage."""
    return max(5, 0.3 * keys)


class FailingKeys:
    """Counts the keys of one invocation that failed for good: an outage is not poison."""

    def __init__(self, keys: Sequence[str], most: int | None) -> None:
        """``most``: how many may fail; default a share of all."""
        self._keys = keys
        self._most: float | None = most
        self._failing: set[str] = set()

    def admits(self, key: str) -> bool:
        """Whether one more key may be given up on."""
        if self._most is None:
            self._most = most_failing_keys(len(set(self._keys)))
        self._failing.add(key)
        return len(self._failing) <= self._most


@dataclass(eq=False, slots=True)
class Settlement:
    """What is decided around a handler call: whether it is made, and what its failure means.

    There is one for each batch, or for each subscription; several threads may use it.
    """

    policies: Policies
    lot: OpenLot | None
    admits: Callable[[str], bool]
    """Whether one more key may be given up on, or so many fail that it looks like an outage."""
    draw: Callable[[], float]
    """Random in [0, 1)."""
    parked_keys: set[str] = field(default_factory=set)
    """Their records are parked, not handled."""
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def start(self, records: Sequence[Record]) -> Settled:
        """Parks records of a parked key behind one another. Says which are in the lot now, and
        whether the key was released meanwhile, so that the others are to be handled.

        Asks the store, and raises its ``ParkingError``.
        """
        assert self.lot is not None  # only a policy with a lot parks keys
        settled = self.lot.park_behind(records)
        if settled.lifted:
            self.parked_keys.discard(records[0].order_key)
        return settled

    def finish(
        self, record: Record, error: Exception, attempts: int, *, last: bool = False
    ) -> Verdict:
        """What becomes of a record after its ``attempts``-th failed attempt; with ``last`` there
        is no time for another one. After ``PARK`` and ``DROP`` it is settled.

        Asks the store to park a record, and raises its ``ParkingError``.
        """
        with self._lock:
            verdict = self.policies.judge(error, attempts, self.draw(), last=last)
            if verdict.action in (Action.PARK, Action.DROP) and not isinstance(error, Drop):
                verdict = self._unless_too_many_fail(record.order_key, verdict)
        return self._park(record, verdict, attempts) if verdict.action is Action.PARK else verdict

    def _unless_too_many_fail(self, key: str, verdict: Verdict) -> Verdict:
        lot = self.policies.lot
        is_full = lot is not None and len(self.parked_keys) >= lot.max_parked_keys
        if self.admits(key) and not (is_full and verdict.action is Action.PARK):
            return verdict
        return Verdict(
            Action.STOP, f"many keys fail, so it stays: {verdict.reason}", too_many_fail=True
        )

    def _park(self, record: Record, verdict: Verdict, attempts: int) -> Verdict:
        # Here, not at the top: most functions never park.
        from shardlane.parking.stores import First

        assert self.lot is not None  # a policy that parks has a lot
        # Before the store is asked: whatever it answers, and if it does not, the key may be parked
        # now, and a later record of it must not overtake this one.
        self.parked_keys.add(record.order_key)
        if self.lot.park_first(record, verdict.reason, attempts) is not First.KEY_IS_PARKED:
            return verdict
        settled = self.lot.park_behind([record], verdict.reason, attempts)
        if settled.indexes:
            return verdict
        self.parked_keys.discard(record.order_key)  # it came and went: the handler may try again
        return Verdict(Action.RETRY, verdict.reason)


WINDOW_S = 30.0
"""Keys count for one to two of these: longer than the wait between two attempts, so that a key
that still fails stays counted."""
MOST_TRACKED = 1_000
"""Keys of one window that are remembered: with more, 30 % of them are more than a lot takes."""


class RecentFailures:
    """Counts the keys that were handled and those that failed for good, lately. Times in seconds
    on one clock. ``saw`` may be called from every thread."""

    def __init__(self, most_keys: int | None) -> None:
        """``most_keys``: how many may fail; default the larger of 5 and 30 % of all."""
        self._most_keys = most_keys
        self._began_s = float("-inf")
        self._handled: tuple[set[str], set[str]] = (set(), set())
        """Of this window and of the one before."""
        self._failing: tuple[set[str], set[str]] = (set(), set())

    def saw(self, key: str) -> None:
        """A record of the key was handled."""
        handled = self._handled[0]
        if len(handled) < MOST_TRACKED:
            handled.add(key)

    def admits(self, key: str, now_s: float) -> bool:
        """Whether one more failure, of ``key``, may still be parked or dropped."""
        self._turn(now_s)
        self._failing[0].add(key)
        failing = self._failing[0] | self._failing[1]
        # ``saw`` may add while this copies: then the copy is taken again.
        keys = failing | _copy(self._handled[0]) | _copy(self._handled[1])
        most = self._most_keys
        return len(failing) <= (most_failing_keys(len(keys)) if most is None else most)

    def _turn(self, now_s: float) -> None:
        if now_s < self._began_s + WINDOW_S:
            return
        is_old = now_s >= self._began_s + 2 * WINDOW_S
        self._began_s = now_s
        self._handled = (set(), set() if is_old else self._handled[0])
        self._failing = (set(), set() if is_old else self._failing[0])


def _copy(keys: set[str]) -> set[str]:
    while True:
        try:
            return set(keys)
        except RuntimeError:  # it grew under the copy
            continue
