"""Tracks how far the records of one shard are settled.

Everything in this module is changed only under the channel's lock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from math import inf
from typing import Any, Literal, final

from shardlane.consumer.config import Bounds
from shardlane.record import build_unique_order_key
from shardlane.support.tracebacks import ErrorText

ServiceRecord = Mapping[str, Any]
"""An element of ``Records`` as Kinesis returns it, with its arrival time in epoch seconds."""

State = Literal["waiting", "running", "backing off", "settled", "abandoned"]
"""The state of a record. An "abandoned" record is left to the shard's next owner. This process
never settles it, so the watermark never passes it."""

MAX_DRAIN_POSTPONEMENTS = 2
"""How many times a record's next attempt may be postponed before a drain stops waiting for the
record. A record that was postponed more often is unlikely to succeed soon."""


@final
class Delivery:
    """One user record with its scheduling state. User code gets a ``HeldRecord`` instead."""

    __slots__ = (
        *("shard", "raw", "sub", "size_bytes", "state", "started_s"),
        *("key", "lane", "custom_key", "names", "key_error"),
        *("failures", "first_error", "parked", "postponements"),
    )

    started_s: float
    names: tuple[str, ...]
    """The keys under which the record can be parked. This attribute is unset until ``custom_key``
    is assigned."""

    def __init__(self, shard: ShardProgress, raw: ServiceRecord, sub: int = 0) -> None:
        self.shard = shard
        self.raw = raw
        self.sub = sub
        self.size_bytes = len(raw["Data"])
        self.state: State = "waiting"
        self.key: str | None = raw.get("PartitionKey")
        """The scheduling key. Records with the same key run in order; None means no ordering."""
        self.lane = 0
        self.custom_key: str | None = None
        """The order key, if the subscription has a key function."""
        self.key_error: Exception | None = None
        """The error that the key function raised, or None. A record with such an error fails
        without a handler call."""
        self.failures = 0
        self.first_error: ErrorText | None = None
        """The error of the first failed attempt, from its verdict until the record is finished."""
        self.parked = False
        """Whether the record was already parked, together with an earlier record of its key."""
        self.postponements = 0
        """The number of times that the record's next attempt was postponed, not counting the
        failure policy's normal retries. If a single delay is too long for a drain, the count is
        raised above ``MAX_DRAIN_POSTPONEMENTS`` so that a drain does not wait for the record."""

    def abandon(self) -> None:
        self.state, self.first_error = "abandoned", None

    @property
    def is_finished(self) -> bool:
        return self.state in ("settled", "abandoned")

    @property
    def is_left_behind(self) -> bool:
        """Whether this process leaves the record's next attempt to the shard's next owner."""
        keeps_failing = self.postponements > MAX_DRAIN_POSTPONEMENTS
        return self.shard.cut_off or (self.shard.halted and keeps_failing)

    @property
    def sequence_number(self) -> str:
        return str(self.raw["SequenceNumber"])

    @property
    def partition_key(self) -> str | None:
        return self.raw.get("PartitionKey")

    @property
    def arrival_ms(self) -> int:
        return round(float(self.raw["ApproximateArrivalTimestamp"]) * 1000)

    @property
    def position(self) -> tuple[str, int]:
        return self.sequence_number, self.sub

    @property
    def order_key(self) -> str:
        """The key under which the record is parked if it fails."""
        key: str | None = self.custom_key or self.raw.get("PartitionKey")
        return build_unique_order_key(*self.position) if key is None else key

    def __str__(self) -> str:
        """Return the record's position for log lines, without its key or payload."""
        sub = f".{self.sub}" if self.sub else ""
        return f"{self.shard.shard_id}: record {self.sequence_number}{sub}"


@dataclass(eq=False, slots=True, kw_only=True)
class ShardProgress:
    """The state of one owned shard. Each new lease and each seek creates a new instance."""

    stream: str
    shard_id: str
    fence: int = 0
    skip_through: tuple[int, int] | None = None
    """The checkpoint at which the reader started. Records at or before this position are skipped if
    Kinesis returns them again."""
    hash_range: tuple[int, int] | None = None
    deadline_s: float = inf
    """The monotonic time at which the lease may expire. No handler call may start at or after this
    time."""
    notify: Callable[[], None] = lambda: None
    """A callback that wakes the tasks that read the shard and write its lease. It must not call the
    channel."""
    is_redrive: bool = False
    """Whether the records come from the parking lot, in which case there is no lease."""
    parked_key: str | None = None
    """The parked key that is being redriven. It differs from the record's order key if the ``key=``
    function has changed since the record was parked."""

    backlog: deque[ServiceRecord | Delivery] = field(default_factory=deque)
    """Prefetched records, which have not entered the lanes yet. To reduce garbage collection work,
    a record that is not aggregated is wrapped in a ``Delivery`` only when it is about to enter a
    lane."""
    arrived: deque[Delivery] = field(default_factory=deque)
    """The records after the watermark that have been added to the lanes, in stream order."""
    displaced: deque[Delivery] = field(default_factory=deque)
    """Records that were removed from the lanes to make room for another shard's records."""
    awaits_lane: Delivery | None = None
    """The last record that could not enter its lane because the lane was full."""
    waiting: int = 0
    """The number of the shard's records in the lanes that have not started."""
    unsettled_bytes: int = 0
    """The total payload size of the records in ``arrived``."""
    last_read_records: int = 0
    last_record_bytes: int = 0
    """The average record size in the last non-empty read. ``last_read_records`` is the number of
    records in that read."""
    paused: bool = False
    """Whether the shard is paused because the key of its next record is not known yet. While it is
    paused, its prefetched records do not enter the lanes."""
    ended: bool = False
    """Whether the shard is closed in Kinesis and its last record has been passed to the channel."""
    halted: bool = False
    """Whether the shard is draining. Reading has stopped, and only the records from
    ``find_records_to_finish`` can still start."""
    cut_off: bool = False
    """Whether the shard may not start any more records, even to complete a drain. Calls that are
    running can still advance the watermark."""
    closed: bool = False
    """Whether this instance is retired, for example after a seek or the end of the lease. No record
    may start, and the watermark no longer moves."""
    lost: bool = False
    """Whether processing has ended because another process may own the shard's lease."""
    watched: bool = False
    """Whether to call ``notify`` when the watermark moves. While the shard is draining, ``notify``
    is also called when any record is settled."""
    _mark_number: str | None = None
    _mark_sub: int = 0

    @property
    def watermark(self) -> tuple[str, int] | None:
        """The position up to and including which every record is settled."""
        return None if self._mark_number is None else (self._mark_number, self._mark_sub)

    @property
    def unsettled(self) -> int:
        return len(self.arrived)

    @property
    def oldest(self) -> Delivery | None:
        """The first unsettled record. Statistics may read this without the lock."""
        try:
            return self.arrived[0]
        except IndexError:
            return None

    @property
    def running(self) -> int:
        """The number of running handlers. Statistics may read this without the lock."""
        return sum(delivery.state == "running" for delivery in self.arrived.copy())

    @property
    def repeats(self) -> int:
        """The number of settled records beyond the watermark. Reading this needs no lock."""
        return sum(delivery.state == "settled" for delivery in self.arrived.copy())

    @property
    def is_failing(self) -> bool:
        """Whether the oldest unsettled record has failed or has had an attempt postponed."""
        oldest = self.oldest
        return oldest is not None and bool(oldest.failures or oldest.postponements)

    def is_full(self, bounds: Bounds) -> bool:
        return (
            len(self.arrived) >= bounds.unsettled_records
            or self.unsettled_bytes >= bounds.unsettled_bytes
        )

    def settle(self, delivery: Delivery) -> None:
        """Settle a record, and advance the watermark as far as all records are settled."""
        delivery.state = "settled"
        delivery.first_error = delivery.key_error = None
        if self.closed:
            self.arrived.remove(delivery)
            self.unsettled_bytes -= delivery.size_bytes
            self.wake()
            return
        arrived, passed = self.arrived, None
        while arrived and arrived[0].state == "settled":
            passed = arrived.popleft()
            self.unsettled_bytes -= passed.size_bytes
        if passed is not None:
            self._mark_number, self._mark_sub = passed.raw["SequenceNumber"], passed.sub
        if self.watched and (passed is not None or self.halted):
            self.wake()

    def wake(self) -> None:
        self.watched = False
        self.notify()

    def find_records_to_finish(self) -> set[Delivery]:
        """Return the records that must still be finished to drain the shard.

        These are all records up to the last one that has started. If any of them stayed unsettled,
        the next owner would repeat the later ones. The watermark cannot pass a record that keeps
        failing, so that record and all later ones are excluded.
        """
        found: set[Delivery] = set()
        before: list[Delivery] = []
        for delivery in () if self.cut_off else self.arrived:
            if delivery.state == "abandoned" or (
                delivery.state == "backing off" and delivery.postponements > MAX_DRAIN_POSTPONEMENTS
            ):
                break
            before.append(delivery)
            if delivery.state in ("running", "settled"):
                found.update(before)
                before.clear()
        return found

    def forget_abandoned(self) -> None:
        """Remove a draining shard's records from memory if they can no longer affect its
        watermark."""
        if self.closed:
            self.arrived = deque(
                delivery for delivery in self.arrived if delivery.state == "running"
            )
            self.unsettled_bytes = sum(delivery.size_bytes for delivery in self.arrived)
        while self.arrived and self.arrived[-1].state == "abandoned":
            self.unsettled_bytes -= self.arrived.pop().size_bytes
