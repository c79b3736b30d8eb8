"""Resends the batches that an event source mapping discarded to its on-failure destination.

A message is deleted only when each of its records was accepted by the function or given up. The
function's response does not say whether an accepted record was handled, parked or dropped.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field

from shardlane.errors import ShardlaneError
from shardlane.record import RawRecord
from shardlane_cli.common.aws import Clients, fetch_function_timeout_s
from shardlane_cli.common.mappings import parse_function_name, strip_qualifier
from shardlane_cli.common.terminal import confirm, pluralize, wrap_text
from shardlane_cli.redrive.accepted_notice import print_accepted_records_notice
from shardlane_cli.redrive.destinations import (
    MAX_LAMBDA_TIMEOUT_S,
    StoredMessage,
    _QueueRepeats,
    format_invisible_messages_notice,
    open_bucket,
    open_queue,
)
from shardlane_cli.redrive.entries import number_equal_parts
from shardlane_cli.redrive.give_up import GiveUp
from shardlane_cli.redrive.journal import Journal
from shardlane_cli.redrive.messages import OnFailureMessage, parse_messages, read_batch_records
from shardlane_cli.redrive.progress import ResendProgress
from shardlane_cli.redrive.sending import mark_unordered, resend, send_entry
from shardlane_cli.redrive.stream_range import expects_parts, find_range_problem

# Programs written for earlier releases import these names from this module.
__all__ = [
    "OnFailureMessage",
    "find_range_problem",
    "mark_unordered",
    "resend",
    "resend_discarded_batches",
]

_REPEATED_MESSAGES_NOTICE = (
    "The resend stopped because the queue keeps returning the kept messages. It may have missed "
    "other messages, so do not delete the queue. Resend the kept messages first, and then run the "
    "command again. Without --function, it resends the messages of every function."
)


@dataclass(slots=True)
class _Run:
    """The state that the messages of one resend share."""

    journal: Journal
    give_up: GiveUp
    progress: ResendProgress
    functions: set[str] = field(default_factory=set)
    """The names of the functions that records were sent to."""
    done_parts: dict[tuple[str, str, str], set[str]] = field(default_factory=dict)
    """The positions of the completed parts that were read from a stream, by function, stream and
    shard. If Lambda split an aggregate, the range of each of its messages has all the parts."""
    history: dict[tuple[str, str, str], dict[str, list[int]]] = field(default_factory=dict)
    """The state of ``number_equal_parts``, by function, stream and shard."""


def resend_discarded_batches(args: argparse.Namespace, clients: Clients) -> int:
    """Runs ``shardlane redrive --from-sqs`` or ``--from-s3``, and returns the exit code."""
    where = args.from_s3 or args.from_sqs
    if args.from_s3 is not None:
        total, hidden, stored_messages = open_bucket(clients("s3"), where)
    else:
        timeout_s = fetch_function_timeout_s(clients, args.function) if args.function else 0
        total, hidden, stored_messages = open_queue(
            clients("sqs"), where, timeout_s or MAX_LAMBDA_TIMEOUT_S
        )
    kept, stopped = 0, False
    if args.dry_run or total == hidden:
        warning = " The records would be processed out of order." if total > hidden else ""
        print(wrap_text(f"Found about {pluralize(total, 'message')} at {where}.{warning}"))
    else:
        messages = f"about {pluralize(total - hidden, 'message')} at {where}"
        question = f"Resend {messages}? The records will be processed out of order."
        if confirm(question, yes=args.yes):
            # Closing the generator makes the undeleted messages visible again, even after an error.
            with closing(stored_messages):
                received, kept, stopped = _resend_messages(
                    stored_messages, total - hidden, args, clients
                )
            if stopped:
                print(
                    wrap_text(
                        f"Received {pluralize(received, 'message')}. {_REPEATED_MESSAGES_NOTICE}"
                    )
                )
            # Count the messages that were not received as hidden. SQS updates its counts late, so
            # it may have reported hidden messages as visible.
            else:
                hidden = max(hidden, total - received)
        else:
            kept = total - hidden
    if hidden:
        print(wrap_text(format_invisible_messages_notice(hidden)))
    return 1 if (kept or hidden or stopped) and not args.dry_run else 0


def _resend_messages(
    stored_messages: Iterator[StoredMessage],
    expected_messages: int,
    args: argparse.Namespace,
    clients: Clients,
) -> tuple[int, int, bool]:
    """Resends each on-failure message and prints its outcome.

    Returns the number of messages received, the number not deleted, and whether the resend stopped
    before the queue appeared empty.
    """
    received, left, stopped = 0, 0, False
    give_up = GiveUp(getattr(args, "give_up", None) or ())
    run = _Run(Journal(args.journal), give_up, ResendProgress(expected_messages))
    try:
        for stored_message in stored_messages:
            received += 1
            run.progress.start_message()
            done, report = _resend_message(stored_message, args, clients, run)
            if done:
                stored_message.delete()
            print(
                wrap_text(f"{stored_message.id}  {'deleted' if done else 'kept'}, {report}"),
                flush=True,
            )
            left += not done
    except _QueueRepeats:
        stopped = True
    finally:
        run.progress.erase()
    print_accepted_records_notice(run.functions, args, clients)
    run.give_up.print_next_command(args)
    return received, left, stopped


def _resend_message(
    stored_message: StoredMessage, args: argparse.Namespace, clients: Clients, run: _Run
) -> tuple[bool, str]:
    """Resends the records of one on-failure message.

    Returns whether the message can be deleted, and a summary to print.
    """

    def between_reads() -> None:
        # Renew the message's visibility timeout, so that it does not expire during a long read.
        stored_message.hold()
        run.progress.show("; reading the stream")

    try:
        (message, *others) = parse_messages(stored_message.text)
        target = message.function_arn
        if others:
            return False, "it contains several messages"
        if args.function and strip_qualifier(target) != strip_qualifier(args.function):
            return False, f"it belongs to function {parse_function_name(target)}"
        entries = message.entries
        if entries is None:
            records = read_batch_records(message, clients, between_reads)
            entries = tuple(record.to_event() for record in records)
            if reason := find_range_problem(message, entries, whole_range=args.whole_range):
                return False, reason
    except ShardlaneError as error:
        return False, str(error)

    def send(entry: RawRecord) -> str:
        stored_message.hold()
        return run.progress.track(lambda: send_entry(clients, args.function or target, entry))

    function = args.function or parse_function_name(target)
    run.functions.add(function)
    done_parts, source = None, (target, message.stream_arn, message.shard_id)
    if message.entries is not None:
        entries = tuple(number_equal_parts(entries, run.history.setdefault(source, {})))
    elif expects_parts(message, entries, clients):
        done_parts = run.done_parts.setdefault(source, set())
    return resend(stored_message.id, entries, send, run.journal, run.give_up, done_parts, function)
