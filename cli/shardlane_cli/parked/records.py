"""Shows the records of one parked key, as an explanation, as JSON or as an export."""

from __future__ import annotations

import argparse
import base64
import json
import sys
from collections.abc import Iterable, Sequence
from textwrap import indent
from typing import Any

from shardlane.clock import SystemClock
from shardlane.parking.operations import export_event, read_payload
from shardlane.parking.stores import Parked, ParkedKey
from shardlane_cli.common.payloads import format_payload
from shardlane_cli.common.terminal import (
    DISPLAYED_HASH_DIGITS,
    format_duration,
    format_key,
    format_time,
    pluralize,
    print_json_list,
    wrap_text,
)
from shardlane_cli.common.text import format_options, printable
from shardlane_cli.lot.location import Lot, format_position, format_suggested_command
from shardlane_cli.repair.first_record import format_backup_name

RECORDS_PER_PAGE = 5
_JSON_FIELDS = (
    *("stream", "shard_id", "sequence_number", "sub_sequence_number", "arrival_ms", "parked_ms"),
    *("attempts", "reason", "traceback", "first_reason", "first_traceback", "replaced_ms"),
)


def is_held(key: ParkedKey, now_ms: float) -> bool:
    return key.holder is not None and (key.hold_until_ms or 0) >= now_ms


def describe_next_retry(key: ParkedKey, now_ms: float) -> str:
    """Describes when the key will be retried. Scheduled redrives run once per minute by default, so
    any shorter wait is shown as "within 1 min"."""
    if is_held(key, now_ms) and key.has_batch_hold:
        return f"after its batch, or in {format_duration((key.hold_until_ms or 0) - now_ms)}"
    if is_held(key, now_ms):
        return "right now"
    wait_ms = key.tries.due_ms - now_ms
    return f"in {format_duration(wait_ms)}" if wait_ms > 60_000 else "within 1 min"


def print_key_details(lot: Lot, key: ParkedKey, args: argparse.Namespace, limit: int) -> None:
    """Prints why the key is parked, its first ``limit`` records, and the commands to run next."""
    now_ms, head, depth = SystemClock.wall_ms(), lot.head(key), lot.depth(key)
    daily = " (daily after 24 hours of failures)" if key.tries.rests else ""
    print(f"Key:         {printable(format_key(key.key, show_key=args.keys))}")
    print(
        f"Parked:      {format_time(key.since_ms)} ({format_duration(now_ms - key.since_ms)} ago)"
    )
    print(f"Next retry:  {describe_next_retry(key, now_ms)}{daily}")
    if head is None:
        print("No records are left. The next redrive releases the key.")
        return
    _print_error("Error:", head.reason, head.traceback)
    if (first_reason := head.first_reason or key.reason) != head.reason:
        _print_error("First error:", first_reason, head.first_traceback)
    print(f"\n{pluralize(depth, 'record')}{f' (showing {limit})' if depth > limit else ''}:")
    for record in lot.records(key, limit):
        size = "stored separately" if record.data is None else pluralize(len(record.data), "byte")
        print(printable(f"  {record.shard_id} {format_position(record)}"))
        print(
            f"    parked {format_time(record.parked_ms)}, "
            f"{pluralize(record.attempts, 'attempt')}, {size}"
        )
        if record.replaced_ms:
            print(f"    payload replaced {format_time(record.replaced_ms)}")
    _print_repair_commands(key, head, args)


def _print_repair_commands(key: ParkedKey, head: Parked, args: argparse.Namespace) -> None:
    if key.key in (args.key or ()):
        words = format_options(key=key.key)
    else:
        words = format_options(key_hash=key.key_hash[:DISPLAYED_HASH_DIGITS])
    sequence = ("--sequence", format_position(head))
    replace = (*words, "--replace-first", "payload.json", *sequence)
    # Unlike the skip command, --skip-first also deletes a record whose crash has stored no error.
    backup = ("--save-original", format_backup_name(head))
    skip = (*words, "--skip-first", "cannot succeed", *backup, *sequence)
    print("\nSave the first record's payload (or use --event to export a test event):")
    print(f"{format_suggested_command(args, 'parked', *words, '--payload')} > payload.json")
    print(f"After correcting the payload:\n{format_suggested_command(args, 'redrive', *replace)}")
    print("If the record can never succeed, back it up and skip it:")
    print(format_suggested_command(args, "redrive", *skip))
    print(f"After fixing the handler:\n{format_suggested_command(args, 'redrive', *words)}")


def _print_error(label: str, reason: str, traceback: str) -> None:
    print(wrap_text(reason, label.ljust(13), " " * 13))
    if traceback:
        print(indent(printable(traceback.rstrip().expandtabs(4), multiline=True), "  "))


def show_json(lot: Lot, records: Iterable[Parked], *, with_payload: bool) -> None:
    def describe(record: Parked) -> dict[str, Any]:
        fields = {name: getattr(record, name) for name in _JSON_FIELDS}
        fields["size_bytes"] = None if record.data is None else len(record.data)
        fields["object"] = record.stored and f"s3://{record.stored.bucket}/{record.stored.key}"
        if with_payload:
            fields["data_base64"] = base64.b64encode(read_payload(lot.store, record)).decode()
        return fields

    print_json_list(map(describe, records))


def export_records(lot: Lot, records: Sequence[Parked], *, as_event: bool) -> None:
    """Prints the records as one Lambda event if ``as_event`` is set. Otherwise, prints the first
    record's payload."""
    if as_event:
        print(json.dumps(export_event(lot.store, records), indent=2))
        return
    payload = read_payload(lot.store, records[0])
    if sys.stdout.isatty() or not hasattr(sys.stdout, "buffer"):
        print(format_payload(payload))
    else:
        sys.stdout.buffer.write(payload)
        sys.stdout.buffer.flush()
