"""Redrives the selected keys and reports the results.

The command either invokes a Lambda function, or schedules the keys for the consumer's next redrive.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from shardlane.clock import SystemClock
from shardlane.consumer.parking.redrive_lock import end_redrive_pause
from shardlane.errors import ParkingError
from shardlane.parking.editing import open_lot
from shardlane.parking.operations import find_keys, make_due
from shardlane.parking.stores import ParkedKey
from shardlane_cli.common.aws import Clients
from shardlane_cli.common.concurrency import map_concurrently
from shardlane_cli.common.terminal import Progress, format_key, pluralize, wrap_text
from shardlane_cli.common.text import printable
from shardlane_cli.lot.location import Lot, batched, format_position, format_suggested_command
from shardlane_cli.redrive.function import FunctionRedrive, KeyResult
from shardlane_cli.repair.batch_holds import IGNORE_HOLDS_FLAG, is_held_by_batch
from shardlane_cli.repair.holds import describe_holds

MAX_LISTED_KEYS = 100
"""The maximum number of keys to redrive and report one by one. A larger selection is redriven in
groups of this size, and only its failures are listed."""
HOLD_WAITS_S = (0.5, 0.5, 1, *[2] * 59)
"""The pauses between checks of whether a key's hold has ended. The pauses total two minutes, which
is long enough for the hold of a crashed function to expire if the function's timeout is at most one
minute."""
POLL_INTERVAL_S = 5
MAX_IDLE_S = 300
_STATE_LABELS = {
    "lifted": "no longer parked",
    "gone": "no longer parked",
    "not parked": "not parked",
    "due": "scheduled for the consumer's next redrive",
    "not held": "still parked (held by another redrive or a batch)",
    "other lot": "still parked (the function uses another table)",
    "error": "not completed",
}
_SUCCESSFUL_OUTCOMES = ("lifted", "gone", "not parked", "due")
_BATCH_HOLD_MESSAGE = (
    f"The key is redriven when Lambda's retry of the batch has succeeded. See {IGNORE_HOLDS_FLAG}."
)
_OTHER_LOT_MESSAGE = (
    "{function} does not use table {table}, which still holds these records. Do not delete the "
    "table. Redrive them through a function that uses it; in the CDK, pass it to ParkingLot as "
    "existing_table."
)


def add_wait_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--wait",
        action="store_true",
        help="without --function, wait until the consumer has retried the keys",
    )


class KeyRedrive:
    """Redrives the keys that one command has selected, and reports the results.

    ``record_count`` is the total number of the keys' records, or 0 if unknown.
    """

    def __init__(
        self,
        args: argparse.Namespace,
        clients: Clients,
        lot: Lot,
        key_count: int,
        record_count: int = 0,
    ) -> None:
        self._args, self._clients, self._lot = args, clients, lot
        self._total, self._records = key_count, record_count
        self._done = self._failed = self._handled = 0
        self._progress = Progress()

    def run(self, keys: Iterable[ParkedKey]) -> int:
        """Redrives the keys and returns the exit code."""
        return self.report(self.results(keys))

    def results(self, keys: Iterable[ParkedKey]) -> Iterator[KeyResult]:
        if self._args.function is not None:
            return self._redrive_through_function(keys)
        scheduled = self._schedule_keys(keys)
        return self._await_results(scheduled) if self._args.wait else scheduled

    def function(self, skip_rev: str | None = None) -> FunctionRedrive:
        name = self._args.function
        return FunctionRedrive(self._clients, self._lot, name, skip_rev, self._count_handled)

    def report(self, results: Iterable[KeyResult]) -> int:
        uses_other_lot = False
        for result in results:
            has_failed = result.end not in _SUCCESSFUL_OUTCOMES
            uses_other_lot |= result.end == "other lot"
            self._done, self._failed = self._done + 1, self._failed + has_failed
            if self._total <= MAX_LISTED_KEYS or (has_failed and self._failed <= MAX_LISTED_KEYS):
                _print_result(result, self._args.keys)
                if result.end == "not held":
                    print(f"  {describe_holds(self._lot, [result.key.key_hash])}", flush=True)
            elif has_failed and self._failed == MAX_LISTED_KEYS + 1:
                command = format_suggested_command(self._args, "parked")
                print(f"Further failures are only counted. To list them:\n{command}")
            if self._args.function is not None or not self._args.wait:
                self._show_progress()
        if self._total > 1:
            print(self._format_summary())
        if uses_other_lot:
            advice = _OTHER_LOT_MESSAGE.format(
                function=self._args.function, table=self._lot.table_name
            )
            print(wrap_text(advice, indent=""))
        return 1 if self._failed else 0

    def _redrive_through_function(self, keys: Iterable[ParkedKey]) -> Iterator[KeyResult]:
        """Redrives the keys by invoking the function, and yields their results.

        Keys that another process holds are tried again after the other keys. That process may have
        crashed, or may still run the code from before a deployment. Without this retry, the key
        could wait an hour for its next scheduled redrive.
        """
        function, held = self.function(), dict[str, KeyResult]()
        size = 1 if self._total <= MAX_LISTED_KEYS else MAX_LISTED_KEYS
        for wait_s in (*HOLD_WAITS_S, None):
            for batch in batched(keys, size):
                for result in function.redrive(batch, ""):
                    if earlier := held.pop(result.key.key_hash, None):
                        result.handled += earlier.handled
                    if result.end == "not held":
                        held[result.key.key_hash] = result
                    else:
                        yield result
            if not held or wait_s is None:
                break
            self._progress.update(
                f"Waiting up to 2 min for {pluralize(len(held), 'key')} of another redrive"
            )
            time.sleep(wait_s)
            current, now_ms = self._read_keys(list(held)), SystemClock.wall_ms()
            still_held = {hash_ for hash_, key in current.items() if key.is_held(now_ms)}
            keys = [result.key for hash_, result in held.items() if hash_ not in still_held]
        for result in held.values():
            # Try to schedule the held key for a retry. This can fail, because a user who passes
            # --function may have no write access to the parking table.
            with suppress(ParkingError):
                if _schedule_key(self._lot, result.key).end == "due":
                    result.reason = "It is scheduled for a retry when the hold expires."
            if is_held_by_batch(result.key):
                result.reason = _BATCH_HOLD_MESSAGE
            yield result

    def _schedule_keys(self, keys: Iterable[ParkedKey]) -> Iterator[KeyResult]:
        yield from map_concurrently(partial(_schedule_key, self._lot), keys)
        if self._total:
            # Resume the workers' redrives, which they pause after a redrive has timed out. Ignore a
            # failure, because an IAM role from an earlier release may not be allowed to write the
            # table item that stores the pause.
            with suppress(ParkingError):
                end_redrive_pause(open_lot(self._lot.store, self._lot.consumer, SystemClock()))

    def _await_results(self, scheduled_results: Iterable[KeyResult]) -> Iterator[KeyResult]:
        """Polls the table, and yields each key's result after the consumer has retried the key."""
        pending, idle_s = {result.key.key_hash: result.key for result in scheduled_results}, 0
        while pending and idle_s < MAX_IDLE_S:
            time.sleep(POLL_INTERVAL_S)
            current, idle_s = self._read_keys(list(pending)), idle_s + POLL_INTERVAL_S
            for hash_, before in list(pending.items()):
                key = current.get(hash_)
                if not key or (key.tries, key.hold_until_ms) != (
                    before.tries,
                    before.hold_until_ms,
                ):
                    idle_s = 0
                if key is None:
                    yield KeyResult(pending.pop(hash_), "gone")
                elif key.tries.times and key.holder is None and (head := self._lot.head(key)):
                    del pending[hash_]
                    yield KeyResult(key, "retried", reason=head.reason, at=format_position(head))
                else:
                    pending[hash_] = key
            # Keep waiting while a redrive holds a key. If that redrive's process has died, the
            # consumer cannot retry the key until the hold expires. Do not extend the wait for a
            # Lambda batch's hold, which can last for hours.
            others = (key for key in pending.values() if not key.has_batch_hold)
            if held := sum(key.is_held(SystemClock.wall_ms()) for key in others):
                idle_s = 0
            self._show_progress(f", {pluralize(held, 'key')} held by a redrive" if held else "")
        reason = f"no redrive made progress for {MAX_IDLE_S} s; check that the consumer is running"
        for key in pending.values():
            if is_held_by_batch(key):
                yield KeyResult(key, "not held", reason=_BATCH_HOLD_MESSAGE)
            else:
                yield KeyResult(key, "error", reason=reason)

    def _read_keys(self, hashes: Sequence[str]) -> dict[str, ParkedKey]:
        return find_keys(self._lot.store, self._lot.consumer, hashes)

    def _count_handled(self, record_count: int) -> None:
        self._handled += record_count
        self._show_progress()

    def _show_progress(self, detail: str = "") -> None:
        if self._done < self._total:
            by_records = 0 < self._handled < self._records
            fraction = self._handled / self._records if by_records else self._done / self._total
            self._progress.update(self._format_summary() + detail, fraction)

    def _format_summary(self) -> str:
        outcome = "succeeded" if self._args.function or self._args.wait else "scheduled"
        handled = f", {pluralize(self._handled, 'record')} handled" if self._handled else ""
        return (
            f"{self._done:,} of {pluralize(max(self._done, self._total), 'key')}: "
            f"{self._done - self._failed:,} {outcome}, {self._failed:,} failed{handled}"
        )


def _schedule_key(lot: Lot, key: ParkedKey) -> KeyResult:
    if make_due(lot.store, key):
        return KeyResult(key, "due")
    # Read the key again, because it has changed since it was listed.
    current = lot.store.key(lot.consumer, key.key_hash)
    if current is None:
        return KeyResult(key, "not parked")
    return KeyResult(key, "due" if make_due(lot.store, current) else "not held")


def _print_result(result: KeyResult, show_key: bool) -> None:
    state = _STATE_LABELS.get(result.end, "still parked")
    line = f"{format_key(result.key.key, show_key=show_key)}  {state}"
    if result.handled or result.end in ("lifted", "failed"):
        line += f", {pluralize(result.handled, 'record')} handled"
    line += f", {result.skipped} skipped" if result.skipped else ""
    print(printable(line), flush=True)
    if result.reason:
        where = f"failed at {result.at}: " if result.at else ""
        print(wrap_text(where + result.reason, "  "), flush=True)
