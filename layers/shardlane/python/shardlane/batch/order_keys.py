"""Decides under which key each record of a batch is ordered and parked."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from shardlane.batch.state import Batch
from shardlane.errors import (
    StoreUnavailable,
)
from shardlane.policy import Action, Verdict
from shardlane.record import Record
from shardlane.tracebacks import reason_of

if TYPE_CHECKING:
    pass


def derive_keys(batch: Batch, order_key_of: Callable[[Record], str]) -> None:
    """Replace the partition keys with order keys from the payloads."""
    from shardlane.order_key import unkeyed

    for position in range(len(batch.records.keys)):
        record = batch.records.record(position)
        try:
            batch.records.set_key(position, order_key_of(record))
        except Exception as error:
            batch.key_errors[position] = error
            if batch.policies.is_outage(error):
                # The record has a key that is unknown for now, so nothing may overtake it.
                batch.count_attempt(position, error, 0.0)
                batch.note_failure(position, Verdict(Action.STOP, batch.policies.reason(error)))
                batch.schedule.stop(position)
                return
            batch.records.set_key(position, unkeyed(record))


def look_up_parked_keys(batch: Batch, partition_keys: Sequence[str] = ()) -> bool:
    """Find out which keys are parked, and return whether the batch can start.

    ``partition_keys`` are the keys before ``derive_keys``. One that was parked before ``key=``
    was enabled keeps blocking all of its records.
    """
    keys = batch.records.keys
    try:
        batch.oldest_parked_ms = batch.settlement.look_up([*keys, *partition_keys]).oldest_ms
    except StoreUnavailable as error:
        batch.blocked = f"the parking lot cannot be read: {reason_of(error)}"
        batch.schedule.stop()
        return False
    parked = batch.settlement.parked_keys
    for position, key in enumerate(partition_keys):
        if key in parked and keys[position] not in parked:
            batch.records.set_key(position, key)
    return True


def check_redriven_keys(batch: Batch, order_key_of: Callable[[Record], str]) -> None:
    """Keep the keys under which the records are parked, but fail where the function fails."""
    for position in range(len(batch.records.keys)):
        try:
            order_key_of(batch.records.record(position))
        except Exception as error:
            batch.key_errors[position] = error
