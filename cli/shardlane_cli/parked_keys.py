"""Lists parked keys with memory use that does not depend on their number.

The table returns keys in hash order. Any prefix of that order is therefore an unbiased sample, and
the last hash of a page is the cursor for the next one.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, islice
from typing import Any

from shardlane.clock import SystemClock
from shardlane.parking.stores import ParkedKey
from shardlane_cli.lot import Lot, batched, hash_prefix, suggestion
from shardlane_cli.parked_records import is_held, next_retry
from shardlane_cli.terminal import (
    HASH_DIGITS,
    Progress,
    counted,
    duration,
    print_json_list,
    shown_key,
    table_lines,
    wrapped,
)
from shardlane_cli.text import option_words

KEYS_PER_PAGE = 20
KEYS_PER_QUERY = 1000
SAMPLE_KEYS = 10_000
MAX_REASONS = 10
"""Per error type. Messages often contain data, so any further ones form one group."""
_IDENTIFIER = re.compile(r"\b[0-9a-f]{8}[0-9a-f-]*\b|\d+", re.IGNORECASE)
_ERROR_CODE = re.compile(r"(?:^|status|code|http|error|errno)\W{0,3}(\d{3,5})\b", re.IGNORECASE)


def show_keys(lot: Lot, given: argparse.Namespace) -> None:
    now_ms, keys = SystemClock.wall_ms(), _matching_keys(lot, given)
    if given.json and given.limit is None:
        pages = (_rows(lot, each, now_ms, given.keys) for each in batched(keys, SAMPLE_KEYS))
        print_json_list(chain.from_iterable(pages))
        return
    page, following = list(islice(keys, given.limit or KEYS_PER_PAGE)), list(islice(keys, 1))
    rows = list(_rows(lot, page, now_ms, given.keys))
    if given.json:
        print_json_list(rows)
    elif not page:
        which = "matching keys" if given.reason or given.after else "keys"
        print(f"No {which} are parked for {lot.consumer}.")
    else:
        if given.after is None and len(page + following) > 1:
            _print_summary(chain(page, following, keys), now_ms, is_full=given.full_summary)
        _print_page(rows, now_ms)
        oldest = rows[0]["key_hash"][:HASH_DIGITS]
        print(f"\nShow a key's traceback:\n{suggestion(given, 'parked', '--key-hash', oldest)}")
    if following:
        words = [f"--{flag}" for flag in ("keys", "json") if getattr(given, flag)]
        words += option_words(reason=given.reason, limit=given.limit and str(given.limit))
        command = suggestion(given, "parked", *words, "--after", page[-1].key_hash)
        print(f"Show the next page:\n{command}", file=sys.stderr if given.json else sys.stdout)


def _matching_keys(lot: Lot, given: argparse.Namespace) -> Iterator[ParkedKey]:
    after = hash_prefix("--after", given.after).ljust(64, "f") if given.after else ""
    progress, count = Progress(), 0
    while page := lot.store.keys(lot.consumer, limit=KEYS_PER_QUERY, after=after):
        yield from (each for each in page if (given.reason or "") in each.reason)
        after, count = page[-1].key_hash, count + len(page)
        progress.update(f"Read {counted(count, 'key')}")


def _rows(
    lot: Lot, keys: list[ParkedKey], now_ms: float, in_clear: bool
) -> Iterator[dict[str, Any]]:
    """Describes the keys, oldest first. Each needs two queries, so they run concurrently."""

    def row(key: ParkedKey) -> dict[str, Any]:
        head = lot.head(key)
        return {
            "key": shown_key(key.key, in_clear=in_clear),
            "key_hash": key.key_hash,
            "since_ms": key.since_ms,
            "records": lot.depth(key),
            "attempts": head and head.attempts,
            "reason": head.reason if head else key.reason,
            "state": "redrive" if is_held(key, now_ms) else "waits",
            "tries": key.tries.times,
            "next_try": next_retry(key, now_ms),
            "next_try_ms": key.tries.due_ms,
            "rests": key.tries.rests,
            "held_until_ms": key.hold_until_ms,
        }

    with ThreadPoolExecutor(4) as pool:
        yield from pool.map(row, sorted(keys, key=lambda each: each.since_ms))


def _print_page(rows: list[dict[str, Any]], now_ms: float) -> None:
    # The key comes last, so that a long one does not push the other columns off the screen.
    names = ("records", "attempts", "state", "next_try", "key")
    heading, *lines = table_lines(
        ("AGE", "RECORDS", "ATTEMPTS", "STATE", "NEXT RETRY", "KEY"),
        (
            [duration(now_ms - row["since_ms"]), *(str(row[name] or 0) for name in names)]
            for row in rows
        ),
    )
    print(heading)
    for line, row in zip(lines, rows, strict=True):
        print(line, wrapped(row["reason"], "  "), sep="\n")


class _Groups:
    """Counts keys by reason. Reasons that differ only in numbers or IDs are the same group."""

    def __init__(self) -> None:
        self.counts: Counter[tuple[str, str]] = Counter()
        self.oldest: dict[tuple[str, str], ParkedKey] = {}
        self._reasons_per_type: Counter[str] = Counter()

    def add(self, key: ParkedKey) -> None:
        kind, _, message = key.reason.partition(":")
        code = _ERROR_CODE.search(message)  # 404 and 503 are different problems
        pattern = _IDENTIFIER.sub("0", message or kind) + (code[1] if code else "")
        group = (kind if kind.isidentifier() else "", pattern)
        if group not in self.counts:
            self._reasons_per_type[group[0]] += 1
            if self._reasons_per_type[group[0]] > MAX_REASONS:
                group = (group[0], "")
        self.counts[group] += 1
        self.oldest[group] = min(self.oldest.get(group, key), key, key=lambda each: each.since_ms)

    def rows(self, now_ms: float) -> Iterable[tuple[str, ...]]:
        for (kind, message), count in self.counts.most_common():
            key = self.oldest[kind, message]
            reason = key.reason if message else f"{kind} (other messages)".lstrip()
            yield f"{count:,}", duration(now_ms - key.since_ms), key.key_hash[:HASH_DIGITS], reason


def _print_summary(keys: Iterator[ParkedKey], now_ms: float, *, is_full: bool) -> None:
    groups = _Groups()
    for key in islice(keys, None if is_full else SAMPLE_KEYS):
        groups.add(key)
    count = groups.counts.total()
    if (following := next(keys, None)) is None:
        print(f"{count:,} parked keys by reason:")
    else:
        fraction_read = int(following.key_hash, 16) / 2**256
        estimate = float(f"{count / fraction_read:.2g}")
        print(f"About {estimate:,.0f} keys are parked; --full-summary counts them all.")
        print(f"A sample of {count:,} keys by reason:")
    headings = ("KEYS", "MAX AGE", "OLDEST KEY", "REASON")
    print(*table_lines(headings, groups.rows(now_ms)), "", sep="\n")
