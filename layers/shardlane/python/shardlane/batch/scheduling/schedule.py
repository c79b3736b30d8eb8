"""Which record may start next: the pure heart of keyed processing.

No thread, clock or log is in here; a driver asks, runs and reports, under a lock of its own if it
has threads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import heapify, heappop, heappush
from itertools import islice
from math import inf


class Schedule:
    """Records of a batch by position, 0 … n-1 in stream order, each with its key.

    A key is *claimed* from the moment one of its records starts until that record is settled and
    no later one of the key has been met meanwhile. ``take`` hands out the lowest position whose
    key is not claimed, so records of one key start in order and one at a time, and any free
    thread takes any ready key.
    """

    __slots__ = (
        "_barriers",
        "_claimed",
        "_cursor",
        "_due",
        "_keys",
        "_limit",
        "_ready",
        "_settled",
        "is_out_of_time",
        "running",
    )

    def __init__(self, keys: Sequence[str]) -> None:
        self._keys = keys
        self._limit = len(keys)
        self._cursor = 0
        self._settled = bytearray(len(keys))
        self._claimed: dict[str, deque[int] | None] = {}
        """Key → its later positions that the cursor has passed; None: none yet."""
        self._ready: list[int] = []
        """Heap of positions behind the cursor that may start now; their keys are claimed."""
        self._due: list[tuple[float, int]] = []
        """Heap of (time, position) that wait for their next attempt; their keys are claimed."""
        self._barriers: list[int] = []
        """Heap of positions that must be settled before a later one is taken."""
        self.running = 0
        """How many positions were taken and not reported back."""
        self.is_out_of_time = False

    def take(self) -> int | None:
        """The position to start now, or None while nothing may start."""
        barriers = self._barriers
        while barriers and self._settled[barriers[0]]:
            heappop(barriers)
        end = min(self._limit, barriers[0] + 1) if barriers else self._limit
        while self._ready and self._ready[0] < end:
            position = heappop(self._ready)
            if not self._settled[position]:
                self.running += 1
                return position
            self._release(position)
        claimed = None if barriers else self._claim_next()
        if claimed is not None:
            self.running += 1
        return claimed

    def startable(self) -> list[int]:
        """Return the positions that could start now, ascending. Each is the next of its key."""
        self._scan_remaining()
        ready = (each for each in self._ready if each < self._limit and not self._settled[each])
        return sorted(ready)

    def before_pause(self, positions: Sequence[int]) -> list[int]:
        """Return those of these positions that neither ``pause_after`` nor ``stop`` holds back."""
        pauses = (each + 1 for each in self._barriers if not self._settled[each])
        end = min([self._limit, *pauses])
        return [each for each in positions if each < end]

    def take_early(self, positions: Iterable[int]) -> None:
        """Take some of the ``startable`` positions ahead of the lower ones."""
        taken = set(positions)
        self._ready = [each for each in self._ready if each not in taken]
        heapify(self._ready)
        self.running += len(taken)

    def gather(
        self, first: int, size: int, can_join: Callable[[int], bool], *, unique_keys: bool = False
    ) -> list[int]:
        """Extend ``first``, which was taken, to at most ``size`` positions in stream order.

        The group holds the next records of each of its keys, without gaps. Those keys stay claimed
        until ``disband``.
        """
        self._scan_remaining()
        group, skipped, ready = [first], [], self._ready
        followers: list[tuple[int, Iterator[int]]] = []
        later = iter(self._claimed[self._keys[first]] or ())
        while len(group) < size:
            following = next((each for each in later if not self._settled[each]), self._limit)
            if following < self._limit and not unique_keys and can_join(following):
                heappush(followers, (following, later))
            while ready and (self._settled[ready[0]] or not can_join(ready[0])):
                skipped.append(heappop(ready))
            if ready and ready[0] < (followers[0][0] if followers else self._limit):
                position = heappop(ready)
                later = iter(self._claimed[self._keys[position]] or ())
            elif followers:
                position, later = heappop(followers)
            else:
                break
            group.append(position)
        for position in skipped:
            heappush(ready, position)
        return group

    def disband(self, group: Sequence[int], due_s: float | None = None) -> None:
        """Return the records that ``gather`` added; unsettled ones can start again at ``due_s``."""
        heads = {self._keys[position]: position for position in reversed(group)}
        for position in heads.values():
            if position == group[0]:
                continue
            if self._settled[position]:
                self._release(position)
            elif due_s is None:
                heappush(self._ready, position)
            else:
                heappush(self._due, (due_s, position))

    def put_back(self, position: int) -> None:
        """The record that was taken can start again immediately."""
        self.running -= 1
        heappush(self._ready, position)

    def abandon(self, position: int) -> None:
        """The record that was taken stays unsettled. Its key stays claimed; others continue."""
        self.running -= 1

    def defer(self, position: int, end: int) -> None:
        """The record that was taken stays unsettled. Other keys continue up to ``end``."""
        self.abandon(position)
        self._barriers = sorted(each for each in self._barriers if each != position)
        self.stop(end)

    def block(self, keys: Iterable[str]) -> None:
        """Before the first ``take``, keep all records of these keys from starting."""
        self._claimed.update(dict.fromkeys(keys))

    def settle(self, position: int) -> None:
        """The record that was taken is done with; the next one of its key may start."""
        self._settled[position] = 1
        self.running -= 1
        if self._claimed[self._keys[position]] is None:
            del self._claimed[self._keys[position]]  # nearly always: no other record of it was met
        else:
            self._release(position)

    def settle_first(self, count: int) -> None:
        """The first ``count`` records, none of them taken, were handled one after the other."""
        self._settled[:count] = b"\1" * count
        self._cursor = count

    def settle_behind(self, positions: Sequence[int]) -> None:
        """Records that were never taken are done with: parked, or handled in a group."""
        for position in positions:
            self._settled[position] = 1

    def retry_at(self, position: int, due_s: float) -> None:
        """The record that was taken is to start again at ``due_s``; its key waits until then."""
        self.running -= 1
        heappush(self._due, (due_s, position))

    def pause_after(self, position: int) -> None:
        """Take no later position until this one, which waits for a retry, is settled."""
        heappush(self._barriers, position)

    def fail(self, position: int) -> None:
        """The record that was taken stays unfinished: nothing at or after it starts any more."""
        self.running -= 1
        self._limit = min(self._limit, position)

    def stop(self, position: int = 0) -> None:
        """Nothing at or after ``position`` starts any more."""
        self._limit = min(self._limit, position)

    def stop_for_time(self, position: int) -> None:
        """Leave the records from this position to the next delivery."""
        self.stop(position)
        self.is_out_of_time = True

    def wake(self, now_s: float) -> None:
        """Lets the records start whose wait is over."""
        while self._due and self._due[0][0] <= now_s:
            heappush(self._ready, heappop(self._due)[1])

    def next_due_s(self, before: float = inf) -> float | None:
        """When the next waiting record may start, or None if none that may start waits."""
        if not self._due:
            return None
        limit = min(self._limit, before)
        if self._due[0][1] < limit:
            return self._due[0][0]
        return min((due for due, position in self._due if position < limit), default=None)

    @property
    def begun(self) -> bool:
        """Whether a record was ever taken."""
        return self._cursor > 0

    @property
    def finished(self) -> bool:
        """Nothing runs, and nothing will start any more. Ask after ``take`` returned None."""
        return (
            not self.running
            and self._cursor >= self._limit
            and not (self._ready and self._ready[0] < self._limit)
            and self.next_due_s() is None
        )

    def following(self, position: int, most: int) -> list[int]:
        """``position``, which was taken, and the next unsettled ones of its key that may still
        start; at most ``most``."""
        self._scan_remaining()
        later = self._claimed[self._keys[position]] or ()
        startable = (each for each in later if each < self._limit and not self._settled[each])
        return [position, *islice(startable, most - 1)]

    def is_settled(self, position: int) -> bool:
        return bool(self._settled[position])

    def settled_flags(self) -> bytes:
        return bytes(self._settled)

    @property
    def first_unsettled(self) -> int:
        """The lowest unsettled position, or the size of the batch."""
        position = self._settled.find(0)
        return len(self._settled) if position < 0 else position

    def unsettled(self) -> list[int]:
        """Every position that is not settled, ascending."""
        if 0 not in self._settled:
            return []
        return [position for position, settled in enumerate(self._settled) if not settled]

    def _scan_remaining(self) -> None:
        """Move the cursor to the end, so that every key's queue is complete."""
        while (position := self._claim_next()) is not None:
            heappush(self._ready, position)

    def _claim_next(self) -> int | None:
        """Advance the cursor to the next record whose key is free, and claim that key."""
        while self._cursor < self._limit:
            position = self._cursor
            self._cursor = position + 1
            if self._settled[position]:
                continue
            key = self._keys[position]
            if key not in self._claimed:
                self._claimed[key] = None
                return position
            waiting = self._claimed[key]
            if waiting is None:
                waiting = self._claimed[key] = deque()
            waiting.append(position)
        return None

    def _release(self, position: int) -> None:
        """Hands the claim on the key to its next position that was met, or gives it up."""
        key = self._keys[position]
        waiting = self._claimed[key]
        while waiting:
            following = waiting.popleft()
            if not self._settled[following]:
                heappush(self._ready, following)
                return
        del self._claimed[key]
