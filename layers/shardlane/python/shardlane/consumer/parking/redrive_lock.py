"""Limits how many processes automatic redrives can end when a handler timeout is set.

Any redriven record may hang, so a lock lets one process redrive at a time. A process writes a note
before it redrives and deletes it afterward, and no process starts beside the recent note of
another. A redrive that ends its process leaves the note behind, which pauses all others.

Each process writes its note before it looks for others, so at most one of them finds none.
"""

from __future__ import annotations

import asyncio
import logging
import shlex
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from math import inf

from shardlane.consumer.parking.client import LotClient
from shardlane.errors import ParkingError
from shardlane.parking.keys import (
    HOUR_MS,
    MINUTE_MS,
    SKEW_MS,
    ParkedKey,
    is_crash_or_hang,
    key_hash,
)
from shardlane.parking.lot import OpenLot
from shardlane.parking.records import new_token

_log = logging.getLogger("shardlane.consumer.redrive_turn")

REDRIVE_PAUSE_NOTE = "redrive-pause"
"""The start of every note's name."""
_PAUSE_MS = 15 * MINUTE_MS + SKEW_MS
_FATAL_KEY_PAUSE_MS = HOUR_MS
"""Keys that are known to end a process wait longer. Otherwise one pause would follow another."""
_ATTEMPTS = 4
_MAX_WAIT_S = 2.0
_RELEASE_S = 1.0


def end_redrive_pause(lot: OpenLot) -> None:
    """Let the workers' next scheduled redrive try every key that is due."""
    for name in lot.look_up(()).notes:
        if name.startswith(REDRIVE_PAUSE_NOTE):
            lot.delete_note(name)


class RedriveLock:
    """One process's note. The synchronous methods block, and any thread may call them."""

    def __init__(self, client: LotClient, stream: str) -> None:
        self._client = client
        self._prefix = f"{REDRIVE_PAUSE_NOTE}/{key_hash(stream)[:16]}/"
        self._name = self._prefix + new_token()
        self._mutex = threading.Lock()
        self._is_wanted = self._may_exist = self._is_left = False
        self._warned_ms = -inf

    @asynccontextmanager
    async def taken(self) -> AsyncIterator[Callable[[ParkedKey], bool]]:
        """Enclose a scheduled redrive. Yields a test for the keys that it may try."""
        try:
            age_ms = await self._take()
            yield lambda key: age_ms >= _pause_ms(key)
        finally:
            await self._release()

    def refresh(self) -> None:
        """Renew the note while the lock is wanted. Otherwise, delete it if it may exist."""
        with self._mutex:
            if (lot := self._client.opened) is None or self._is_left:
                return
            if self._is_wanted:
                self._may_exist = True
                lot.write_note(self._name, "redriving")
            elif self._may_exist:
                lot.delete_note(self._name)
                self._may_exist = False

    def leave_note(self, lot: OpenLot) -> None:
        """Start the pause, because a redriven call has timed out."""
        with self._mutex:
            if not self._is_left:
                self._is_left = True
                lot.write_note(self._name, "timed out")

    async def _take(self) -> float:
        """Return the age of the latest other note, or 0 if this process does not get the lock."""
        client, lot = self._client, await self._client.open()
        for _ in range(_ATTEMPTS):
            age_ms = await client.call(self._other_note_age_ms, lot)
            if age_ms is None:
                break
            if age_ms >= _PAUSE_MS:
                self._is_wanted = True
                await client.call(self.refresh)
                if (age_ms := await client.call(self._other_note_age_ms, lot) or 0) >= _PAUSE_MS:
                    return age_ms
                await self._release()
            elif age_ms > SKEW_MS:  # Nothing renews this note, so waiting is pointless.
                self._warn(lot, _PAUSE_MS - age_ms)
                break
            await asyncio.sleep(_MAX_WAIT_S * client.draw())
        return 0

    async def _release(self) -> None:
        was_wanted, self._is_wanted = self._is_wanted, False
        if was_wanted:
            with suppress(ParkingError, TimeoutError):  # The watchdog tries again.
                async with asyncio.timeout(_RELEASE_S):
                    await self._client.call(self.refresh)

    def _other_note_age_ms(self, lot: OpenLot) -> float | None:
        """Delete expired notes and return the age of the latest, or None if no key is parked."""
        found, now_ms, age_ms = lot.look_up(()), self._client.clock.wall_ms(), inf
        for name, written_ms in found.notes.items():
            if name.startswith(self._prefix) and name != self._name:
                age_ms = min(age_ms, now_ms - written_ms)
                if now_ms - written_ms >= _FATAL_KEY_PAUSE_MS:
                    lot.delete_note(name)
        return age_ms if found.keys else None

    def _warn(self, lot: OpenLot, left_ms: float) -> None:
        if (now_ms := self._client.clock.wall_ms()) > self._warned_ms + _PAUSE_MS:
            self._warned_ms = now_ms
            _log.warning(
                "Automatic redrives are paused for %.0f s, because a process ended during one. "
                "To end the pause, run `shardlane redrive --table TABLE --consumer %s --all`",
                left_ms / 1000,
                shlex.quote(lot.consumer),
            )


def _pause_ms(key: ParkedKey) -> int:
    """After its first attempt, a key may merely have shared a call with the cause."""
    is_fatal = key.is_suspect and (is_crash_or_hang(key.reason) or key.tries.times > 1)
    return _FATAL_KEY_PAUSE_MS if is_fatal else _PAUSE_MS
