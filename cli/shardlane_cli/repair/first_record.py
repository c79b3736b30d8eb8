"""``shardlane redrive --replace-first`` and ``--skip-first``: repair one key's first record.

During a repair, an ``unfinished-repair-*`` file stores the record's position. If the command is
interrupted and run again, it checks this file so that it does not repair the key's next record by
mistake.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import tempfile
from pathlib import Path

from shardlane.errors import ShardlaneError
from shardlane.parking.editing import KeyEditor, record_at
from shardlane.parking.operations import ReplaceResult, read_payload, replace_first
from shardlane.parking.stores import Parked, ParkedKey, key_hash
from shardlane_cli.common.files import InputError, decode, parse_json, read_bytes
from shardlane_cli.common.payloads import (
    MAX_PAYLOAD_BYTES,
    describe_payload,
    is_json_document,
    is_plain_text,
)
from shardlane_cli.common.terminal import (
    DISPLAYED_HASH_DIGITS,
    confirm,
    format_key,
    pluralize,
    wrap_text,
)
from shardlane_cli.common.text import printable
from shardlane_cli.lot.location import Lot, format_position
from shardlane_cli.lot.reasons import is_bulk_call_error
from shardlane_cli.redrive.function import KeyResult
from shardlane_cli.redrive.keys import KeyRedrive
from shardlane_cli.repair import holds
from shardlane_cli.repair.batch_holds import BatchHolds
from shardlane_cli.repair.differences import Differences
from shardlane_cli.repair.failing import try_read_payload
from shardlane_cli.repair.new_file import check_new_file, translate_write_errors, write_new_file

_REJECTION_MESSAGES = {
    ReplaceResult.BUSY: (
        "a batch or a redrive is processing this key. Try again when it has finished."
    ),
    ReplaceResult.CHANGED: "the key's first record changed in the meantime. Inspect the key again.",
}
_UNFINISHED_OUTCOMES = ("error", "not held", "other lot")
_BACKUP_ADVICE = "Nothing was changed; choose another file with --save-original"
_BULK_CALL_ERROR_WARNING = (
    "Warning: this error belongs to a call with several records, so another record may be the "
    "cause. To find out, first redrive this key alone."
)


def format_backup_name(record: Parked) -> str:
    """Returns the default name of the file that keeps the record's current payload."""
    revision = re.sub(r"\W", "", record.rev)
    return f"original-{record.key_hash[:DISPLAYED_HASH_DIGITS]}-{revision}.bin"


class FirstRecord:
    def __init__(self, args: argparse.Namespace, lot: Lot, key: ParkedKey, head: Parked) -> None:
        self._args, self._lot, self._key, self._head = args, lot, key, head
        self._batch_holds = BatchHolds(args, lot, [key])
        folder = Path() if os.access(".", os.W_OK) else Path(tempfile.gettempdir())
        self._backup: Path = args.save_original or folder / format_backup_name(head)
        identity = key_hash(f"{lot.table_name} {lot.consumer} {key.key}")[:DISPLAYED_HASH_DIGITS]
        self._marker = self._backup.parent / f"unfinished-repair-{identity}"

    def repair(self, redrive: KeyRedrive) -> int:
        """Replaces or skips the record, redrives its key, and returns the exit code."""
        self._check_unfinished_repair()
        print(f"Key:          {printable(format_key(self._key.key, show_key=self._args.keys))}")
        print(f"Record:       {printable(format_position(self._head))}")
        print(wrap_text(self._head.reason, "Error:        ", " " * 14))
        result = self._skip(redrive) if self._args.skip_first else self._replace(redrive)
        if result is None:
            return 0 if self._args.dry_run else 1
        exit_code = redrive.report([result])
        if result.end not in _UNFINISHED_OUTCOMES:
            self._marker.unlink(missing_ok=True)
        return exit_code

    def _check_unfinished_repair(self) -> None:
        if self._args.sequence is not None or not os.path.lexists(self._marker):
            return
        if read_bytes(self._marker) != self._head.place.encode():
            option = "--skip-first" if self._args.skip_first else "--replace-first"
            raise ShardlaneError(
                "an earlier repair of this key did not finish, and its record is no longer the "
                f"first. Nothing was changed. To continue, redrive the key without {option}. To "
                f"repair the next record too, add --sequence {format_position(self._head)}"
            )

    def _replace(self, redrive: KeyRedrive) -> KeyResult | None:
        args, store = self._args, self._lot.store
        original = read_payload(store, self._head)
        payload = read_bytes(args.replace_first, max_bytes=MAX_PAYLOAD_BYTES)
        if not args.raw:
            payload = _normalize_replacement(payload, original, args.replace_first)
        print(f"Original:     {pluralize(len(original), 'byte')}, {describe_payload(original)}")
        print(f"Replacement:  {pluralize(len(payload), 'byte')}, {describe_payload(payload)}")
        differences = Differences(show_values=args.show_values)
        differences.add(original, payload)
        print(f"\n{differences.table()}", flush=True)
        is_applied = self._head.replaced_ms and payload == original
        to_save = None if is_applied else original
        if not self._confirm("replace the payload and redrive the key", to_save):
            return None
        self._save_backup(to_save)
        self._batch_holds.take_over()
        outcome, hashes = ReplaceResult.BUSY, [self._key.key_hash]
        for _ in holds.wait_for_holds(self._lot, hashes):
            if (outcome := replace_first(store, self._head, payload)) is not ReplaceResult.BUSY:
                break
        if outcome is not ReplaceResult.REPLACED:
            problem = _REJECTION_MESSAGES[outcome]
            if outcome is ReplaceResult.BUSY:
                problem += f" {holds.describe_holds(self._lot, hashes)}"
            print(wrap_text(f"The payload was not replaced: {problem}"), file=sys.stderr)
            return None
        print("Replaced the payload.", flush=True)
        (result,) = redrive.results([self._key])
        return result

    def _skip(self, redrive: KeyRedrive) -> KeyResult | None:
        original = try_read_payload(self._lot, self._head)
        if is_bulk_call_error(self._head.reason):
            print(wrap_text(_BULK_CALL_ERROR_WARNING), flush=True)
        warning = " without a backup" if original is None else ""
        action = f"redrive the key, permanently deleting this record{warning}"
        if not self._confirm(action, original):
            return None
        self._require_confirmed_record()
        self._save_backup(original)
        self._batch_holds.take_over()
        if self._args.function is None:
            result = self._skip_in_table(redrive)
        else:
            result = self._skip_through_function(redrive)
        if not result.skipped and result.end not in _UNFINISHED_OUTCOMES:
            print("The key's first record changed in the meantime. Nothing was skipped.")
        return result

    def _skip_through_function(self, redrive: KeyRedrive) -> KeyResult:
        """Has the Lambda function delete the record, so that the operator needs no write access to
        the parking table."""
        lot, hash_ = self._lot, self._key.key_hash
        function, result = redrive.function(self._head.rev), KeyResult(self._key, "not held")
        for _ in holds.wait_for_holds(lot, [hash_]):
            self._require_confirmed_record()
            (result,) = function.redrive([self._key], self._args.skip_first)
            if result.skipped or result.end != "not held":
                break
        # The function reports nothing if a later record crashes it or hangs.
        if result.end == "error" and not record_at(
            lot.store, lot.consumer, hash_, self._head.place
        ):
            print("The record is no longer parked, but the key's redrive did not finish.")
        return result

    def _skip_in_table(self, redrive: KeyRedrive) -> KeyResult:
        skipped = 0

        def edit(hash_: str, editor: KeyEditor | None) -> None:
            nonlocal skipped
            if editor is not None and self._is_confirmed_record(editor.head()):
                editor.skip(self._head)
                skipped = 1

        if holds.edit_keys(self._lot, [self._key.key_hash], edit):
            return KeyResult(self._key, "not held")
        (result,) = redrive.results([self._key])
        result.skipped = skipped
        return result

    def _require_confirmed_record(self) -> None:
        if not self._is_confirmed_record(self._lot.head(self._key)):
            raise ShardlaneError(
                "the key's first record changed in the meantime. Nothing was deleted"
            )

    def _is_confirmed_record(self, head: Parked | None) -> bool:
        return head is not None and head.rev == self._head.rev

    def _confirm(self, action: str, original: bytes | None) -> bool:
        self._batch_holds.announce()
        if self._args.dry_run:
            with translate_write_errors(self._backup, "the original payload", _BACKUP_ADVICE):
                if original is not None and not _has_content(self._backup, original):
                    check_new_file(self._backup)
            print(f"Dry run: would {action}.")
            return False
        return confirm(f"{action.capitalize()}?", yes=self._args.yes)

    def _save_backup(self, original: bytes | None) -> None:
        """Writes a backup of the original payload, and a file that marks the repair as unfinished.

        A file that an earlier run has already written with the same content is kept.
        """
        with translate_write_errors(self._backup, "the original payload", _BACKUP_ADVICE):
            if original is not None and not _has_content(self._backup, original):
                write_new_file(self._backup, [original])
            if not _has_content(self._marker, position := self._head.place.encode()):
                self._marker.unlink(missing_ok=True)
                write_new_file(self._marker, [position])
        if original is not None:
            print(printable(f"Saved the original payload to {self._backup}"), flush=True)


def _has_content(path: Path, data: bytes) -> bool:
    return path.is_file() and path.stat().st_size == len(data) and path.read_bytes() == data


def _normalize_replacement(data: bytes, original: bytes, path: str) -> bytes:
    """Returns the replacement payload, undoing any change that a text editor made to its encoding
    or line endings.

    Raises ``InputError`` for a likely mistake, such as an empty file or invalid JSON.
    """
    try:
        if not data:
            raise InputError(path, "the file is empty")
        if is_json_document(original) or is_json_document(data):
            text = decode(data, path)
            match parse_json(text, path, allow_nan=True):
                case {"Records": [{"kinesis": _}, *_]}:
                    raise InputError(path, "this is a Lambda event, but only a payload is expected")
                case {"id": _, "table": _, "consumer": _, "parked_ms": _}:
                    raise InputError(path, "this is an export; pass it to the import command")
            return text.encode()
        if not is_plain_text(original):
            return data
        # Use the original payload's line endings, because the handler may depend on them. If the
        # original mixes several kinds, the replacement keeps its own line endings.
        endings = set(re.findall(r"\r\n|\r|\n", original.decode())) or {"\n"}
        return decode(data, path, newline=endings.pop() if len(endings) == 1 else None).encode()
    except InputError as error:
        problem = f"{error.problem} (--raw stores the file unchanged)"
        raise InputError(path, problem, error.line) from error
