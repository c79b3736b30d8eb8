"""Plans and applies the changes of one ``skip`` or ``import`` command.

Before the confirmation prompt, the plan stores the position and revision of each record to change.
No other record is changed, even if the selected keys or the input file change afterwards.
"""

from __future__ import annotations

import argparse
import hashlib
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from itertools import groupby
from pathlib import Path

from shardlane.clock import SystemClock
from shardlane.parking.editing import KeyEditor, record_at
from shardlane.parking.operations import find_keys
from shardlane.parking.records import compute_digest
from shardlane.parking.stores import Parked, ParkedKey
from shardlane_cli.common.aws import Clients
from shardlane_cli.common.concurrency import map_concurrently
from shardlane_cli.common.files import InputError
from shardlane_cli.common.terminal import (
    Progress,
    confirm,
    pluralize,
    report_dry_run_failure,
    wrap_text,
)
from shardlane_cli.common.text import printable
from shardlane_cli.lot.location import Lot
from shardlane_cli.lot.reasons import Summary
from shardlane_cli.redrive.keys import KeyRedrive
from shardlane_cli.repair.batch_holds import BatchHolds
from shardlane_cli.repair.holds import describe_holds, edit_keys
from shardlane_cli.repair.new_file import check_new_file, translate_write_errors, write_new_file
from shardlane_cli.repair.record_file import RecordId, format_line, read_records
from shardlane_cli.repair.spool import Span, Spool


class Status(Enum):
    PENDING = "not changed, because a batch or a redrive holds the key"
    CORRECTED = "corrected"
    RESTORED = "restored to the original payload, which will probably fail again"
    SKIPPED = "skipped"
    UNCHANGED = "not edited"
    APPLIED = "already applied"
    GONE = "already handled or skipped"
    REPLACED = "replaced or parked again since the file was written. Export again"
    EDITED = (
        "replaced since the file was written. Export again, or add --overwrite to replace the "
        "current payload"
    )
    UNREADABLE = "not changed, because the payload cannot be backed up"


_DONE_STATUSES = (Status.CORRECTED, Status.RESTORED, Status.SKIPPED)
_INCOMPLETE_STATUSES = (Status.PENDING, Status.REPLACED, Status.EDITED, Status.UNREADABLE)


@dataclass(slots=True)
class Change:
    id: RecordId
    line: int | None
    """The record's line number in the input file, or in the backup if there is no input file."""
    replacement: Span | None = None
    """The location of the new payload in the temporary file (``Spool``), or None if the record is
    to be skipped."""
    status: Status = Status.PENDING


class Plan:
    """The changes that one ``skip`` or ``import`` command makes to parked records.

    ``selection_fingerprint`` is a hash of the options that selected the keys. The ``skip`` command
    stores this hash in its backup.
    """

    def __init__(self, lot: Lot, spool: Spool, selection_fingerprint: str = "") -> None:
        self.lot, self.spool, self._selection = lot, spool, selection_fingerprint
        self.changes: list[Change] = []
        self.failing_again: set[str] = set()
        """The hashes of keys that are now blocked by a failing record outside this plan. These keys
        are not redriven, because the redrive would fail."""
        self._originals: dict[RecordId, tuple[Span, str]] = {}
        """The backup data for each record to change: the location of its backup line in the
        temporary file, and the digest of its current payload."""
        self._summary = Summary()

    def look_up_records(self) -> Iterator[tuple[Change, Parked]]:
        """Yields each planned change together with the parked record that it applies to.

        If that record no longer exists, the change gets the status ``GONE`` and is not yielded.
        """
        lot, progress, total = self.lot, Progress(), len(self.changes)
        records = map_concurrently(
            lambda change: record_at(lot.store, lot.consumer, change.id.key_hash, change.id.place),
            self.changes,
        )
        for done, (change, record) in enumerate(zip(self.changes, records, strict=True), 1):
            progress.update(f"Checked {done:,} of {pluralize(total, 'record')}", done / total)
            if record is None:
                change.status = Status.GONE
            else:
                yield change, record

    def accept_change(self, change: Change, record: Parked, original: bytes | None) -> None:
        """Accepts a change and prepares a backup of its record, if the change can be made.

        The change gets the status ``REPLACED`` instead if the record's revision has changed, or
        ``UNREADABLE`` if the ``original`` payload is None.
        """
        if record.rev != change.id.rev:
            change.status = Status.REPLACED
        elif original is None:
            change.status = Status.UNREADABLE
        else:
            line = format_line(self.lot, record, original, self._selection)
            self._originals[change.id] = self.spool.add(line), compute_digest(original)
            self._summary.add(record.reason, record.key_hash, record.parked_ms)
            change.line = change.line or len(self._originals)

    def execute(
        self, verb: str, args: argparse.Namespace, clients: Clients, details: str = ""
    ) -> int:
        """Asks for confirmation, backs up the records, applies the changes and redrives the keys.

        Returns the exit code. ``details`` is a description of the changes, which is printed before
        the confirmation prompt.
        """
        pending = [change for change in self.changes if change.id in self._originals]
        others = [change for change in self.changes if change.id not in self._originals]
        _print_change_statuses(others)
        if args.dry_run and (
            count := sum(change.status in _INCOMPLETE_STATUSES for change in others)
        ):
            report_dry_run_failure(f"{pluralize(count, 'record')} that cannot be changed")
        parked = self._find_keys_to_redrive()
        if pending:
            errors = self._summary.table(SystemClock.wall_ms(), "RECORDS")
            print(f"{errors}\n\n{details}" if details else errors, flush=True)
            keys = pluralize(len({change.id.key_hash for change in pending}), "key")
            what = f"{verb} {pluralize(len(pending), 'record')} of {keys} and redrive the keys"
        elif parked:
            what = f"redrive {pluralize(len(parked), 'key')}"
        else:
            print(f"There is nothing to {verb}.")
            return 1 if self._find_incomplete_keys() and not args.dry_run else 0
        hashes = {change.id.key_hash for change in pending} | {key.key_hash for key in parked}
        affected = find_keys(self.lot.store, self.lot.consumer, sorted(hashes))
        holds = BatchHolds(args, self.lot, affected.values())
        holds.announce()
        if args.dry_run:
            if pending and args.backup:
                self._back_up(args.backup, is_dry_run=True)
            print(f"Dry run: would {what}.")
            return 0
        if not confirm(f"{what.capitalize()}?", yes=args.yes):
            return 1
        if pending:
            self._back_up(args.backup or self._make_backup_path())
        holds.take_over()
        if pending:
            self._apply(pending)
        parked = self._find_keys_to_redrive()
        exit_code = KeyRedrive(args, clients, self.lot, len(parked)).run(parked)
        return 1 if self._find_incomplete_keys() else exit_code

    def _find_incomplete_keys(self) -> set[str]:
        return {
            change.id.key_hash for change in self.changes if change.status in _INCOMPLETE_STATUSES
        }

    def _find_keys_to_redrive(self) -> list[ParkedKey]:
        # Include keys whose changes were already applied, because an earlier run may have been
        # interrupted before it redrove them.
        hashes = [
            change.id.key_hash for change in self.changes if change.status is not Status.UNCHANGED
        ]
        omitted = self._find_incomplete_keys() | self.failing_again
        ready = [hash_ for hash_ in hashes if hash_ not in omitted]
        return list(find_keys(self.lot.store, self.lot.consumer, ready).values())

    def _make_backup_path(self) -> Path:
        """Returns a backup file name that is derived from the records' IDs, so that backups of
        different records get different names."""
        digest = hashlib.sha256(repr(sorted(self._originals)).encode()).hexdigest()
        return Path(f"backup-{digest[:12]}.jsonl")

    def _back_up(self, path: Path, *, is_dry_run: bool = False) -> None:
        """Saves the original records to ``path``, unless that file already contains them.

        A dry run only checks that the backup could be saved.
        """
        advice = "Nothing was changed; choose another file with --backup"
        with translate_write_errors(path, "the backup", advice):
            if path.exists():
                if not self._is_saved_in(path):
                    problem = f"the file exists and lacks the original records. {advice}"
                    raise InputError(path, problem)
            elif is_dry_run:
                check_new_file(path)
            else:
                write_new_file(path, (self.spool.read(at) for at, _ in self._originals.values()))
        if not is_dry_run:
            print(printable(f"The original records are saved in {path}"), flush=True)

    def _is_saved_in(self, path: Path) -> bool:
        try:
            saved = {line.id: compute_digest(line.payload) for line in read_records(path, self.lot)}
        except InputError:
            return False
        return all(saved.get(id_) == digest for id_, (_, digest) in self._originals.items())

    def _apply(self, pending: list[Change]) -> None:
        # A key's failing record is changed last. If the command is interrupted, that record still
        # blocks the key, so the handler cannot receive later records that have not been changed
        # yet.
        by_key: defaultdict[str, list[Change]] = defaultdict(list)
        for change in sorted(pending, key=lambda change: change.id, reverse=True):
            by_key[change.id.key_hash].append(change)

        def edit(hash_: str, editor: KeyEditor | None) -> None:
            for change in by_key[hash_]:
                if change.status is Status.PENDING:
                    change.status = self._apply_change(editor, change) if editor else Status.GONE
            if editor and editor.deleted:
                editor.lift()

        held = edit_keys(self.lot, by_key, edit)
        _print_change_statuses(pending)
        if held:
            advice = f"{describe_holds(self.lot, held)} Repeat the command when the key is free."
            print(wrap_text(advice), flush=True)

    def _apply_change(self, editor: KeyEditor, change: Change) -> Status:
        if (record := editor.record_at(change.id.place)) is None:
            return Status.GONE
        if record.rev != change.id.rev:
            return Status.REPLACED
        if change.replacement is None:
            editor.skip(record)
            return Status.SKIPPED
        payload = self.spool.read(change.replacement)
        if not editor.replace_payload(record, payload):
            return Status.GONE
        return Status.RESTORED if compute_digest(payload) == record.digest else Status.CORRECTED


def _print_change_statuses(changes: list[Change]) -> None:
    for status in Status:
        if lines := [change.line for change in changes if change.status is status]:
            known = [] if status in _DONE_STATUSES else sorted(filter(None, lines))
            where = f" (line{'s' * (len(known) > 1)} {_format_ranges(known)})" if known else ""
            print(
                wrap_text(f"{pluralize(len(lines), 'record')}{where}: {status.value}."), flush=True
            )


def _format_ranges(numbers: list[int]) -> str:
    """Formats ascending numbers as ``1-3, 7``."""
    groups = groupby(enumerate(numbers), lambda pair: pair[1] - pair[0])
    runs = ([number for _, number in group] for _, group in groups)
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
