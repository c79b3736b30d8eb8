"""Decides which records share a call of a bulk handler."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from shardlane.handling.bulk_outages import BulkOutageSearch, OutageStep
from shardlane.support.tracebacks import ErrorText

MAX_BULK_SIZE: Final = 10_000


class Search:
    """The search for the record that made a bulk call fail.

    ``candidates`` holds the records that may be the cause. A smaller call that fails narrows them
    down.
    """

    def __init__(self, candidates: Sequence[int], error: ErrorText | None, *, splits: bool) -> None:
        self.candidates = candidates
        self.error = error
        """The failed call's error, or None if the call failed in an earlier delivery."""
        self.splits = splits
        """Whether the candidates are split into smaller calls. This is False while the processor
        waits for an outage to end."""


class SoloCall(NamedTuple):
    """The state of a solo call, which passes one record of a failed bulk call to the handler.

    ``group`` holds the positions of the bulk call that failed with an outage error. The other
    records of that call wait until the solo call ends.
    """

    group: Sequence[int]
    error: ErrorText | None
    """The failed bulk call's error, or None if that call failed in an earlier delivery. In the
    latter case, ``group`` contains only the solo call's record."""
    step: OutageStep


class BulkPlan(NamedTuple):
    """The plan for continuing an earlier delivery's search for the cause of a failed bulk call."""

    search: Search | None
    outage_ms: float | None
    """When the bulk call first failed with an outage error, in epoch milliseconds."""
    parts: Sequence[Sequence[int]]
    """Groups of positions. A bulk call may combine a position only with others of its group. If a
    position is in several groups, the last group applies."""
    solo_call: int | None = None
    """The position of a record to try in a solo call, if the outage has lasted for
    ``SOLO_CALL_AFTER_S``."""
    is_whole_call: bool = False
    """Whether the search covers all records of a call that failed with an outage error."""


def divide(cleared: Sequence[int], candidates: Sequence[int], size: int) -> list[Sequence[int]]:
    """Divide the records that may have made a bulk call fail into parts of ``size`` records.

    ``cleared`` holds earlier records of the same aggregate that have been ruled out as the cause.
    Every delivery must still handle them again. They are added to the first part, so that a
    delivery narrows the search even if it has time for only one call.
    """
    first, *rest = (candidates[start : start + size] for start in range(0, len(candidates), size))
    return [[*cleared, *first], *rest] if len(first) > 1 else [cleared, first, *rest]


def select_with_first_record(
    group: Sequence[int], invalid: Container[int], keys: Sequence[str]
) -> list[int]:
    """Return the positions of a bulk call that can be processed together with its first record.

    If the first record is valid, return each valid record that does not follow an invalid record of
    the same key. Otherwise return the first record of each key, if that record is invalid.
    """
    is_first_invalid, blocked, kept = group[0] in invalid, set[str](), []
    for position in group:
        is_invalid = position in invalid
        if is_invalid == is_first_invalid and keys[position] not in blocked:
            kept.append(position)
        if is_invalid or is_first_invalid:
            blocked.add(keys[position])
    return kept


class BulkCalls:
    """Divides a batch into parts. Only records of the same part may share a bulk call.

    Initially, the whole batch is one part. ``Batch`` owns this object and guards it with its lock.
    """

    def __init__(
        self, size: int, outage_search: BulkOutageSearch, *, unique_keys: bool = False
    ) -> None:
        self._size = size
        self.unique_keys = unique_keys
        self.has_failed = False
        self.outages: dict[int, float] = {}
        """When each record's call first failed with an outage, in epoch milliseconds."""
        self.outage_search = outage_search
        self._solo_calls: dict[int, SoloCall] = {}
        self._failed_calls: dict[int, Sequence[int]] = {}
        """The bulk calls that failed with an outage error, as lists of positions keyed by their
        first position. An item is removed when the next call with the same first position ends."""
        self._parts: dict[int, Sequence[int]] = {}
        self._searches: dict[int, Search] = {}

    def resume(self, plan: BulkPlan) -> None:
        if (search := plan.search) is not None:
            self._begin_search(search)
            if plan.outage_ms is not None:
                self.outages |= dict.fromkeys(search.candidates, plan.outage_ms)
            if plan.is_whole_call:
                self._failed_calls[search.candidates[0]] = search.candidates
        if plan.solo_call is not None:
            self.outage_search.record_wait()
            self.begin_solo_call(
                plan.solo_call, SoloCall([plan.solo_call], None, OutageStep.CHECK_RECORD)
            )
        for part in plan.parts:
            self.separate(part)

    def copy(self) -> BulkCalls:
        copied = BulkCalls(self._size, self.outage_search, unique_keys=self.unique_keys)
        copied.has_failed, copied.outages = self.has_failed, dict(self.outages)
        copied._parts, copied._searches = dict(self._parts), dict(self._searches)
        return copied

    def get_max_call_size(self, position: int) -> int:
        """Return the maximum number of records in a bulk call that includes this position."""
        part = self._parts.get(position)
        return self._size if part is None else min(self._size, len(part))

    def can_share(self, position: int, other: int) -> bool:
        return self._parts.get(position) is self._parts.get(other)

    def separate(self, part: Sequence[int]) -> None:
        """Make these positions a separate part of the batch, so that they share a bulk call only
        with each other."""
        self._parts.update(dict.fromkeys(part, part))

    def separate_invalid(self, positions: Iterable[int], keys: Sequence[str]) -> None:
        """Isolate invalid records, so that they share no bulk call with valid records.

        The first invalid record of each key goes into one part of the batch, the second into the
        next, and so on. This avoids validating a key's long run of invalid records again for every
        call.
        """
        counts, parts = Counter[str](), defaultdict[int, list[int]](list)
        for position in positions:
            counts[keys[position]] += 1
            parts[counts[keys[position]]].append(position)
        for part in parts.values():
            self.separate(part)

    def halve(self, group: Sequence[int], error: ErrorText) -> None:
        candidates = self.find_candidates(group)
        self._begin_search(Search(candidates, error, splits=True))
        cleared = sorted(set(group).difference(candidates))
        for part in divide(cleared, candidates, (len(candidates) + 1) // 2):
            self.separate(part)

    def isolate(self, is_outage: Mapping[int, bool]) -> None:
        """Separate a call's failed records from the rest of the batch.

        If one of them was a suspect in a failed bulk call, also end the search for that failure's
        cause. The search continues only if both the bulk call and the record failed with an outage
        error, because the record then does not explain the failure.

        ``is_outage`` maps each failed position to whether its error was an outage.
        """
        self.separate(list(is_outage))
        for position in is_outage:
            search = self._searches.get(position)
            if search is not None and (search.splits or not is_outage[position]):
                self.end_search(position)

    def wait(self, group: Sequence[int], error: ErrorText, started_ms: float) -> None:
        """Record that a bulk call failed with an outage error.

        If these records were already being split to find a bad record, keep that progress.
        Splitting normally starts only after a successful call, and a delivery may have no time for
        such a call. Without the saved progress, the next delivery would start again with the whole
        batch, and might never find the bad record.
        """
        since_ms = min(self.outages.get(position, started_ms) for position in group)
        self.outages.update(dict.fromkeys(group, since_ms))
        splits = any(
            position in self._searches and self._searches[position].splits for position in group
        )
        self._begin_search(Search(self.find_candidates(group), error, splits=splits))

    def begin_solo_call(self, position: int, solo_call: SoloCall) -> None:
        self._solo_calls[position] = solo_call
        self.separate([position])

    def end_call(
        self, group: Sequence[int], *, has_succeeded: bool, is_outage: bool
    ) -> SoloCall | None:
        """Record a bulk call's result, which helps to tell a real outage from a bad record.

        If the call was a solo call, return its ``SoloCall`` state. Otherwise return None.
        """
        first = group[0]
        failed, solo_call = self._failed_calls.pop(first, None), self._solo_calls.pop(first, None)
        if is_outage:
            self._failed_calls[first] = group
        if solo_call is not None:
            self.outage_search.record_solo_call(first, solo_call.step, has_succeeded=has_succeeded)
            if has_succeeded and solo_call.error is not None:
                self.outage_search.record_split()
                self.halve(
                    [position for position in solo_call.group if position != first], solo_call.error
                )
        elif has_succeeded:
            is_repeated = failed is not None and set(failed).issubset(group)
            self.outage_search.record_success(group, is_repeated=is_repeated)
        else:
            self.outage_search.record_failure(group)
        return solo_call

    def find_candidates(self, group: Sequence[int]) -> Sequence[int]:
        """Return the records that could have caused the call to fail."""
        searches = self._searches
        return [
            position for position in group if position in searches and searches[position].splits
        ] or group

    def _begin_search(self, search: Search) -> None:
        for position in search.candidates:
            self.end_search(position)
        self._searches.update(dict.fromkeys(search.candidates, search))

    def end_search(self, position: int) -> None:
        """End the search for a failed call's cause, if this record is one of the suspects.

        Call this when the record turns out to be the cause, or is added to a newer search.
        """
        if (search := self._searches.get(position)) is not None:
            for candidate in search.candidates:
                del self._searches[candidate]

    def find_open_search(self, settled: Sequence[int]) -> Search | None:
        """Return the first unfinished search for the cause of a failed bulk call, or None.

        The result contains only the candidate records that are still unsettled.
        """
        first = min(
            (position for position in self._searches if not settled[position]), default=None
        )
        if first is None:
            return None
        search = self._searches[first]
        candidates = [position for position in search.candidates if not settled[position]]
        return Search(candidates, search.error, splits=search.splits)

    def get_unexplained_errors(self) -> dict[int, ErrorText]:
        """Return, by position, the errors of failed bulk calls whose cause has not been found."""
        return {
            position: search.error
            for position, search in self._searches.items()
            if search.error is not None
        }
