"""Checks the stream's records, handler calls and lease writes against the delivery contract.

The ledger only observes the simulation. The consumers under test cannot read it.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from shardlane.consumer.leases import Change, Lease
from tests.support import ledger

READS_PER_S = 5
CHECKPOINT_S = 1.0
_ROUNDING_S = 1e-6

Verb = Literal["create", "write", "take", "hand_off", "delete"]


@dataclass(frozen=True, slots=True)
class Write:
    """A write to the lease table. ``me`` is the worker that sent it."""

    verb: Verb
    shard_id: str
    me: str = ""
    change: Change | None = None

    @property
    def is_seek(self) -> bool:
        checkpoint = None if self.change is None else self.change.checkpoint
        return checkpoint is not None and not (checkpoint.is_number or checkpoint.is_end)


@dataclass(frozen=True, slots=True)
class Put:
    """A user record and its position in the stream."""

    number: int
    key: str
    shard_id: str
    sequence: int
    sub: int
    arrival_ms: int


class Ledger(ledger.Ledger):
    """Checks each event as soon as the simulation reports it.

    ``first_breach`` describes the first violation, and ``trace`` contains the most recent events.
    """

    def __init__(self, now_s: Callable[[], float], *, keeps_order: bool) -> None:
        super().__init__()
        self._now_s = now_s
        self._keeps_order = keeps_order
        self._closed = False
        self.first_breach: str | None = None
        self.on_breach: Callable[[], None] = _nobody
        self.trace: deque[str] = deque(maxlen=60)
        self.puts: dict[int, Put] = {}
        self._by_shard: dict[str, list[Put]] = defaultdict(list)
        self._parked: set[int] = set()
        """The records in the lot.

        Later records of their keys must wait until these are redriven.
        """
        self._done_since_seek: dict[str, set[int]] = defaultdict(set)
        """Each shard's handled or parked records. A seek clears them, because it replays all."""
        self._handled_since_seek: dict[str, set[int]] = defaultdict(set)
        self._done_of_shard: dict[str, int] = defaultdict(int)
        self._had_row: set[str] = set()
        self._fences: dict[str, int] = {}
        self.rows: dict[str, Lease] = {}
        self._checkpoints_s: dict[str, float] = {}
        self._reads: dict[tuple[str, str], deque[float]] = defaultdict(
            lambda: deque(maxlen=READS_PER_S + 1)
        )
        self._from_ms: dict[str, int] = {}
        """Each shard's start time. Records that arrived earlier need not be delivered."""
        self.received_s: dict[str, float] = defaultdict(float)
        """When a worker last received a valid response from each shard."""
        self.duplicates = 0
        self.parkings = 0

    # --- the stream -------------------------------------------------------------------------

    def put(self, put: Put) -> None:
        self.puts[put.number] = put
        self.write(put.number, put.key)
        self._by_shard[put.shard_id].append(put)

    def is_wanted(self, put: Put) -> bool:
        """Return whether the record must be delivered, because it follows the shard's start time.

        Every record must be delivered while the shard has no lease.
        """
        return put.arrival_ms >= self._from_ms.get(put.shard_id, 0)

    # --- handlers ---------------------------------------------------------------------------

    def started(self, machine: str, owner: str, number: int, shard_id: str, fence: int) -> None:
        """Check that a call starts under its worker's lease, and with the latest fence."""
        self._note(f"{machine} starts {number} ({self.puts[number].key}, {shard_id}) under {fence}")
        row = self.rows.get(shard_id)
        if row is None or not row.held_by(owner) or fence != self._fences[shard_id]:
            self.breach(
                f"{machine} started {number} of {shard_id} under the fence {fence}, but the lease "
                f"is {row}, taken under {self._fences.get(shard_id)}"
            )

    def reached(self, machine: str, number: int) -> None:
        """Check that the key's earlier records are done, or count the record as a duplicate."""
        if number in self.effects:
            self.duplicates += 1
        elif self._keeps_order and not self.may_be_passed(number):
            self.check_order(number)

    def may_be_passed(self, number: int) -> bool:
        """A record from before the first start is optional, although a seek may deliver it."""
        return not self.is_wanted(self.puts[number])

    def settled(self, machine: str, number: int, how: str = "handled") -> None:
        """Note that a record was handled or dropped."""
        self._note(f"{machine} {how} {number}")
        self._handled_since_seek[self.puts[number].shard_id].add(number)
        self.effects[number] += 1
        self._parked.discard(number)
        self._done_since_seek[self.puts[number].shard_id].add(number)

    def parked(self, number: int) -> None:
        """Note that a record was parked. A checkpoint may pass it, but it must still be handled."""
        self._note(f"parked {number}")
        self._parked.add(number)
        self.parkings += 1
        self._done_since_seek[self.puts[number].shard_id].add(number)

    def check_parking(self, number: int) -> None:
        """Check that a record that is being parked is ahead of its shard's stored checkpoint.

        Otherwise, its redrive could follow later records of its key.
        """
        put = self.puts[number]
        if _has_passed(row := self.rows[put.shard_id], put):
            self.breach(f"{number} was parked at or behind the checkpoint: {_brief(row)}")

    def noted(self, line: str) -> None:
        """Add a line to the trace that explains a breach."""
        self._note(line)

    # --- the lease table --------------------------------------------------------------------

    def table_changed(
        self, what: Write, before: Lease | None, after: Lease | None, sent_s: float
    ) -> None:
        self._note(f"{what.verb} by {what.me or 'somebody'}: {_brief(after)}")
        if after is None:
            self.rows.pop(what.shard_id, None)
            return
        self.rows[what.shard_id] = after
        if what.verb == "create":
            self._created(after)
        if what.verb == "take":
            self._taken(what, before, after)
        if before is not None and after.checkpoint != before.checkpoint:
            self._moved(what, before, after, sent_s)

    def _created(self, row: Lease) -> None:
        if row.shard_id in self._had_row:
            self.breach(f"{row.shard_id} got a second lease: {row}")
        self._had_row.add(row.shard_id)
        # A child shard must not start later than its parents, or the records in between would be
        # skipped.
        begins = [0 if row.start_ms is None else row.start_ms]
        begins += [self._from_ms[parent] for parent in row.parents if parent in self._from_ms]
        self._from_ms[row.shard_id] = min(begins)

    def _taken(self, what: Write, before: Lease | None, after: Lease) -> None:
        if after.counter <= self._fences.get(what.shard_id, -1):
            self.breach(f"the fence of {what.shard_id} did not grow: {before} → {after}")
        self._fences[what.shard_id] = after.counter
        for parent in after.parents:
            row = self.rows.get(parent)
            if row is not None and not row.is_ended:
                self.breach(f"{what.shard_id} was taken before its parent {parent} had ended")

    def _moved(self, what: Write, before: Lease, after: Lease, sent_s: float) -> None:
        if what.is_seek:
            self._done_since_seek[what.shard_id].clear()
            self._handled_since_seek[what.shard_id].clear()
            self._done_of_shard[what.shard_id] = 0
            return
        if after.checkpoint.order < before.checkpoint.order:
            self.breach(f"the checkpoint of {what.shard_id} went back: {before} → {after}")
        unsettled = self._unsettled(what.shard_id, after)
        if unsettled is not None:
            self.breach(
                f"the checkpoint of {what.shard_id} is {after.checkpoint}, past {unsettled} which "
                "is not settled"
            )
        assert what.change is not None
        if not what.change.give_up:
            last_s = self._checkpoints_s.get(what.shard_id, float("-inf"))
            if sent_s < last_s + CHECKPOINT_S - _ROUNDING_S:
                self.breach(
                    f"two checkpoints of {what.shard_id} within a second: {last_s}, {sent_s}"
                )
            self._checkpoints_s[what.shard_id] = sent_s

    def _unsettled(self, shard_id: str, row: Lease) -> Put | None:
        """Return the first required record that the checkpoint has passed but is not settled."""
        puts, done = self._by_shard[shard_id], self._done_since_seek[shard_id]
        at = self._done_of_shard[shard_id]
        while at < len(puts) and (puts[at].number in done or not self.is_wanted(puts[at])):
            at += 1
        self._done_of_shard[shard_id] = at
        return puts[at] if at < len(puts) and _has_passed(row, puts[at]) else None

    # --- reading and memory -----------------------------------------------------------------

    def read(self, owner: str, shard_id: str) -> None:
        """Check the rate of GetRecords calls.

        Each process has its own count, because it cannot know when its predecessor last read.
        """
        times = self._reads[owner, shard_id]
        times.append(self._now_s())
        if len(times) > READS_PER_S and times[-1] - times[0] < 1 - _ROUNDING_S:
            self.breach(f"{owner} read {shard_id} {len(times)} times within a second: {times}")

    def held(self, machine: str, *, depth: int, most_depth: int, unsettled: int, most: int) -> None:
        """Check the number of records in a machine's memory against the limits."""
        if depth > most_depth:
            self.breach(f"{machine} has {depth} deliveries in the channel, of {most_depth}")
        if unsettled > most:
            self.breach(f"{machine} has {unsettled} unsettled records of one shard, of {most}")

    # --- the end ----------------------------------------------------------------------------

    def undelivered(self) -> list[Put]:
        # A record that is redriven while a seek reads it again is handled only once, because the
        # redrive deletes it from the lot.
        return [
            put
            for put in self.puts.values()
            if put.number not in self._handled_since_seek[put.shard_id]
            and (put.number in self._parked or self.is_wanted(put))
        ]

    def close(self) -> None:
        """Ignore all further breaches, because the simulation is shutting down."""
        self._closed = True

    # --- helpers ----------------------------------------------------------------------------

    def _note(self, line: str) -> None:
        self.trace.append(f"{self._now_s():8.3f}  {line}")

    def breach(self, why: str) -> None:
        if self.first_breach is None and not self._closed:
            self.first_breach = f"at {self._now_s():.3f} s: {why}"
            self.on_breach()


def _has_passed(row: Lease, put: Put) -> bool:
    """Return whether the record is at or behind the lease's checkpoint."""
    checkpoint = row.checkpoint
    return checkpoint.is_end or (
        checkpoint.is_number and (put.sequence, put.sub) <= (int(checkpoint.value), checkpoint.sub)
    )


def _brief(row: Lease | None) -> str:
    if row is None:
        return "gone"
    place = row.checkpoint.value[-14:]
    finishing = "" if row.checkpoint_owner is None else f", {row.checkpoint_owner} finishes"
    return f"{row.shard_id} c={row.counter} {row.owner}{finishing} at {place}.{row.checkpoint.sub}"


def _nobody() -> None:
    """Do nothing. This is the default for ``on_breach``."""
