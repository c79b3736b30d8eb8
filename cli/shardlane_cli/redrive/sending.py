"""Sends the entries of one discarded batch to a function.

Later records of the same keys have already been processed, so each resent entry is marked
``{"shardlane": {"unordered": true}}``. Within one message, each key's records stay in order: after
a record fails, no later record of its key is sent.
"""

from __future__ import annotations

from collections.abc import Callable

from shardlane.errors import ShardlaneError
from shardlane.record import METADATA_KEY, RawRecord
from shardlane_cli.common.aws import Clients, FunctionFailed, invoke, translate_aws_errors
from shardlane_cli.redrive.entries import list_items
from shardlane_cli.redrive.give_up import GiveUp
from shardlane_cli.redrive.journal import Journal


def resend(
    message_id: str,
    entries: tuple[RawRecord, ...],
    send: Callable[[RawRecord], str],
    journal: Journal | None = None,
    give_up: GiveUp | None = None,
    done_parts: set[str] | None = None,
    function: str = "the function",
) -> tuple[bool, str]:
    """Sends the entries one at a time. Returns whether all are done, and a summary to print.

    ``send`` returns why the function failed, or an empty string. It raises ``ShardlaneError`` if
    the record was not the cause. ``journal`` records the entries that are done, for the next run.

    With ``done_parts``, every aggregate is sent part by part. The parts in that set are skipped,
    and the completed ones are added.
    """
    journal, give_up = journal or Journal(), give_up or GiveUp()

    def unpacks(number: str) -> bool:
        is_wanted = done_parts is not None or number in give_up.numbers
        is_begun = journal.has_parts(message_id, number)
        return (is_wanted or is_begun) and not journal.has(message_id, number)

    accepted = before = given_up = held_back = 0
    reasons: list[str] = []
    stopped: set[str] = set()
    for item in list_items(entries, unpacks, is_polled=done_parts is None):
        is_recorded = journal.has(message_id, item.number, item.sub)
        if is_recorded or item.position in (done_parts or ()):
            before += 1
        elif stopped and not stopped.isdisjoint(item.keys):
            held_back += 1
            stopped |= item.keys  # An aggregate that waits also holds back its other keys.
            continue
        else:
            try:
                reason, has_response = send(mark_unordered(item.entry)), True
            except ShardlaneError as error:
                reason, has_response = str(error), False
            if has_response and not reason:
                accepted += 1
            elif has_response and give_up.settle(message_id, item, reason, function):
                given_up += 1
            else:
                reasons.append(f"{item.position}: {reason}")
                stopped |= item.keys
                continue
        if not is_recorded:
            journal.add(message_id, item.number, item.sub)
        if done_parts is not None and item.sub is not None:
            done_parts.add(item.position)
    report = [f"{accepted} accepted by the function (unordered)"]
    report += [f"{before} already done"] if before else []
    report += [f"{given_up} given up"] if given_up else []
    report += [f"{len(reasons)} failed"] if reasons else []
    report += [f"{held_back} not sent because their key failed"] if held_back else []
    return not reasons, ", ".join(report) + (f": {reasons[0]}" if reasons else "")


def mark_unordered(entry: RawRecord) -> RawRecord:
    return {**entry, METADATA_KEY: {**entry.get(METADATA_KEY, {}), "unordered": True}}


def send_entry(clients: Clients, function: str, entry: RawRecord) -> str:
    """Invokes the function with one entry. Returns the reason for a failure, or an empty string on
    success.

    The response is interpreted as Lambda interprets it with ``ReportBatchItemFailures``. Raises
    ``ShardlaneError`` if the request or the parking table fails, which says nothing about the
    record.
    """
    try:
        with translate_aws_errors():
            response = invoke(clients, function, [entry])
    except FunctionFailed as error:
        if str(error).startswith(("ParkingError:", "StoreUnavailable:")):
            raise
        return str(error)
    failures = response.get("batchItemFailures") if isinstance(response, dict) else None
    return "the function reported it as failed" if failures else ""
