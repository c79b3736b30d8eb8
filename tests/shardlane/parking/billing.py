"""A Lambda function with a parking lot and a redrive schedule, with its stores and handlers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot, Record
from shardlane.parking.keys import HOUR_MS, Tries
from shardlane.parking.redrive import early, redrive_event
from shardlane.parking.stores import MemoryParkingStore, key_hash
from tests.shardlane.parking.lots import CONSUMER, parked, parked_key
from tests.support.entries import Context, sequence
from tests.support.stepped_clock import SteppedClock

TIMEOUT_MS = 30_000
MINUTE_S = 60.0
without_probes = patch.object(early, "MAX_PROBES", 0)
"""Disables probes, so that a key is tried only when it is due or in a round."""
Handler = Callable[[Record], Any]
NOW_MS = 1_780_000_000_000


def lot_with(*positions: int, keys: tuple[str, ...] = ("alice",)) -> MemoryParkingStore:
    """Return a store in which each key has parked records at these positions."""
    store = MemoryParkingStore()
    for key in keys:
        first, *others = (parked(each, key) for each in positions)
        store.park_first(parked_key(key), first)
        if others:
            store.park_behind(CONSUMER, key_hash(key), others)
    return store


class Billing:
    """A function that passes records to ``handler``. By default, it parks after one attempt."""

    def __init__(self, store: Any, handler: Handler | None = None, **policies: Any) -> None:
        self.store = store
        self.clock = SteppedClock(1_780_000_000.0)
        lot = ParkingLot(consumer=CONSUMER, store=store)
        policy = policies.get("on_failure", FailurePolicy.park(lot, attempts=1))
        self.processor = KeyedBatchProcessor(on_failure=policy, clock=self.clock)
        self.handler = handler or (lambda record: None)
        self.handled: list[tuple[str | None, int]] = []
        """The key and position of each record that was handled successfully."""
        self.context = Context(TIMEOUT_MS)

    def _handle(self, record: Record) -> None:
        self.handler(record)
        place = (int(record.sequence_number) - int(sequence(0))) // 7
        self.handled.append((record.partition_key, place))

    def invoke(self, event: dict[str, Any]) -> Any:
        return process_partial_response(
            event=event,
            record_handler=self._handle,
            processor=self.processor,
            context=self.context,  # type: ignore[arg-type]
        )

    def redrive(self, keys: list[str] | None = None, **more: Any) -> dict[str, Any]:
        """Invoke a redrive, and return the result for each key by its hash."""
        response = self.invoke(redrive_event(keys, **more))
        assert response["batchItemFailures"] == []
        found: dict[str, Any] = response["shardlane"]["redrive"]["keys"]
        return found

    def minutes(self, count: int = 1) -> dict[str, Any]:
        """Run the scheduled redrive once a minute, ``count`` times. Return the last results."""
        for _ in range(count):
            self.clock.now_s += MINUTE_S
            found = self.redrive()
        return found

    def ends(self, found: dict[str, Any]) -> dict[str, str]:
        """Return how the redrive ended for each key, by the key's name."""
        names = {key_hash(name): name for name in ("alice", "bob", "carol", "dave", "erin")}
        return {names[hash_]: each["end"] for hash_, each in found.items()}


def broken(record: Record) -> None:
    raise RuntimeError("still broken")


class Killed(BaseException):
    """Simulates the end of the process."""


def names(count, prefix="key"):
    return tuple(f"{prefix}-{number}" for number in range(count))


def raising(error, prefix=""):
    """Return a handler that raises ``error`` for the keys that start with ``prefix``."""

    def handle(record):
        if record.partition_key.startswith(prefix):
            raise error

    return handle


def parked_names(billing):
    return {key.key for key in billing.store.keys(CONSUMER)}


def with_policy(policy_of, handler, store=None, **lot):
    """Return a ``Billing`` function whose failure policy is ``policy_of(parking_lot)``."""
    store = store or MemoryParkingStore()
    policy = policy_of(ParkingLot(consumer=CONSUMER, store=store, **lot))
    return Billing(store, handler, on_failure=policy)


def failed_together(keys, store=None, reason="RuntimeError: boom", **record):
    """Return a store whose keys have just failed, and are next due in 30 to 60 minutes."""
    store = store or MemoryParkingStore()
    for name in keys:
        tries = parked_key(name, tries=Tries(6, NOW_MS - HOUR_MS)).after_failure(NOW_MS)
        head = parked(0, name, reason=record.get("head_reason", reason))
        store.park_first(parked_key(name, tries=tries, reason=reason), head)
    return store
