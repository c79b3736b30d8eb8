"""Reads the records of selected keys, with one large payload in memory at a time."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterator, Sequence

from shardlane.errors import ParkingError, StoreUnavailable
from shardlane.parking.editing import has_failed
from shardlane.parking.operations import read_payload
from shardlane.parking.stores import Parked
from shardlane_cli.common.terminal import format_key, pluralize, wrap_text
from shardlane_cli.common.text import printable
from shardlane_cli.lot.location import Lot, format_position, format_suggested_command
from shardlane_cli.lot.reasons import is_bulk_call_error
from shardlane_cli.lot.selection import Match, Selection

MAX_LISTED_KEYS = 20


class FailingRecords:
    """An iterable of the failing record of each selected key.

    A key is omitted if its first record has not failed, or if another record may have caused the
    error. The omitted keys are reported on standard error when the iteration ends.
    """

    def __init__(self, lot: Lot, selection: Selection, args: argparse.Namespace) -> None:
        self._lot, self._selection, self._args = lot, selection, args
        self.undecided: list[str] = []
        """The keys that were omitted because their error comes from a bulk call, in which another
        record may have been the cause."""

    def __iter__(self) -> Iterator[Parked]:
        waiting = 0
        for _, head in _iter_matches(self._lot, self._selection):
            if head is None or not has_failed(head):
                waiting += 1
            elif is_bulk_call_error(head.reason):
                self.undecided.append(head.key)
            else:
                yield head
        if waiting:
            notice = (
                f"Omitted {pluralize(waiting, 'key')} without a failing record. The first record "
                "is waiting for its turn, or crashes the process, which stores no error. To export "
                "it, run:"
            )
            words = (
                *(self._selection.format_options() or ["--all"]),
                "--all-records",
                "--output",
                "records.jsonl",
            )
            command = format_suggested_command(self._args, "export", *words)
            print(wrap_text(notice), command, sep="\n", file=sys.stderr)
        if self.undecided:
            print(self._format_bulk_error_notice(), file=sys.stderr)

    def _format_bulk_error_notice(self) -> str:
        problem = (
            f"Omitted {pluralize(len(self.undecided), 'key')} whose error belongs to a call with "
            "several records, so another record may be the cause:"
        )
        remedy = (
            "To narrow the error down, redrive the keys and then select them again. If a key is "
            "still omitted, redrive it alone with --key-hash."
        )
        command = format_suggested_command(
            self._args, "redrive", *self._selection.format_options() or ["--all"]
        )
        keys = format_keys(self.undecided, show_key=self._args.keys)
        return "\n".join([wrap_text(problem), keys, wrap_text(remedy), command])


def format_keys(keys: Sequence[str], *, show_key: bool) -> str:
    """Formats up to ``MAX_LISTED_KEYS`` keys, one per line, followed by the number of other
    keys."""
    lines = [printable(format_key(key, show_key=show_key)) for key in keys[:MAX_LISTED_KEYS]]
    if len(keys) > MAX_LISTED_KEYS:
        lines.append(f"and {len(keys) - MAX_LISTED_KEYS:,} more")
    return "\n".join(f"  {line}" for line in lines)


def iter_all_records(lot: Lot, selection: Selection) -> Iterator[Parked]:
    """Yields all records of each selected key, in order."""
    return (record for key, _ in _iter_matches(lot, selection) for record in lot.records(key))


def _iter_matches(lot: Lot, selection: Selection) -> Iterator[Match]:
    match = None
    for match in selection.matches(lot):
        yield match
    if match is None:
        selection.report_no_matches(lot)


def try_read_payload(lot: Lot, record: Parked) -> bytes | None:
    """Returns the record's payload. If a large payload is damaged or was just deleted, prints the
    error and returns None."""
    try:
        return read_payload(lot.store, record)
    except StoreUnavailable:
        raise
    except ParkingError as error:
        where = f"record {format_position(record)} of key {format_key(record.key, show_key=False)}"
        print(wrap_text(f"Cannot read the payload of {where}: {error}"), file=sys.stderr)
        return None
