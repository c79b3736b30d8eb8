"""A database whose handler closes its connection only on success."""

import asyncio
import threading
import weakref
from collections import Counter


class Connection:
    """Holds its row locks until it is freed."""


class Database:
    """A handler for records or lists. ``errors`` has the errors that each key raises in turn.

    Turn the cycle collector off, so that the counts are exact. If another thread may be about to
    release a failed call, set ``lock_timeout_s``.
    """

    def __init__(self, errors, lock_timeout_s=0):
        self.errors, self.lock_timeout_s = errors, lock_timeout_s
        self.failures, self.committed, self.blocked = Counter(), [], []
        self.connections, self.peak_connections = weakref.WeakSet(), 0
        self._unlocked = {}

    def write(self, given):
        keys = [record.partition_key for record in (given if isinstance(given, list) else [given])]
        for key in keys:
            if key in self._unlocked and not self._unlocked[key].wait(self.lock_timeout_s):
                self.blocked.append(key)
                self.lock_timeout_s = 0
                raise RuntimeError("lock timeout")
        for key in keys:
            if errors := self.errors.get(key, ())[self.failures[key] :]:
                self.failures[key] += 1
                _connection = self._lock_rows(keys)
                raise errors[0]("secret")
        self.committed += keys

    async def write_async(self, given):
        self.write(given)

    def write_in_future(self, given):
        return asyncio.get_running_loop().create_task(self.write_async(given))

    async def write_in_child_task(self, given):
        """Receive the error through two futures, as a handler does that gathers async queries."""

        async def query():
            await self.write_in_future(given)

        await asyncio.gather(query())

    def _lock_rows(self, keys):
        connection, unlocked = Connection(), threading.Event()
        self._unlocked |= dict.fromkeys(keys, unlocked)
        weakref.finalize(connection, unlocked.set)
        self.connections.add(connection)
        self.peak_connections = max(self.peak_connections, len(self.connections))
        return connection
