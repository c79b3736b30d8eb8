"""Describes an aggregate in which a delivery ran out of time.

Lambda cannot acknowledge a part of an aggregate. An aggregate that does not fit into an invocation
therefore blocks its shard although no part fails, and only the log can tell the operator why.
"""

from __future__ import annotations

from collections.abc import Sequence

from shardlane.batch.deadline.strategies import CALL_DURATION_SAFETY_FACTOR
from shardlane.batch.plan import RunningCall, Snapshot
from shardlane.batch.state import Batch

# ``shardlane stuck`` parses these two texts.
_PROGRESS = "Aggregate %s is first in this delivery, and %d of its %d parts finished in time."
_TOO_LONG = (
    " No part appears to hang, so the aggregate is too long for the timeout of %.0f s "
    "(keys: %d). See docs/operations/runbooks.md#failed."
)


def describe_aggregate_at_early_end(batch: Batch) -> str:
    """Return the result of ``describe_aggregate`` for a batch that has ended.

    Return an empty string if a failure, and not the time, left the aggregate unfinished.
    """
    parts = _count_first_parts(batch)
    if batch.first_unsettled >= parts or batch.keys.lookup_error or batch.has_blocked_keys:
        return ""
    snapshot, calls = batch.snapshot(), batch.list_abandoned_calls()
    if not calls and any(position < parts for position in snapshot.stopped):
        return ""
    return describe_aggregate(batch, snapshot, calls, batch.clock.monotonic_s())


def describe_aggregate(
    batch: Batch, snapshot: Snapshot, calls: Sequence[RunningCall], now_s: float
) -> str:
    """Return the sentences to log if the delivery's first record is an unfinished aggregate.
    Otherwise return an empty string. ``calls`` are the calls that were running at ``now_s``."""
    parts, records = _count_first_parts(batch), batch.records
    if snapshot.first_unsettled >= parts:
        return ""
    # The fast path sets no flags while it runs, but it finishes the parts in order.
    finished = max(snapshot.first_unsettled, snapshot.settled.count(1, 0, parts))
    text = _PROGRESS % (records.sequence_numbers[0], finished, parts)
    if _has_failures(batch, snapshot) or _may_be_hung(batch, snapshot, calls, now_s):
        return text
    return text + _TOO_LONG % (batch.budget.invocation.timeout_s, len(set(records.keys[:parts])))


def _count_first_parts(batch: Batch) -> int:
    """Return the number of parts of the invocation's first Kinesis record, or 0 unless that record
    is an aggregate at the start of this batch."""
    numbers = batch.records.sequence_numbers
    is_aggregate = len(numbers) > 1 and numbers[0] == numbers[1]
    if is_aggregate and int(numbers[0]) == batch.budget.invocation.lowest_number:
        return numbers[: batch.records.first_record_end].count(numbers[0])
    return 0


def _has_failures(batch: Batch, snapshot: Snapshot) -> bool:
    """Return whether failing parts may have used the time. Dropped parts do not count, because
    later deliveries skip them."""
    has_failed_bulk_call = snapshot.bulk is not None and snapshot.bulk.has_failed
    return has_failed_bulk_call or bool(batch.get_failed_positions() - snapshot.dropped.keys())


def _may_be_hung(
    batch: Batch, snapshot: Snapshot, calls: Sequence[RunningCall], now_s: float
) -> bool:
    """Return whether a running call has exceeded the expected duration or, if no call is running,
    whether a note lists a part as hung.

    Notes do not count while calls run, because every timeout notes its calls, even healthy ones.
    """
    if not calls and snapshot.hangs:
        return True
    ran_s = max((now_s - call.started_s for call in calls), default=0.0)
    return ran_s >= CALL_DURATION_SAFETY_FACTOR * batch.budget.longest_call_s
