"""``--give-up``: lets a resend pass the records that an operator names."""

from __future__ import annotations

import argparse
import hashlib
import json
import re
from collections.abc import Iterable
from pathlib import Path

from shardlane_cli.common.aws import format_account_options
from shardlane_cli.common.mappings import strip_qualifier
from shardlane_cli.common.terminal import wrap_text
from shardlane_cli.common.text import format_options, format_shell_command
from shardlane_cli.redrive.entries import Item, read_parts
from shardlane_cli.repair.new_file import translate_write_errors, write_new_file

DEFAULT_JOURNAL = "redrive.journal"
MAX_SUGGESTED_RECORDS = 20
"""The most failed records that one printed command adds. In an outage, every key has one."""


def parse_position(text: str) -> str:
    """Parses ``NUMBER`` or ``NUMBER/SUB`` for argparse."""
    if not re.fullmatch(r"[0-9]{1,129}(/[0-9]{1,10})?", text):
        raise argparse.ArgumentTypeError(
            f"must be a sequence number, or NUMBER/SUB in an aggregate, got {text!r}"
        )
    return text


class GiveUp:
    """The records that one resend may give up, and the failed records that the next one could."""

    def __init__(self, positions: Iterable[str] = ()) -> None:
        self._named = dict.fromkeys(positions)
        self.numbers = {position.partition("/")[0] for position in self._named}
        """The named sequence numbers. Such an aggregate must be sent part by part."""
        self._failed: dict[str, bool] = {}
        """For each failed position that was not named, whether it is a whole aggregate."""

    def settle(self, message_id: str, item: Item, reason: str, function: str) -> bool:
        """Saves a record that the function failed, if it is named. Returns whether it was saved.

        Raises ``InputError`` if the file cannot be written.
        """
        if self._named.keys().isdisjoint((item.position, f"{item.number}/{item.sub or 0}")):
            self._failed[item.position] = item.sub is None and bool(read_parts(item.entry))
            return False
        path = _save(message_id, item, function)
        notice = f"Gave up {item.position} for {function} and saved it as {path}: {reason}"
        print(wrap_text(notice), flush=True)
        return True

    def print_next_command(self, args: argparse.Namespace) -> None:
        """Prints the command that gives up the failed records, if there are any."""
        if not (failed := list(self._failed)[:MAX_SUGGESTED_RECORDS]):
            return
        advice = [
            "The function's log has the errors. If you can fix the cause, do so and resend again. "
            "If the failed records can never succeed, run the next command. It tries them again, "
            "saves those that fail in this folder, and sends the later records of their keys."
        ]
        if any(self._failed[position] for position in failed):
            advice.append("For an aggregate, it first finds out which record in it fails.")
        if len(failed) < len(self._failed):
            advice.append(
                f"It adds {len(failed)} of the {len(self._failed):,} failed records. For so many, "
                "deploy the park policy and resend instead."
            )
        if args.journal is None:
            advice.append("This run had no journal, so the kept messages start again.")
        names = ("from_s3", "from_sqs", "function", "table", "consumer")
        words = format_options(**{name: getattr(args, name) for name in names})
        words += format_account_options(args)
        words += ["--whole-range"] if args.whole_range else []
        words += format_options(journal=str(args.journal or DEFAULT_JOURNAL))
        for position in (*self._named, *failed):
            words += ["--give-up", position]
        print(wrap_text(" ".join(advice)))
        print(format_shell_command(["shardlane", "redrive", *words]))


def _save(message_id: str, item: Item, function: str) -> Path:
    """Saves a record as a Lambda event in the current folder, and returns the file's path.

    The name depends only on the function, the message and the record, so a repeated command adds no
    file. That includes a record that release 0.12 saved, without the function in the name.
    """
    event = json.dumps({"Records": [item.entry]}, indent=2).encode() + b"\n"
    file_id = hashlib.sha256(message_id.encode() + event).hexdigest()[:16]
    # The function's name can come from the message, so replace anything that is unsafe in a path.
    name = re.sub(r"[^A-Za-z0-9_.-]", "-", strip_qualifier(function))
    path = Path(f"given-up-{name}-{file_id}.json")
    advice = "The record was not given up, and its message was kept"
    with translate_write_errors(path, f"record {item.position}", advice):
        for existing in (path, Path(f"given-up-{file_id}.json")):
            if existing.is_file() and existing.read_bytes() == event:
                return existing
        write_new_file(path, [event])
    return path
