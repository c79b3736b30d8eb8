"""The values that a batch and recovery exchange. Neither sees the other's state."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from shardlane.batch.recovery.hangs import HungRecord
from shardlane.batch.scheduling.bulk import BulkCalls, BulkPlan
from shardlane.errors import HandlerTimeout


class DeliveryPlan(NamedTuple):
    """How a batch continues the work of an earlier delivery. A healthy batch has no plan."""

    end: int
    """No record starts from this position on."""
    postponed: Collection[int]
    """Records from ``end`` on that were unfinished at an earlier timeout."""
    is_stalled: bool
    """Whether the first Kinesis record runs before any other, so that it has the whole time."""
    attempts: Mapping[int, tuple[int, float]]
    """The number and duration of the attempts that earlier deliveries made."""
    dropped: Mapping[int, str]
    """The reasons for the records that were dropped but could not be acknowledged."""
    hangs: Mapping[int, HungRecord]
    outage_parked_ms: float
    """When a hung record of this shard was last parked during an outage."""
    bulk: BulkPlan


class RunningCall:
    """A call of the handler that has not finished."""

    __slots__ = ("coroutine", "group", "stack", "started_s", "thread_id")

    def __init__(self, group: list[int], started_s: float, thread_id: int) -> None:
        self.group = group
        self.started_s = started_s
        self.thread_id = thread_id
        self.coroutine: Any = None
        self.stack = ""
        """Where the call was at the deadline."""

    def timeout(self, now_s: float) -> HandlerTimeout:
        message = f"the handler was still running after {now_s - self.started_s:.1f} s"
        return HandlerTimeout(message, stack=self.stack)


class Snapshot(NamedTuple):
    """The state of a batch at one moment, as far as it matters to the next delivery."""

    calls: Sequence[RunningCall]
    """The calls that did not finish in time."""
    first_unsettled: int
    """The lowest unsettled position, or the size of the batch."""
    is_out_of_time: bool
    has_errors: bool
    needs_successes: bool
    """Whether a record cannot be dropped until others succeed."""
    stopped: Collection[int]
    dropped: Mapping[int, str]
    attempts: Mapping[int, tuple[int, float]]
    """The number and duration of the attempts of unsettled records in the first Kinesis record."""
    hangs: Mapping[int, HungRecord]
    """The hung records that are still unsettled."""
    postponed: Collection[int]
    canaries: Collection[int]
    bulk: BulkCalls | None
    """A copy."""
    settled: bytes
    """Whether each position is settled."""
