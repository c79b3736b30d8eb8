"""``shardlane parked``: shows what a parking lot holds."""

from __future__ import annotations

import argparse
import sys

from shardlane.errors import ShardlaneError
from shardlane_cli.aws import account
from shardlane_cli.lot import Lot, add_key, add_lot, has_key
from shardlane_cli.orphans import sweep
from shardlane_cli.parked_keys import KEYS_PER_PAGE, SAMPLE_KEYS, show_keys
from shardlane_cli.parked_records import RECORDS_PER_PAGE, explain, export, show_json
from shardlane_cli.terminal import whole_number


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "List a consumer's parked keys, with a summary by failure reason. With --key or "
        "--key-hash, show that key's traceback and records. Payloads are printed only with "
        "--payload or --event."
    )
    selection = parser.add_mutually_exclusive_group()
    add_key(selection)
    selection.add_argument(
        "--sweep",
        action="store_true",
        help="delete S3 payloads, written by an earlier release, that no parked record refers to",
    )
    add = parser.add_mutually_exclusive_group().add_argument
    add(
        "--payload",
        action="store_true",
        help="print the payload of the key's first record (the exact bytes when redirected); with "
        "--json, add data_base64 to each record",
    )
    add("--event", action="store_true", help="print the key's first record as a Lambda event")
    parser.add_argument(
        "--limit",
        type=whole_number(1, SAMPLE_KEYS),
        metavar="N",
        help=f"maximum number of keys or records to print (default: {KEYS_PER_PAGE} keys or "
        f"{RECORDS_PER_PAGE} records; 1 with --event; all with --json)",
    )
    parser.add_argument("--json", action="store_true", help="print the keys or records as JSON")
    add = parser.add_argument_group("listing keys").add_argument
    add("--reason", metavar="TEXT", help="list only keys whose original error contains TEXT")
    add("--after", metavar="HEX", help="start after this key hash, to get the next page")
    add(
        "--full-summary",
        action="store_true",
        help=f"summarize every key instead of a sample of {SAMPLE_KEYS:,}",
    )
    add = parser.add_argument_group("options for --sweep").add_argument
    add(
        "--bucket", metavar="BUCKET", help="payload bucket (default: the function's PARKING_BUCKET)"
    )
    add("--dry-run", action="store_true", help="list the objects without deleting them")
    add("--yes", action="store_true", help="skip the confirmation prompt")
    add_lot(parser)


def execute(given: argparse.Namespace) -> int:
    if (given.payload or given.event) and not has_key(given):
        raise ShardlaneError("--payload and --event require --key or --key-hash")
    if (given.reason or given.after or given.full_summary) and (has_key(given) or given.sweep):
        raise ShardlaneError("--reason, --after and --full-summary apply only to the list of keys")
    with account(given) as clients:
        lot = Lot(clients, given)
        if has_key(given):
            return _show_key(lot, given)
        if given.sweep:
            sweep(lot, clients, given)
        else:
            show_keys(lot, given)
    return 0


def _show_key(lot: Lot, given: argparse.Namespace) -> int:
    key = lot.find(given)
    if given.event or (given.payload and not given.json):
        records = list(lot.records(key, given.limit or 1)) if key else []
        if not records:
            print(
                "The key has no records left." if key else lot.not_parked(given.key),
                file=sys.stderr,
            )
            return 1
        export(lot, records, as_event=given.event)
    elif given.json:
        show_json(lot, lot.records(key, given.limit) if key else (), with_payload=given.payload)
    elif key:
        explain(lot, key, given, given.limit or RECORDS_PER_PAGE)
    else:
        print(lot.not_parked(given.key))
    return 0
