"""Combines the concurrent parking writes of a shard into one transaction at a time.

Every parking transaction checks the shard's lease item, so concurrent ones would cancel each other.
Each caller gets the result that a separate transaction would have had. Writes that were cancelled
because of another key are sent again with the next group.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, TypeVar

from shardlane.consumer.channel.progress import ShardProgress
from shardlane.consumer.leases.access import LeaseAccess
from shardlane.consumer.threads import DaemonPool
from shardlane.errors import StoreUnavailable
from shardlane.parking.contract import MAX_TRANSACTION_BYTES, OwnerCheck
from shardlane.parking.transactions import Result, Transact, TransactionCancelled, Write

T = TypeVar("T")

_MAX_WRITES_PER_TRANSACTION = 99
"""The limit on writes per transaction. DynamoDB accepts 100 actions, including the lease check."""
_GROUPING_WAIT_S = 0.002
"""The delay before each transaction. During this delay, lanes that were waiting for the previous
transaction can add their next writes."""
_MAX_CONFLICTS = 8
_CONFLICT_WAIT_S = 0.01
_CONFLICT_CODE = "TransactionConflict"
_NON_TRANSIENT_CODES = {"None", "ConditionalCheckFailed"}


@dataclass(eq=False)
class _TransactionPart:
    """The writes of one caller, which are applied together or not at all."""

    writes: Sequence[Write]
    result: asyncio.Future[Result]
    shard: ShardProgress | None
    conflicts: int = 0
    is_alone: bool = False

    def __post_init__(self) -> None:
        items = [request.get("Item") or request["Key"] for _, request in self.writes]
        self.item_ids = {(item["pk"]["S"], item["sk"]["S"]) for item in items}
        self.size_bytes = sum(map(_estimate_size_bytes, items))

    def fail(self, error: Exception) -> None:
        if not self.result.done():
            self.result.set_exception(error)

    def reject_if_stale(self) -> None:
        """Report a failed lease check to the caller if its records' shard has been closed."""
        if self.shard is not None and self.shard.closed and not self.result.done():
            self.result.set_result((False, [False] * len(self.writes)))


class GroupCommit:
    """Queues each shard's parking writes, and sends them in combined transactions.

    The queues are on the event loop. The requests run in ``pool``.
    """

    def __init__(self, pool: DaemonPool, access: LeaseAccess) -> None:
        self.access = access
        self._pool = pool
        self._queues: dict[str, list[_TransactionPart]] = {}
        self._senders: dict[str, asyncio.Task[None]] = {}
        self._is_closed = False

    async def write(
        self,
        shard_id: str,
        check: OwnerCheck,
        transact: Transact,
        writes: Sequence[Write],
        shard: ShardProgress | None = None,
    ) -> Result:
        if self._is_closed:
            raise StoreUnavailable("the worker has stopped")
        part = _TransactionPart(writes, asyncio.get_running_loop().create_future(), shard)
        self._queues.setdefault(shard_id, []).append(part)
        if shard_id not in self._senders:
            sender = asyncio.create_task(self._send_queued_writes(shard_id, check, transact))
            self._senders[shard_id] = sender
        return await part.result

    def close(self) -> None:
        """Stop sending transactions, and fail the waiting writes with ``StoreUnavailable``."""
        self._is_closed = True
        for shard_id, sender in self._senders.items():
            sender.cancel()
            for part in self._queues[shard_id]:
                part.fail(StoreUnavailable("the worker has stopped"))
        self._pool.close()

    async def _send_queued_writes(
        self, shard_id: str, check: OwnerCheck, transact: Transact
    ) -> None:
        queue = self._queues[shard_id]
        try:
            while queue:
                await asyncio.sleep(_GROUPING_WAIT_S + queue[0].conflicts * _CONFLICT_WAIT_S)
                await self.access.yield_to_renewals()
                async with self.access.lock_lease(shard_id):
                    for part in queue:
                        part.reject_if_stale()
                    if pending := [part for part in queue if not part.result.done()]:
                        await self._send_transaction(_select_group(pending), check, transact)
                queue[:] = [part for part in queue if not part.result.done()]
        finally:
            del self._queues[shard_id], self._senders[shard_id]
            for part in queue:
                part.fail(StoreUnavailable("the parking transaction was interrupted"))

    async def _send_transaction(
        self, group: list[_TransactionPart], check: OwnerCheck, transact: Transact
    ) -> None:
        """Send a group of writes in one transaction. Writes that neither succeed nor fail stay
        queued."""
        writes = [("ConditionCheck", check), *(write for part in group for write in part.writes)]
        try:
            failed = await self._pool.run(transact, writes)
        except Exception as error:
            if isinstance(error, TransactionCancelled) and _has_transient_error_codes(
                error, len(writes)
            ):
                _fail_cancelled_parts(group, error)
            elif isinstance(error, StoreUnavailable) or len(group) == 1:
                for part in group:
                    part.fail(error)
            # One caller's writes may be invalid. Resend each caller's writes separately, so that
            # the others can succeed.
            else:
                for part in group:
                    part.is_alone = True
            return
        for part, part_results in _split_results(group, failed):
            if (failed[0] or any(part_results) or not any(failed)) and not part.result.done():
                part.result.set_result((not failed[0], part_results))


def _select_group(queue: Sequence[_TransactionPart]) -> list[_TransactionPart]:
    """Return the oldest queued writes that fit in one transaction, with no item included twice."""
    first = queue[0]
    group, item_ids, size_bytes = [first], set(first.item_ids), first.size_bytes
    for part in () if first.is_alone else queue[1:]:
        size_bytes += part.size_bytes
        if (
            size_bytes > MAX_TRANSACTION_BYTES
            or len(item_ids) + len(part.writes) > _MAX_WRITES_PER_TRANSACTION
            or item_ids & part.item_ids
        ):
            break
        group.append(part)
        item_ids |= part.item_ids
    return group


def _has_transient_error_codes(error: TransactionCancelled, writes: int) -> bool:
    return len(error.codes) == writes and not _NON_TRANSIENT_CODES.issuperset(error.codes)


def _fail_cancelled_parts(group: Sequence[_TransactionPart], error: TransactionCancelled) -> None:
    """After a cancelled transaction, fail the writes that had a transient error such as throttling.

    Their callers then back off. A write that conflicted with another transaction stays queued
    instead, because a conflict ends within milliseconds. Such a write fails after
    ``_MAX_CONFLICTS`` conflicts.
    """
    for part, part_results in _split_results(group, error.codes):
        causes = {error.codes[0], *part_results} - _NON_TRANSIENT_CODES
        part.conflicts += _CONFLICT_CODE in causes
        if causes - {_CONFLICT_CODE} or part.conflicts >= _MAX_CONFLICTS:
            part.fail(error)


def _split_results(
    group: Sequence[_TransactionPart], results: Sequence[T]
) -> Iterator[tuple[_TransactionPart, list[T]]]:
    remaining = iter(results[1:])  # Skip the first result, which belongs to the lease check.
    return ((part, list(islice(remaining, len(part.writes)))) for part in group)


def _estimate_size_bytes(item: Mapping[str, Any]) -> int:
    """Return a rough estimate of an item's size.

    An estimate is enough, because ``MAX_TRANSACTION_BYTES`` is a tenth of DynamoDB's limit.
    """
    return sum(
        len(name) + len(value.get("B") or value.get("S", "")) for name, value in item.items()
    )
