"""Decides how many records go into each call of a bulk handler."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import Final

MAX_BULK_SIZE: Final = 10_000
ISOLATE_AFTER_S: Final = 15.0
"""How long an apparent outage can block the same records before they are tried one at a time."""
_MAX_SUSPECTS: Final = 2 * MAX_BULK_SIZE


class Suspects:
    """Records of failed calls that could not be split, remembered across invocations.

    A call that times out leaves no time for splitting, and an outage is not split. If one record is
    the cause, repeating the same call would block the shard until Lambda discards the batch.
    """

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self._alone_from_s: dict[str, float] = {}
        self._lock = threading.Lock()

    def add(self, sequence_numbers: Sequence[str], after_s: float) -> None:
        with self._lock:
            if len(self._alone_from_s) > _MAX_SUSPECTS:
                self._alone_from_s.clear()
            from_s = self._now_s() + after_s
            for number in sequence_numbers:
                self._alone_from_s[number] = min(from_s, self._alone_from_s.get(number, from_s))

    def __contains__(self, sequence_number: str) -> bool:
        from_s = self._alone_from_s.get(sequence_number)
        return from_s is not None and from_s <= self._now_s()


class BulkSizes:
    """The largest call that each record of one batch can be part of."""

    def __init__(self, size: int, sequence_numbers: Sequence[str], suspects: Suspects) -> None:
        self._numbers = sequence_numbers
        self._suspects = suspects
        self._limits = [1 if number in suspects else size for number in sequence_numbers]

    def limit(self, position: int) -> int:
        return self._limits[position]

    def halve(self, group: Sequence[int]) -> None:
        """Split the records of a failed call into two calls."""
        half = len(group) // 2
        for index, position in enumerate(group):
            self._limits[position] = half if index < half else len(group) - half

    def isolate(self, group: Sequence[int], after_s: float = 0.0) -> None:
        """Pass these records one at a time in batches that start ``after_s`` from now or later."""
        self._suspects.add([self._numbers[position] for position in group], after_s)
