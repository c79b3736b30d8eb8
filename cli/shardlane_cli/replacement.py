"""``shardlane redrive --replace-first``: corrects the payload of a parked record in place."""

from __future__ import annotations

import argparse
import os
import re
import sys
import time
from contextlib import suppress
from pathlib import Path

from shardlane.parking.operations import ReplaceResult, read_payload, replace_first
from shardlane.parking.stores import Parked
from shardlane_cli.files import MIB, InputError, decode, parse_json, read_bytes
from shardlane_cli.lot import Lot, position
from shardlane_cli.payloads import kind_of
from shardlane_cli.terminal import HASH_DIGITS, agreed, counted, shown_key, wrapped
from shardlane_cli.text import printable

MAX_PAYLOAD_BYTES = 10 * MIB
"""The largest record that Kinesis accepts."""
BUSY_WAITS_S = (0.5, 1, 2)
"""A scheduled retry of a failing record holds its key only briefly."""
_REJECTIONS = {
    ReplaceResult.BUSY: "a redrive is processing this key. Try again when it has finished.",
    ReplaceResult.CHANGED: "the key's first record changed in the meantime. Inspect the key again.",
}


def replace_payload(lot: Lot, head: Parked, given: argparse.Namespace) -> bool:
    """Confirms, saves the original, then replaces it. Returns whether it was replaced."""
    original = read_payload(lot.store, head)
    payload = read_bytes(given.replace_first, max_bytes=MAX_PAYLOAD_BYTES)
    if not given.raw:
        payload = _checked(payload, original, given.replace_first)
    revision = re.sub(r"\W", "", head.rev)
    backup = given.save_original or Path(f"original-{head.key_hash[:HASH_DIGITS]}-{revision}.bin")
    print(f"Key:          {printable(shown_key(head.key, in_clear=given.keys))}")
    print(f"Record:       {printable(position(head))}")
    print(wrapped(head.reason, "Error:        ", " " * 14))
    print(f"Original:     {counted(len(original), 'byte')}, {kind_of(original)}")
    print(f"Replacement:  {counted(len(payload), 'byte')}, {kind_of(payload)}", flush=True)
    if given.dry_run:
        print("Dry run: the payload was not replaced.")
        return False
    if not agreed("Replace the payload and redrive the key?", yes=given.yes):
        return False
    _save(backup, original)
    print(printable(f"Saved the original payload to {backup}"), flush=True)
    result = replace_first(lot.store, head, payload)
    for wait_s in BUSY_WAITS_S:
        if result is ReplaceResult.BUSY:
            time.sleep(wait_s)
            result = replace_first(lot.store, head, payload)
    if result is not ReplaceResult.REPLACED:
        print(wrapped(f"The payload was not replaced: {_REJECTIONS[result]}"), file=sys.stderr)
        return False
    print("Replaced the payload.", flush=True)
    return True


def _checked(data: bytes, original: bytes, path: str) -> bytes:
    """Undoes an editor's changes to the encoding and rejects likely mistakes."""
    try:
        if not data:
            raise InputError(path, "the file is empty")
        if any(
            kind_of(each).startswith(("JSON object", "JSON array")) for each in (original, data)
        ):
            text = decode(data, path)
            match parse_json(text, path, allow_nan=True):
                case {"Records": [{"kinesis": _}, *_]}:
                    raise InputError(path, "this is a Lambda event, but only a payload is expected")
            return text.encode()
        return decode(data, path).encode() if _is_plain_text(original) else data
    except InputError as error:
        problem = f"{error.problem} (--raw stores the file unchanged)"
        raise InputError(path, problem, error.line) from error


def _is_plain_text(data: bytes) -> bool:
    with suppress(UnicodeDecodeError):
        return re.fullmatch(r"[^\x00-\x08\x0b-\x1f]+", data.decode()) is not None
    return False


def _save(path: Path, payload: bytes) -> None:
    """Writes a private file durably. An existing file is never overwritten."""
    try:
        if path.is_file() and path.stat().st_size == len(payload) and path.read_bytes() == payload:
            return  # saved by an earlier attempt
        with open(path, "xb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
            file.write(payload)
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        problem = (
            f"cannot save the original payload: {error.strerror}. Nothing was replaced; choose "
            "another file with --save-original"
        )
        raise InputError(path, problem) from error
