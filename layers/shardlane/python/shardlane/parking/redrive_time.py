"""Decides for how long a redrive run starts records and holds keys."""

from __future__ import annotations

from collections.abc import Callable

from shardlane.clock import Clock
from shardlane.parking.keys import SKEW_MS


class RunTimer:
    """The time of one run. ``Redrive`` documents the arguments."""

    def __init__(
        self,
        clock: Clock,
        time_ms: float | None,
        budget_s: float,
        hold_ms: float,
        should_continue: Callable[[], bool],
    ) -> None:
        self._clock, self._should_continue = clock, should_continue
        self.budget_s, self._hold_ms = budget_s, hold_ms
        self._ahead_ms = 0.0 if time_ms is None else time_ms - clock.wall_ms()
        self._started_ms = self._claimed_ms = self.now_ms()

    def now_ms(self) -> float:
        return self._clock.wall_ms() + self._ahead_ms

    def has_time(self, share: float = 1.0) -> bool:
        """Return whether the run has used at most this share of its budget."""
        elapsed_s = (self.now_ms() - self._started_ms) / 1000
        return elapsed_s <= share * self.budget_s and self._should_continue()

    def start_claim(self) -> None:
        self._claimed_ms = self.now_ms()

    def claim_age_ms(self) -> float:
        return self.now_ms() - self._claimed_ms

    def may_start(self) -> bool:
        """Return whether a record that starts now fits into the run and into its key's hold."""
        return self.has_time() and self.claim_age_ms() < SKEW_MS / 2

    def hold_until_ms(self) -> int:
        return round(self.now_ms() + self._hold_ms + SKEW_MS)
