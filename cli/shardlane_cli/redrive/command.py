"""``shardlane redrive``: retries parked keys now, or resends batches that Lambda discarded."""

from __future__ import annotations

import argparse
from collections.abc import Iterable
from pathlib import Path

from shardlane.errors import ShardlaneError
from shardlane.parking.operations import iter_keys
from shardlane.parking.stores import ParkedKey
from shardlane_cli import compat
from shardlane_cli.common.aws import Clients, open_clients
from shardlane_cli.common.concurrency import map_concurrently
from shardlane_cli.common.terminal import (
    add_confirmation_options,
    confirm,
    format_key,
    pluralize,
    wrap_text,
)
from shardlane_cli.common.text import printable
from shardlane_cli.lot.location import Lot, add_lot_options, format_position
from shardlane_cli.lot.selection import SELECTION_OPTIONS, Selection, add_selection_options
from shardlane_cli.redrive.give_up import parse_position
from shardlane_cli.redrive.keys import MAX_LISTED_KEYS, KeyRedrive, add_wait_option
from shardlane_cli.redrive.on_failure import resend_discarded_batches
from shardlane_cli.repair.batch_holds import IGNORE_HOLDS_FLAG, BatchHolds, add_takeover_option
from shardlane_cli.repair.differences import add_show_values_option
from shardlane_cli.repair.first_record import FirstRecord


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Retry parked keys now instead of waiting for the automatic retry. The function processes "
        "each key's records in order until one fails. Without --function, the keys are scheduled "
        "for the consumer's next redrive. --from-s3 and --from-sqs resend batches that Lambda "
        "discarded; those records are processed out of order. Asks for confirmation. Exits with 1 "
        "if a key or message was not completed."
    )
    add_confirmation_options(parser)
    add_takeover_option(parser)
    add_wait_option(parser)
    add_selection_options(parser)
    _add_repair_arguments(parser)
    resending = parser.add_argument_group("resending discarded batches")
    add = resending.add_mutually_exclusive_group().add_argument
    add("--from-s3", metavar="s3://BUCKET/PREFIX", help="resend from an S3 on-failure destination")
    add(
        "--from-sqs",
        metavar="QUEUE",
        help="resend from an SQS on-failure destination (name, URL or ARN)",
    )
    add = resending.add_argument
    add(
        "--journal",
        type=Path,
        metavar="FILE",
        help="record progress in FILE, so that a later run skips the records that succeeded",
    )
    add(
        "--whole-range",
        action="store_true",
        help="with --from-sqs, send every record in a batch's sequence number range, even if "
        "some of them were not in the batch; their older values can overwrite newer ones",
    )
    add(
        "--give-up",
        action="append",
        type=parse_position,
        metavar="NUMBER[/SUB]",
        help="if the function fails this record again, save it as given-up-FUNCTION-ID.json and "
        "send the later records of its key. An aggregate's NUMBER without SUB only sends its "
        "records separately. Can be repeated",
    )
    add_lot_options(parser)
    compat.add_flags(parser, "redrive")


def _add_repair_arguments(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("repairing a key's first record")
    add = group.add_argument
    add(
        "--replace-first",
        metavar="FILE",
        help="replace the record's payload with the content of FILE, keeping its position",
    )
    add(
        "--save-original",
        type=Path,
        metavar="FILE",
        help="where to save the original payload (default: original-HASH-REVISION.bin)",
    )
    add(
        "--raw",
        action="store_true",
        help="store the replacement byte for byte, without converting or validating text",
    )
    add_show_values_option(group)
    add(
        "--skip-first",
        nargs="?",
        const="",
        metavar="REASON",
        help="save the payload and delete the record; a function logs REASON",
    )
    add(
        "--sequence",
        metavar="NUMBER",
        help="stop unless the first record has this sequence number (NUMBER/SUB in an aggregate)",
    )


def execute(args: argparse.Namespace) -> int:
    compat.apply_skip_reason(args)
    selection = Selection(args)
    _validate_repair(args, selection)
    is_resend = args.from_s3 is not None or args.from_sqs is not None
    if not is_resend:
        if getattr(args, "give_up", None):
            raise ShardlaneError("--give-up requires --from-s3 or --from-sqs")
        selection.require(
            f"{SELECTION_OPTIONS}; or, for discarded batches, --from-s3 or --from-sqs"
        )
    elif selection.is_given or args.ignore_batch_holds:
        options = SELECTION_OPTIONS if selection.is_given else IGNORE_HOLDS_FLAG
        raise ShardlaneError(f"--from-s3 and --from-sqs cannot be combined with {options}")
    with open_clients(args) as clients:
        if is_resend:
            return resend_discarded_batches(args, clients)
        redrive = _redrive_key if selection.is_one_key else _redrive_selection
        return redrive(args, clients, Lot(clients, args), selection)


def _validate_repair(args: argparse.Namespace, selection: Selection) -> None:
    for name in ("replace_first", "skip_first", "sequence"):
        if getattr(args, name) is not None and not selection.is_one_key:
            raise ShardlaneError(
                f"--{name.replace('_', '-')} requires --key or --key-hash for one key, and no "
                "other selection. Otherwise, use the skip command, or the export and import "
                "commands"
            )
    if args.replace_first is None and args.raw:
        raise ShardlaneError("--raw requires --replace-first")
    if args.replace_first is None and args.show_values:
        raise ShardlaneError("--show-values requires --replace-first")
    if args.save_original and args.replace_first is None and args.skip_first is None:
        raise ShardlaneError("--save-original requires --replace-first or --skip-first")
    if args.skip_first is None:
        return
    if args.replace_first is not None:
        raise ShardlaneError("specify either --replace-first or --skip-first")
    if not args.skip_first.strip():
        raise ShardlaneError("--skip-first requires a reason, because it deletes a record")


def _redrive_key(args: argparse.Namespace, clients: Clients, lot: Lot, selection: Selection) -> int:
    if (key := selection.get_single_key(lot)) is None:
        selection.report_no_matches(lot)
        return 0 if args.replace_first is None else 1
    head = lot.head(key)
    first = head and format_position(head)
    if args.sequence not in (None, first):
        raise ShardlaneError(
            f"the key's first record is {first or 'gone'}, but --sequence is {args.sequence}. "
            "Nothing was changed"
        )
    if head is not None and (args.replace_first is not None or args.skip_first):
        redrive = KeyRedrive(args, clients, lot, 1, lot.depth(key))
        return FirstRecord(args, lot, key, head).repair(redrive)
    if args.replace_first is not None:
        raise ShardlaneError("the key has no record left to replace")
    return _confirm_and_run(args, clients, lot, [key], 1)


def _redrive_selection(
    args: argparse.Namespace, clients: Clients, lot: Lot, selection: Selection
) -> int:
    keys: Iterable[ParkedKey]
    if selection.has_keys or selection.has_filters:
        total = len(keys := list(selection.keys(lot)))
    else:
        keys, total = iter_keys(lot.store, lot.consumer), lot.store.count_keys(lot.consumer)
    if not total:
        selection.report_no_matches(lot)
        return 0
    return _confirm_and_run(args, clients, lot, keys, total)


def _confirm_and_run(
    args: argparse.Namespace, clients: Clients, lot: Lot, keys: Iterable[ParkedKey], total: int
) -> int:
    listed: list[ParkedKey] = []
    if total <= MAX_LISTED_KEYS:
        keys = listed = sorted(keys, key=lambda key: key.since_ms)
    elif args.ignore_batch_holds:
        keys = list(keys)
    # Check for holds of Lambda batches only if the keys are already in a list. If --all selects
    # many keys and --ignore-batch-holds is not set, the keys are read page by page after the
    # confirmation.
    holds = BatchHolds(args, lot, keys if isinstance(keys, list) else ())
    holds.announce()
    depths = list(map_concurrently(lot.depth, listed))
    what = pluralize(total, "key") + (f" with {pluralize(sum(depths), 'record')}" if listed else "")
    what += f" through {args.function or lot.consumer}"
    if args.dry_run:
        for key, depth in zip(listed, depths, strict=True):
            name = format_key(key.key, show_key=args.keys)
            print(printable(f"{name}  {pluralize(depth, 'record')}"))
        print(wrap_text(f"Dry run: would redrive {what}."))
        return 0
    if not confirm(f"Redrive {what}?", yes=args.yes):
        return 1
    holds.take_over()
    return KeyRedrive(args, clients, lot, total, sum(depths)).run(keys)
