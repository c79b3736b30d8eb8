"""Runs batches with one processor's settings.

``Runner.run_batch`` shows the path of a record from the stream. ``Runner.run_redriven`` is the same
for records from the parking lot.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import isfinite
from typing import TYPE_CHECKING, Any

from shardlane.batch import order_keys
from shardlane.batch.bulk import BulkSizes, Suspects
from shardlane.batch.dispatch import Dispatcher
from shardlane.batch.event import EventRecords, marker_of
from shardlane.batch.executors import KeptLoop, run_in_turn, run_on_loop, run_on_threads
from shardlane.batch.source_event import SourceEvent
from shardlane.batch.state import Batch
from shardlane.calls import Call, Handler, bound_to, is_async
from shardlane.clock import Clock, Deadline, deadline_of, elapsed_s
from shardlane.credit import Credit
from shardlane.errors import BadRecord, ParkingError, ProcessCrashed
from shardlane.policy import Action, Policies
from shardlane.record import RawRecord, Record, is_of_whole_record, value_of
from shardlane.settlement import is_late

if TYPE_CHECKING:
    from shardlane.batch.redrive_batch import RedriveBatch
    from shardlane.parking.lot import OpenLot
    from shardlane.record import Model

_WHOLE_AGGREGATE = 999_999_999
"""A sub-sequence number that no real record has."""
STORE_TIMEOUT_S = 30.0
"""How long an unavailable parking store is retried when there is no Lambda context."""


@dataclass(eq=False, repr=False, kw_only=True)
class Runner:
    """The validated settings of a processor, and the state it keeps between invocations."""

    policies: Policies
    workers: int
    bulk_size: int | None
    key: Callable[[Record], object] | None
    model: Model | None
    margin_ms: float | None
    latency_metric: bool
    clock: Clock
    draw: Callable[[], float]

    def __post_init__(self) -> None:
        self.loop = KeptLoop()
        now_s = partial(elapsed_s, self.clock)
        self._credit = Credit(now_s)
        self._suspects = Suspects(now_s)

    def run_batch(
        self,
        entries: Sequence[RawRecord],
        handler: Handler,
        context: Any,
        source: SourceEvent | None,
    ) -> Batch:
        """Process records from the stream."""
        deadline = deadline_of(context, self.margin_ms, self.clock.monotonic_s())
        records = EventRecords(entries)
        lot = self._open_lot(deadline) if records.keys else None
        batch = Batch(
            records,
            self.policies,
            lot,
            clock=self.clock,
            deadline=deadline,
            draw=self.draw,
            credit=self._credit,
            bulk=self._bulk(records),
            source=source,
            measures_latency=self.latency_metric,
        )
        partition_keys: list[str] = []
        if self.key is not None:
            partition_keys = list(records.keys)
            order_keys.derive_keys(batch, self._key_function(self.key))
        if lot is not None and not order_keys.look_up_parked_keys(batch, partition_keys):
            return batch
        aggregate = None if lot is None else self._watch_for_crashes(batch, lot)
        self._call_handlers(Dispatcher(batch), handler, context)
        if aggregate is not None:
            batch.settlement.end_attempt(aggregate)
        return batch

    def run_redriven(
        self,
        claimed: Sequence[Record],
        handler: Handler,
        context: Any,
        may_start: Callable[[], bool],
        source: SourceEvent | None = None,
    ) -> RedriveBatch:
        """Process records from the parking lot."""
        from shardlane.batch.redrive_batch import RedriveBatch, RedriveDispatcher, RedriveFailures

        records = EventRecords.of(claimed)
        batch = RedriveBatch(
            records,
            self.policies,
            may_start,
            clock=self.clock,
            deadline=deadline_of(context, self.margin_ms, self.clock.monotonic_s()),
            draw=self.draw,
            bulk=self._bulk(records),
            source=source,
        )
        if self.key is not None:
            order_keys.check_redriven_keys(batch, self._key_function(self.key))
        self._call_handlers(RedriveDispatcher(batch, RedriveFailures(batch)), handler, context)
        return batch

    def _call_handlers(self, dispatcher: Dispatcher, handler: Handler, context: Any) -> None:
        call = self._call(handler, context)
        # A crash can be attributed to a record only if nothing else is running.
        workers = 1 if dispatcher.batch.counts_attempts else self.workers
        if is_async(handler):
            self.loop.run(run_on_loop(dispatcher, call, workers))
        elif self.workers > 1:
            run_on_threads(dispatcher, call, workers)
        else:
            run_in_turn(dispatcher, call)

    def _call(self, handler: Handler, context: Any) -> Call:
        call, model = (
            bound_to(handler, context, "records" if self.bulk_size else "record"),
            self.model,
        )
        if model is None:
            return call
        is_whole = is_of_whole_record(model)

        def parsed(record: Record) -> Any:
            value = value_of(record, model)
            return value if is_whole else record.with_value(value)

        if self.bulk_size:
            return lambda records: call([parsed(record) for record in records])
        return lambda record: call(parsed(record))

    def _key_function(self, key: Callable[[Record], object]) -> Callable[[Record], str]:
        from shardlane.order_key import order_key_of

        model = self.model
        if model is None or is_of_whole_record(model):
            return partial(order_key_of, key=key)

        def with_value(record: Record) -> str:
            try:
                record.with_value(value_of(record, model))
            except BadRecord as invalid:
                # A record that fails validation can still have a readable key.
                try:
                    return order_key_of(record, key)
                except AttributeError:
                    raise invalid from None
            return order_key_of(record, key)

        return with_value

    def _bulk(self, records: EventRecords) -> BulkSizes | None:
        if self.bulk_size is None:
            return None
        return BulkSizes(self.bulk_size, records.sequence_numbers, self._suspects)

    def _watch_for_crashes(self, batch: Batch, lot: OpenLot) -> Record | None:
        """Count attempts if this looks like the batch that bisecting leaves after a crash.

        An aggregate is first counted as a whole, under the identity that is returned. Two writes
        for each of its records could make a healthy aggregate time out on every delivery.
        """
        records, numbers = batch.records, batch.records.sequence_numbers
        is_forced = bool(marker_of(records.entries[0]).get("count_attempts"))
        is_alone = numbers[0] == numbers[-1]
        if not (is_forced or (is_alone and is_late(records.record(0), self.clock.wall_ms()))):
            return None
        if self.policies.of(ProcessCrashed()).action is Action.STOP:
            return None
        if is_forced or len(numbers) == 1:
            batch.counts_attempts = True
            return None
        aggregate = Record.from_event(records.entries[0]).with_sub_sequence_number(_WHOLE_AGGREGATE)
        with suppress(ParkingError):  # a table that rejects writes must not block healthy records
            batch.counts_attempts = lot.count_attempt(aggregate) > 1
        return aggregate

    def _open_lot(self, deadline: Deadline) -> OpenLot | None:
        if self.policies.lot is None:
            return None
        from shardlane.parking.lot import OpenLot

        until_s = deadline.stop_s
        if not isfinite(until_s):
            until_s = deadline.start_s + STORE_TIMEOUT_S
        return OpenLot(self.policies.lot, clock=self.clock, until_s=until_s, draw=self.draw)
