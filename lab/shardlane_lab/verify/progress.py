"""Tells the user which step of the scenario is running, and how much time is left."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

REPEAT_S = 60


class Progress:
    def __init__(
        self, say: Callable[[str], None], now_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._say, self._now_s = say, now_s
        self._start_s = self._said_s = self._step_end_s = now_s()
        self._step, self._later_min = "", 0

    def begin(self, number: int, steps: Sequence[tuple[int, str]]) -> None:
        """Announces step ``number``, counting from 1. ``steps`` lists each step's usual duration in
        minutes and its description."""
        minutes, description = steps[number - 1]
        self._step = f"Step {number} of {len(steps)}"
        self._step_end_s = self._now_s() + 60 * minutes
        self._later_min = sum(step_minutes for step_minutes, _ in steps[number:])
        self._report(f"{description} …")

    def repeat(self) -> None:
        """Shows that the step is still running, at most once a minute."""
        if self._now_s() >= self._said_s + REPEAT_S:
            self._report("Still running")

    def _report(self, text: str) -> None:
        now_s = self._said_s = self._now_s()
        left_min = self._later_min + max(1, round((self._step_end_s - now_s) / 60))
        elapsed_min = (now_s - self._start_s) // 60
        self._say(f"{self._step} ({elapsed_min:.0f} min elapsed, about {left_min} left): {text}")
