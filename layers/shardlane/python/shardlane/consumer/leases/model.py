"""A lease, and the conditional writes that every lease store implements."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, Protocol

from shardlane.parking.stores import OwnerCheck

SHARD_END: Final = "SHARD_END"
TRIM_HORIZON: Final = "TRIM_HORIZON"
LATEST: Final = "LATEST"
AT_TIMESTAMP: Final = "AT_TIMESTAMP"

_RANK = {TRIM_HORIZON: 0, LATEST: 1, AT_TIMESTAMP: 1, SHARD_END: 3}
_NUMBER_RANK = 2


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """Everything up to and with this place is settled.

    ``value`` is a sequence number (decimal digits) or one of the four words above;
    ``sub`` is the place within an aggregated record, 0 for a plain one. A ``sub`` of −1 says that
    not even the record ``value`` itself is settled: a start *at* it.

    Source: ``ExtendedSequenceNumber`` of the Kinesis Client Library.
    """

    value: str
    sub: int = 0

    def __post_init__(self) -> None:
        if self.value not in _RANK and not (self.value.isascii() and self.value.isdigit()):
            raise ValueError(
                f"checkpoint must be a sequence number or one of {', '.join(sorted(_RANK))}, "
                f"got {self.value!r}"
            )

    @property
    def is_number(self) -> bool:
        return self.value not in _RANK

    @property
    def is_end(self) -> bool:
        return self.value == SHARD_END

    @property
    def place(self) -> tuple[str, int]:
        return (self.value, self.sub)

    @property
    def order(self) -> tuple[int, int, int]:
        """For comparing two checkpoints of one shard: numbers as integers, not as text."""
        if self.is_number:
            return (_NUMBER_RANK, int(self.value), self.sub)
        return (_RANK[self.value], 0, 0)


HORIZON: Final = Checkpoint(TRIM_HORIZON)
ENDED: Final = Checkpoint(SHARD_END)


OWNER_PREFIX = "shardlane/"
"""Owners that answer a hand-over; the client library's versions 1 and 2 would never release."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lease:
    """One shard's row. ``counter`` moves with every write of an owner and never goes back."""

    shard_id: str
    counter: int = 0
    owner: str | None = None
    """None when free."""
    checkpoint_owner: str | None = None
    """During a hand-over: who still finishes what it started, while ``owner`` waits."""
    checkpoint: Checkpoint = HORIZON
    switches: int = 0
    """Changes of owner since the last checkpoint."""
    parents: frozenset[str] = frozenset()
    children: frozenset[str] = frozenset()
    hash_range: tuple[str, str] | None = None
    """First and last hash key, decimal."""
    stream_created_ms: int | None = None
    """When the stream was created: tells a stream from an earlier one of its name."""
    start_ms: int | None = None
    """Epoch milliseconds (the service's clock) that a start by time is kept at."""
    caught_up_ms: int | None = None
    """When the checkpoint last covered the whole shard, or else when the lease was created (epoch
    milliseconds). It distinguishes an idle shard from one whose records expired unread."""
    seek_ms: int | None = None
    """When the last seek was requested (epoch milliseconds). It tells a new owner that the
    records it reads may be replays."""

    def held_by(self, me: str) -> bool:
        """Whether ``me`` may renew and checkpoint: the owner, or the one handing over."""
        if self.checkpoint_owner is None:
            return self.owner == me
        return self.checkpoint_owner == me

    @property
    def holder(self) -> str | None:
        """Whose work the shard is now."""
        return self.checkpoint_owner or self.owner

    @property
    def is_ended(self) -> bool:
        return self.checkpoint.is_end


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """What a WRITE changes beside the counter."""

    checkpoint: Checkpoint | None = None
    start_ms: int | None = None
    """With a checkpoint at a time, after a seek."""
    caught_up_ms: int | None = None
    seek_ms: int | None = None
    children: frozenset[str] = frozenset()
    """With the checkpoint SHARD_END."""
    give_up: bool = False
    """The last write of this holder: the lease is free, or the next owner's, after it."""
    handing_over: bool = False
    """How the row looked when this was decided: giving up removes ``checkpoint_owner`` then, and
    ``owner`` otherwise. A row that looks different refuses it."""


RENEWAL = Change()


def may_write(row: Lease, counter: int, me: str, change: Change) -> bool:
    """WRITE: nobody wrote in between, the lease is mine, and giving it up means what I think."""
    return (
        row.counter == counter
        and row.held_by(me)
        and (not change.give_up or gives_up_the_right_name(row, change))
    )


def may_take(row: Lease, seen: Lease) -> bool:
    """TAKE: the row is as it was seen."""
    return row.counter == seen.counter and row.owner == seen.owner


def may_hand_off(row: Lease, owner: str) -> bool:
    """HANDOFF: that owner still has it, and no other hand-over is under way."""
    return row.owner == owner and row.checkpoint_owner is None


def may_delete(row: Lease, counter: int) -> bool:
    return row.counter == counter


def gives_up_the_right_name(row: Lease, change: Change) -> bool:
    return change.handing_over == (row.checkpoint_owner is not None)


def written(row: Lease, change: Change) -> Lease:
    """The row after a WRITE."""
    row = replace(row, counter=row.counter + 1)
    if change.checkpoint is not None:
        row = replace(row, checkpoint=change.checkpoint, switches=0)
    if change.start_ms is not None:
        row = replace(row, start_ms=change.start_ms)
    if change.caught_up_ms is not None:
        row = replace(row, caught_up_ms=change.caught_up_ms)
    if change.seek_ms is not None:
        row = replace(row, seek_ms=change.seek_ms)
    if change.children:
        row = replace(row, children=change.children)
    if change.give_up and change.handing_over:
        return replace(row, checkpoint_owner=None)
    return replace(row, owner=None) if change.give_up else row


def is_switch(row: Lease, me: str) -> bool:
    """Whether a TAKE replaces a holder that never released the lease.

    During a handover, ``owner`` is already the worker that asked, so it may be ``me``.
    """
    return row.owner not in (None, me) or row.checkpoint_owner is not None


def taken(row: Lease, me: str, stream_created_ms: int, start_ms: int | None) -> Lease:
    """The row after a TAKE. ``start_ms`` is kept only if the row has none."""
    return replace(
        row,
        owner=me,
        checkpoint_owner=None,
        counter=row.counter + 1,
        switches=row.switches + is_switch(row, me),
        stream_created_ms=stream_created_ms,
        start_ms=start_ms if row.start_ms is None else row.start_ms,
    )


def handed_off(row: Lease, me: str) -> Lease:
    """The row after a HANDOFF: mine once its holder releases it. The counter stands, so that the
    holder's writes go on."""
    return replace(row, owner=me, checkpoint_owner=row.owner)


@dataclass(frozen=True, slots=True)
class Done:
    """The write happened; ``row`` is how the lease looks after it."""

    row: Lease


@dataclass(frozen=True, slots=True)
class Refused:
    """Its condition did not hold; ``row`` is the lease as it is, None if there is none."""

    row: Lease | None


@dataclass(frozen=True, slots=True)
class Unknown:
    """Nobody knows whether it happened: a time-out, a server error, a throttle."""

    reason: str


Answer = Done | Refused | Unknown


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamIdentity:
    """Which stream the leases are of."""

    name: str
    arn: str
    created_ms: int
    """Whole seconds in milliseconds: what DescribeStreamSummary tells."""
    retention_ms: int = 24 * 3_600_000
    routes_by_key: bool = True
    """False if the stream's RecordDistributionStrategy is AUTO."""

    @property
    def account(self) -> str:
        return self.arn.split(":")[4]


class LeaseTable(Protocol):
    """The leases of one stream. Reads are strongly consistent, writes atomic and conditional.
    Nothing is raised for what a network can do."""

    async def scan(self) -> list[Lease] | Unknown:
        """Every lease of the stream. Raises ``LeaseTableError`` if the table has gone."""

    async def create(self, lease: Lease) -> Answer:
        """CREATE, if there is none of that shard."""

    async def write(self, shard_id: str, counter: int, me: str, change: Change) -> Answer:
        """WRITE: renewal, checkpoint, release and end, if ``may_write``."""

    async def take(self, seen: Lease, me: str, start_ms: int | None) -> Answer:
        """TAKE a lease as it was seen, if ``may_take``; a row without a start time gets this."""

    async def hand_off(self, shard_id: str, owner: str, me: str) -> Answer:
        """HANDOFF: asks the owner to finish and release it to me, if ``may_hand_off``."""

    def owner_check(self, shard_id: str, me: str) -> OwnerCheck | None:
        """For a transaction elsewhere: the condition that ``me`` holds the lease; None if no other
        process sees these leases."""

    async def delete(self, shard_id: str, counter: int) -> Answer:
        """Deletes the row, if ``may_delete``; the answer shows it as it was."""


class LeaseStore(Protocol):
    """Where a subscription keeps its leases."""

    @property
    def is_shared(self) -> bool:
        """Whether other processes see these leases."""

    async def open(self, stream: StreamIdentity, answer_s: float = 2.5) -> LeaseTable:
        """The leases of a stream; makes the table if need be. ``answer_s``: after that nobody waits
        for the answer to a request. Raises ``LeaseTableError`` if it cannot be used."""

    async def close(self) -> None:
        """Frees connections and threads."""
