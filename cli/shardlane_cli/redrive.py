"""``shardlane redrive``: retries parked keys now, or resends batches that Lambda discarded."""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from shardlane.errors import ShardlaneError
from shardlane.parking.operations import iter_keys, make_due
from shardlane.parking.stores import ParkedKey
from shardlane_cli import compat
from shardlane_cli.aws import Clients, account
from shardlane_cli.function_redrive import FunctionRedrive, KeyResult
from shardlane_cli.lot import Lot, add_key, add_lot, batched, has_key, position
from shardlane_cli.on_failure import send_again
from shardlane_cli.replacement import BUSY_WAITS_S, replace_payload
from shardlane_cli.terminal import Progress, agreed, counted, shown_key, wrapped
from shardlane_cli.text import printable

MAX_LISTED_KEYS = 100
"""Up to this many keys each get an invocation and a line. More are redriven in batches of this
size, and only failures are listed."""
_STATES = {
    "lifted": "no longer parked",
    "not parked": "not parked",
    "due": "scheduled for the consumer's next redrive",
    "failed": "still parked",
    "not held": "still parked (held by another redrive)",
    "error": "not completed",
}
_SUCCESSES = ("lifted", "not parked", "due")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = (
        "Retry parked keys now instead of waiting for the automatic retry. The function processes "
        "each key's records in order until one fails. Without --function, the keys are scheduled "
        "for the consumer's next redrive. --from-s3 and --from-sqs resend batches that Lambda "
        "discarded; those records are processed out of order. Asks for confirmation. Exits with 1 "
        "if a key or message was not completed."
    )
    selection = parser.add_mutually_exclusive_group(required=True)
    add_key(selection)
    add = selection.add_argument
    add("--all", action="store_true", help="redrive all of the consumer's parked keys")
    add("--from-s3", metavar="s3://BUCKET/PREFIX", help="resend from an S3 on-failure destination")
    add(
        "--from-sqs",
        metavar="QUEUE",
        help="resend from an SQS on-failure destination (name, URL or ARN)",
    )
    add = parser.add_argument
    add("--dry-run", action="store_true", help="show what would happen without changing anything")
    add("--yes", action="store_true", help="skip the confirmation prompt")
    _add_repair_arguments(parser)
    add = parser.add_argument_group("resending discarded batches").add_argument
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
        "some of them were not in the batch",
    )
    add_lot(parser)
    compat.add_flags(parser, "redrive")


def _add_repair_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("repairing a key's first record").add_argument
    add(
        "--replace-first",
        metavar="FILE",
        help="replace the record's payload with the content of FILE, keeping its position",
    )
    add(
        "--save-original",
        type=Path,
        metavar="FILE",
        help="where to save the replaced payload (default: original-HASH-REVISION.bin)",
    )
    add(
        "--raw",
        action="store_true",
        help="store the replacement byte for byte, without converting or validating text",
    )
    add(
        "--skip-first",
        nargs="?",
        const="",
        metavar="REASON",
        help="delete the record permanently and log REASON; requires --function",
    )
    add(
        "--sequence",
        metavar="NUMBER",
        help="stop unless the first record has this sequence number (NUMBER/SUB in an aggregate)",
    )


def execute(given: argparse.Namespace) -> int:
    compat.apply_skip_reason(given)
    _validate(given)
    with account(given) as clients:
        if given.from_s3 is not None or given.from_sqs is not None:
            return send_again(given, clients)
        lot = Lot(clients, given)
        return _redrive_all(given, clients, lot) if given.all else _redrive_key(given, clients, lot)


def _validate(given: argparse.Namespace) -> None:
    for name in ("replace_first", "skip_first", "sequence"):
        if getattr(given, name) is not None and not has_key(given):
            raise ShardlaneError(f"--{name.replace('_', '-')} requires --key or --key-hash")
    if given.replace_first is None and (given.raw or given.save_original):
        raise ShardlaneError("--raw and --save-original require --replace-first")
    if given.skip_first is None:
        return
    if given.replace_first is not None:
        raise ShardlaneError("specify either --replace-first or --skip-first")
    if not given.skip_first.strip():
        raise ShardlaneError("--skip-first requires a reason, because it deletes a record")
    if given.function is None and not given.dry_run:
        raise ShardlaneError("--skip-first requires --function")


def _redrive_key(given: argparse.Namespace, clients: Clients, lot: Lot) -> int:
    key = lot.find(given)
    if key is None:
        print(lot.not_parked(given.key))
        return 0 if given.replace_first is None else 1
    head = lot.head(key)
    first = head and position(head)
    if given.sequence not in (None, first):
        raise ShardlaneError(
            f"the key's first record is {first or 'gone'}, but --sequence is {given.sequence}. "
            "Nothing was changed"
        )
    if given.replace_first is None:
        proceed = _confirm(given, lot, [key], 1)
    elif head is None:
        raise ShardlaneError("the key has no record left to replace")
    else:
        proceed = replace_payload(lot, head, given)
    if not proceed:
        return 0 if given.dry_run else 1
    skip_rev = head.rev if head and given.skip_first else None
    if given.skip_first and not ((now := lot.head(key)) and now.rev == skip_rev):
        raise ShardlaneError("the key's first record changed in the meantime. Nothing was deleted")
    (result,) = _results(given, clients, lot, [[key]], skip_rev)
    if skip_rev and not result.skipped and result.end in ("lifted", "failed", "not parked"):
        print("The key's first record changed in the meantime. Nothing was skipped.")
    for wait_s in BUSY_WAITS_S:
        # A skip is never repeated: the other redrive may have handled the record to be skipped.
        if result.end == "not held" and not (given.skip_first or result.handled):
            time.sleep(wait_s)
            (result,) = _results(given, clients, lot, [[key]])
    return _report([result], 1, in_clear=given.keys)


def _redrive_all(given: argparse.Namespace, clients: Clients, lot: Lot) -> int:
    keys = lot.store.keys(lot.consumer, limit=MAX_LISTED_KEYS + 1)
    if not keys:
        print(lot.not_parked(None))
        return 0
    if len(keys) <= MAX_LISTED_KEYS:
        keys.sort(key=lambda each: each.since_ms)
        total, batches = len(keys), batched(keys, 1)
    else:
        keys, total = [], lot.store.count_keys(lot.consumer)
        batches = batched(iter_keys(lot.store, lot.consumer), MAX_LISTED_KEYS)
    if not _confirm(given, lot, keys, total):
        return 0 if given.dry_run else 1
    return _report(_results(given, clients, lot, batches), total, in_clear=given.keys)


def _confirm(given: argparse.Namespace, lot: Lot, listed: list[ParkedKey], total: int) -> bool:
    depths = [lot.depth(each) for each in listed]
    what = counted(total, "key") + (f" with {counted(sum(depths), 'record')}" if listed else "")
    what += f" through {given.function or lot.consumer}"
    what += ", permanently deleting the first record" if given.skip_first else ""
    if not given.dry_run:
        return agreed(f"Redrive {what}?", yes=given.yes)
    for key, depth in zip(listed, depths, strict=True):
        print(printable(f"{shown_key(key.key, in_clear=given.keys)}  {counted(depth, 'record')}"))
    print(wrapped(f"Dry run: would redrive {what}."))
    return False


def _results(
    given: argparse.Namespace,
    clients: Clients,
    lot: Lot,
    batches: Iterable[list[ParkedKey]],
    skip_rev: str | None = None,
) -> Iterator[KeyResult]:
    if given.function is None:
        yield from (_schedule(lot, key) for batch in batches for key in batch)
        return
    function = FunctionRedrive(clients, lot, given.function, skip_rev)
    for batch in batches:
        yield from function.redrive(batch, given.skip_first or "")


def _schedule(lot: Lot, key: ParkedKey) -> KeyResult:
    if make_due(lot.store, key):
        return KeyResult(key, "due")
    current = lot.store.key(lot.consumer, key.key_hash)  # it changed after it was listed
    if current is None:
        return KeyResult(key, "not parked")
    return KeyResult(key, "due" if make_due(lot.store, current) else "not held")


def _report(results: Iterable[KeyResult], total: int, *, in_clear: bool) -> int:
    progress, done, failed, handled, summary = Progress(), 0, 0, 0, ""
    for result in results:
        has_failed = result.end not in _SUCCESSES
        done, failed, handled = done + 1, failed + has_failed, handled + result.handled
        if total <= MAX_LISTED_KEYS or (has_failed and failed <= MAX_LISTED_KEYS):
            _print_result(result, in_clear)
        elif has_failed and failed == MAX_LISTED_KEYS + 1:
            print("Further failures are only counted. `shardlane parked` lists them.")
        outcome = "scheduled" if result.end == "due" else "succeeded"
        summary = (
            f"{done:,} of {max(done, total):,} keys: {done - failed:,} {outcome}, {failed:,} failed"
        )
        summary += f", {counted(handled, 'record')} handled" if handled else ""
        if done < total:
            progress.update(summary, done / total)
    if total > 1:
        print(summary)
    return 1 if failed else 0


def _print_result(result: KeyResult, in_clear: bool) -> None:
    line = f"{shown_key(result.key.key, in_clear=in_clear)}  {_STATES[result.end]}"
    if result.handled or result.end in ("lifted", "failed"):
        line += f", {counted(result.handled, 'record')} handled"
    line += f", {result.skipped} skipped" if result.skipped else ""
    print(printable(line), flush=True)
    if result.reason:
        where = f"failed at {result.at}: " if result.at else ""
        print(wrapped(where + result.reason, "  "), flush=True)
