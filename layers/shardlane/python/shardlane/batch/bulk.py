"""Decides which records share a call of a bulk handler."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

MAX_BULK_SIZE: Final = 10_000


class Search:
    """The records of a failed call, as long as no smaller call of them has failed."""

    def __init__(self, suspects: Sequence[int], error: Exception | None, *, splits: bool) -> None:
        self.suspects = suspects
        self.error = error
        """None if the call failed in an earlier delivery."""
        self.splits = splits
        """False while the records wait for the end of an outage."""


class BulkCalls:
    """Divides a batch into parts. Only records of one part share a call, and at first there is one.

    The batch's lock guards this state.
    """

    def __init__(self, size: int, *, unique_keys: bool = False) -> None:
        self._size = size
        self.unique_keys = unique_keys
        self.has_failed = False
        self.outages: dict[int, tuple[float, int]] = {}
        """When each record's call first failed with an outage, in epoch milliseconds, and the
        number of successes before that or before this delivery."""
        self._parts: dict[int, Sequence[int]] = {}
        self._searches: dict[int, Search] = {}

    def limit(self, position: int) -> int:
        """Return the size of the largest call that the record can be in."""
        part = self._parts.get(position)
        return self._size if part is None else min(self._size, len(part))

    def can_share(self, position: int, other: int) -> bool:
        return self._parts.get(position) is self._parts.get(other)

    def separate(self, part: Sequence[int]) -> None:
        """Pass these records together, and without others."""
        self._parts.update(dict.fromkeys(part, part))

    def divide(self, cleared: Sequence[int], suspects: Sequence[int], size: int) -> None:
        """Divide the suspects into parts of ``size``.

        ``cleared`` are earlier records of their aggregate, which every delivery repeats. They join
        the first part, so that even a delivery with time for one call narrows the search.
        """
        self.separate(cleared)
        for start in range(0, len(suspects), size):
            part = suspects[start : start + size]
            self.separate([*cleared, *part] if start == 0 and len(part) > 1 else part)

    def halve(self, group: Sequence[int], error: Exception) -> None:
        suspects = self.suspects_in(group)
        self.begin_search(Search(suspects, error, splits=True))
        self.divide(sorted(set(group).difference(suspects)), suspects, (len(suspects) + 1) // 2)

    def wait(self, group: Sequence[int], error: Exception) -> None:
        """Note a call that failed like an outage. A search that was splitting it keeps its
        progress, because a delivery may have no time for a success before that call."""
        splits = any(each in self._searches and self._searches[each].splits for each in group)
        self.begin_search(Search(self.suspects_in(group), error, splits=splits))

    def suspects_in(self, group: Sequence[int]) -> Sequence[int]:
        """Return the records of a failed call that can have caused the failure."""
        searches = self._searches
        return [each for each in group if each in searches and searches[each].splits] or group

    def begin_search(self, search: Search) -> None:
        for position in search.suspects:
            self.end_search(position)
        self._searches.update(dict.fromkeys(search.suspects, search))

    def end_search(self, position: int) -> None:
        """Note that this record explains the failure of the larger call that it was in."""
        if (search := self._searches.get(position)) is not None:
            for each in search.suspects:
                del self._searches[each]

    def search_of(self, position: int) -> Search | None:
        return self._searches.get(position)

    def open_search(self, is_settled: Callable[[int], bool]) -> Search | None:
        """Return the unsettled rest of the first search that has any."""
        first = min((each for each in self._searches if not is_settled(each)), default=None)
        if first is None:
            return None
        search = self._searches[first]
        suspects = [each for each in search.suspects if not is_settled(each)]
        return Search(suspects, search.error, splits=search.splits)

    def unexplained_errors(self) -> dict[int, Exception]:
        """Return, by position, the errors of calls whose smaller calls have not failed."""
        return {at: each.error for at, each in self._searches.items() if each.error is not None}
