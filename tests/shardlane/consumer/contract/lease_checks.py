"""Runs lease operations on a prepared table, in memory or in DynamoDB."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from shardlane.consumer.leases import Answer, Done, Lease, LeaseTable, Refused
from tests.shardlane.consumer.contract.lease_tables import LeaseTables, put, row

T = TypeVar("T")
Act = Callable[[LeaseTable], Awaitable[Answer]]


class Leases:
    """Runs each operation on an empty lease table of one kind, ``memory`` or ``dynamodb``."""

    def __init__(self, kind: str, tables: LeaseTables) -> None:
        self._kind = kind
        self._tables = tables

    def on(self, before: Lease | None, act: Act) -> tuple[Answer, Lease | None]:
        """Run ``act`` on a table that holds ``before``. Return its result and the row after it."""

        async def run(leases: LeaseTable) -> tuple[Answer, Lease | None]:
            if before is not None:
                await put(leases, before)
            return await act(leases), await row(leases)

        return self.run(run)

    def refuse(self, before: Lease | None, act: Act) -> None:
        """Assert that ``act`` is refused with the current row and changes nothing."""
        answer, after = self.on(before, act)
        assert answer == Refused(before)
        assert after == before

    def run(self, act: Callable[[LeaseTable], Awaitable[T]]) -> T:
        async def on_empty() -> T:
            return await act(await self._tables.empty(self._kind))

        return asyncio.run(on_empty())


async def taken(leases: LeaseTable, me: str) -> None:
    """Create the lease of shard ``s`` and let the worker ``me`` take it."""
    free = Lease(shard_id="s")
    await leases.create(free)
    assert isinstance(await leases.take(free, me, None), Done)
