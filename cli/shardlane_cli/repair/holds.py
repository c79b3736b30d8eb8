"""Edits the parked records of many keys while the consumer is running.

The command takes a hold on each key during the edit, so that no redrive processes the key. If
another process has a hold, the command waits for that hold to end.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import closing
from itertools import chain

from shardlane.clock import SystemClock
from shardlane.parking.editing import KeyEditor, KeyHeld, editing
from shardlane.parking.keys import CLOCK_SKEW_MS, MINUTE_MS
from shardlane.parking.operations import find_keys
from shardlane.parking.stores import ParkedKey
from shardlane_cli.common.concurrency import map_concurrently
from shardlane_cli.common.terminal import (
    Progress,
    format_duration,
    format_time,
    pluralize,
    wrap_text,
)
from shardlane_cli.lot.location import Lot

MAX_REDRIVE_WAIT_MS = 15 * MINUTE_MS + 2 * CLOCK_SKEW_MS
"""How soon a redrive's hold must end for a command to wait until then. The limit covers the hold of
a function with Lambda's longest timeout, even if the operator's clock is behind."""
BRIEF_WAIT_MS = 30_000
"""How long a command waits for any other hold. The hold of a Lambda batch can last for hours."""
POLL_INTERVAL_MS = 2_000
BUSY_WAITS_S = (0.5, 1, 2, 4, 8, 16)
"""Kept for programs that import it. The commands use ``wait_for_holds``."""


def edit_keys(
    lot: Lot, hashes: Collection[str], edit: Callable[[str, KeyEditor | None], None]
) -> list[str]:
    """Calls ``edit`` for each key, from several threads. Returns the hashes of the keys that could
    not be edited because another process kept holding them."""

    def attempt(hash_: str) -> bool:
        try:
            with editing(lot.store, lot.consumer, hash_) as editor:
                edit(hash_, editor)
        except KeyHeld:
            return False
        return True

    progress, remaining, total = Progress(), dict.fromkeys(hashes), len(hashes)
    for tried in chain([list(remaining)], wait_for_holds(lot, remaining)):
        with closing(map_concurrently(attempt, tried)) as results:
            for hash_, is_done in zip(tried, results, strict=True):
                if is_done:
                    del remaining[hash_]
                done = total - len(remaining)
                progress.update(f"Changed {done:,} of {pluralize(total, 'key')}", done / total)
    return list(remaining)


def wait_for_holds(lot: Lot, hashes: Collection[str]) -> Iterator[list[str]]:
    """Polls held keys for a limited time, and yields the hashes of those that are free.

    Another process can take a key before the caller does. A key is therefore yielded whenever it is
    free, until the caller removes it from ``hashes`` or ends the iteration.
    """
    started_ms = now_ms = announced_ms = SystemClock.wall_ms()
    give_up_ms = started_ms + BRIEF_WAIT_MS
    while hashes and now_ms < give_up_ms:
        held = _find_held_keys(lot, hashes)
        if free := [hash_ for hash_ in hashes if hash_ not in held]:
            yield free
        now_ms = SystemClock.wall_ms()
        ends_ms = [key.hold_until_ms or 0 for key in held.values() if not key.has_batch_hold]
        if ends_ms := [ms for ms in ends_ms if ms <= started_ms + MAX_REDRIVE_WAIT_MS]:
            give_up_ms = now_ms + BRIEF_WAIT_MS
            if announced_ms <= now_ms < max(ends_ms):
                announced_ms = max(ends_ms)
                keys, end = pluralize(len(ends_ms), "key"), _format_end(announced_ms)
                notice = f"Waiting for a redrive's hold on {keys}, which expires at {end}."
                print(wrap_text(notice), file=sys.stderr, flush=True)
        if hashes:
            # Wake up as soon as a hold expires, before a scheduled redrive takes the key again.
            wake_ms = min([now_ms + POLL_INTERVAL_MS, *ends_ms])
            time.sleep((max(0, wake_ms - now_ms) + 1) / 1000)


def describe_holds(lot: Lot, hashes: Collection[str]) -> str:
    """Returns a sentence that says when the current holds on the keys end."""
    ends_ms = [key.hold_until_ms or 0 for key in _find_held_keys(lot, hashes).values()]
    subject = "The last hold" if len(hashes) > 1 else "The hold"
    if not ends_ms:
        return f"{subject} has just ended."
    return f"{subject} expires at {_format_end(max(ends_ms))}."


def _find_held_keys(lot: Lot, hashes: Collection[str]) -> dict[str, ParkedKey]:
    keys = find_keys(lot.store, lot.consumer, list(hashes))
    return {hash_: key for hash_, key in keys.items() if key.is_held(SystemClock.wall_ms())}


def _format_end(end_ms: float) -> str:
    return f"{format_time(end_ms)} (in {format_duration(end_ms - SystemClock.wall_ms())})"
