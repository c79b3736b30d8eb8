"""The processor that plugs into Powertools' ``process_partial_response``.

A record's life in Lambda, in order: ``process`` reads the event's records (``batch``), learns which
keys are parked, has the handlers called (``workers``) and says what became of the batch;
``response`` names the record from which Lambda is to deliver again.
"""

from __future__ import annotations

import logging
import os
import random
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import isfinite
from typing import TYPE_CHECKING, Any, Self

from aws_lambda_powertools.utilities.batch import BasePartialBatchProcessor, EventType

from shardlane.batch import Batch, BatchOutcome
from shardlane.clock import Clock, Deadline, SystemClock, deadline_of, remaining_ms
from shardlane.errors import SettingsError, ShardlaneError, StoreUnavailable
from shardlane.event import EventRecords
from shardlane.policy import FailurePolicy, OnFailure, Policies, reason_of
from shardlane.powertools import Processed
from shardlane.record import OURS, RawRecord, Record, is_of_whole_record, value_of
from shardlane.telemetry import BatchMetrics, log_outcome
from shardlane.workers import (
    MOST_WORKERS,
    Call,
    Handler,
    KeptLoop,
    attempt,
    attempt_async,
    bound_to,
    is_async,
    run_in_turn,
    run_on_loop,
    run_on_threads,
)

if TYPE_CHECKING:
    from aws_lambda_powertools.utilities.batch.types import PartialItemFailureResponse

    from shardlane.parking.lot import OpenLot
    from shardlane.record import Model
    from shardlane.telemetry import FailureLogger

PATIENCE_WITHOUT_DEADLINE_S = 30.0
"""How long a parking store that is unavailable is asked again where no context sets a time."""


@dataclass(eq=False, slots=True)
class _Invocation:
    """What one invocation gave us, and later its outcome."""

    entries: Sequence[RawRecord]
    handler: Handler
    context: Any
    batch: Batch | None = None
    outcome: BatchOutcome | None = None
    answer: Any = None
    """To an event that asks for a redrive."""


class KeyedBatchProcessor(BasePartialBatchProcessor):
    """Processes a Kinesis batch by partition key.

    Records of one key are started in stream order and one at a time; a later one is never started
    while an earlier one is unfinished or failed. The response names the lowest unsettled sequence
    number and nothing else, also if every record failed.

    An instance keeps nothing from one invocation to the next but its event loop, if its handlers
    are async. ``async_process_partial_response`` works too; either takes plain and async handlers.
    """

    def __init__(
        self,
        event_type: EventType = EventType.KinesisDataStreams,
        *,
        workers: int = 1,
        on_failure: OnFailure | None = None,
        margin_ms: float | None = None,
        model: Model | None = None,
        log_keys: bool = False,
        logger: FailureLogger | None = None,
        clock: Clock | None = None,
        draw: Callable[[], float] = random.random,
    ) -> None:
        """``event_type``: as Powertools' processor has it; only Kinesis is read. ``workers``:
        handlers at once, 1 to 256; more than 1 run in threads, or as tasks if they are async.
        ``on_failure``: default ``FailurePolicy.stop()``. ``margin_ms``: how long before the
        function's time-out nothing more starts; default a tenth of its time, 500 to 5,000.
        ``model``: a pydantic model of the data, found in ``record.value``; for one of a whole
        record (``KinesisDataStreamRecord``) handlers get the model itself. ``log_keys``: whether
        partition keys may be logged. ``logger``: default the standard ``shardlane`` logger.

        Raises ``SettingsError`` naming what is not allowed.
        """
        super().__init__(EventType.KinesisDataStreams, raise_on_entire_batch_failure=False)
        # Made when they are asked for, by __getattr__.
        del self.success_messages, self.fail_messages, self.exceptions
        if event_type is not EventType.KinesisDataStreams:
            raise SettingsError(f"event_type={event_type}: allowed is EventType.KinesisDataStreams")
        if not (isinstance(workers, int) and 1 <= workers <= MOST_WORKERS):
            raise SettingsError(f"workers={workers!r}: allowed is 1 to {MOST_WORKERS}, whole")
        if model is not None and not callable(getattr(model, "model_validate_json", None)):
            raise SettingsError(f"model={model!r}: allowed is a pydantic model class")
        if margin_ms is not None and margin_ms < 0:
            raise SettingsError(f"margin_ms={margin_ms!r}: allowed is 0 or more milliseconds")
        self._workers = workers
        self._policies = Policies(on_failure if on_failure is not None else FailurePolicy.stop())
        self._margin_ms = margin_ms
        self._model = model
        self._log_keys = log_keys
        self._failure_logger = logger if logger is not None else logging.getLogger("shardlane")
        self._clock = clock if clock is not None else SystemClock()
        self._draw = draw
        self._loop = KeptLoop()
        self._local = threading.local()
        self.metrics: BatchMetrics | None = None
        """Told of every invocation's outcome. A processor that parks has one from the start, with
        the lot's consumer as its dimension: a lot that nobody looks at is a loss in slow motion."""
        if self._policies.lot is None and "PARKING_TABLE" in os.environ:
            # A policy that parks no longer: what is still parked must not be overtaken.
            from shardlane.environment import lot_of

            self._policies.lot = lot_of(os.environ)
        lot = self._policies.lot
        if lot is not None:
            self.metrics = BatchMetrics(lot.consumer)
            lot.open()  # when the sandbox starts, not in an invocation

    def __call__(
        self, records: Sequence[RawRecord], handler: Handler, lambda_context: Any = None
    ) -> Self:
        self._local.invocation = _Invocation(records, handler, lambda_context)
        return self

    def process(self) -> Any:
        """Runs the batch. Returns ``("success", result, event entry)`` or ``("fail", reason,
        record)`` for each record that was started.

        Raises ``BadEvent`` for an event that is no batch, ``ParkingError`` for a lot that is not
        set up, ``RedriveRefused`` for a redrive that is meant for another function; nothing was
        started then.
        """
        invocation, clock = self._invocation, self._clock
        if asks_for_redrive(invocation.entries):
            invocation.answer = self._redrive(invocation)
            # Its one record is a dummy: Powertools refuses an event without records.
            invocation.entries = []
        deadline = deadline_of(invocation.context, self._margin_ms, clock.monotonic_s())
        records = EventRecords(invocation.entries)
        lot = self._open_lot(deadline) if records.keys else None
        batch = invocation.batch = Batch(
            records, self._policies, lot, clock=clock, deadline=deadline, draw=self._draw
        )
        if lot is None or _knows_parked_keys(batch, lot):
            self._run(batch, invocation)
        outcome = invocation.outcome = batch.outcome()
        log_outcome(self._failure_logger, outcome, log_keys=self._log_keys)
        if self.metrics is not None and records.keys:
            self.metrics.tell(outcome, wall_ms=clock.wall_ms(), now_s=clock.monotonic_s())
        processed = Processed(batch)
        if self._has_own_handlers:
            processed.tell(self)
        return processed

    @cached_property
    def _has_own_handlers(self) -> bool:
        mine, base = type(self), BasePartialBatchProcessor
        return (
            mine.success_handler is not base.success_handler
            or mine.failure_handler is not base.failure_handler
        )

    def async_process(self) -> Any:
        return self.process()

    def response(self) -> PartialItemFailureResponse:
        answer: Any = self._invocation.answer
        if answer is None:
            first = self.outcome.first_unsettled
            answer = {"batchItemFailures": [] if first is None else [{"itemIdentifier": first}]}
        response: PartialItemFailureResponse = answer
        return response

    @property
    def outcome(self) -> BatchOutcome:
        """The outcome of the batch that this thread processed last."""
        outcome = self._invocation.outcome
        if outcome is None:
            raise ShardlaneError("the batch has not been processed yet: call process() first")
        return outcome

    @property
    def _invocation(self) -> _Invocation:
        invocation: _Invocation | None = getattr(self._local, "invocation", None)
        if invocation is None:
            raise ShardlaneError("there is no batch: use process_partial_response")
        return invocation

    def _run(self, batch: Batch, invocation: _Invocation) -> None:
        """Has the handlers called, by whom the settings ask for."""
        call, workers = self._call(invocation), self._workers
        if is_async(invocation.handler):
            self._loop.run(run_on_loop(batch, call, workers))
        elif workers > 1 or (
            batch.settlement.policies.gives_up and isfinite(batch.deadline.leave_s)
        ):
            # A policy that gives up on records needs a thread for one handler, too: one that hangs
            # on the caller's thread could not be given up.
            run_on_threads(batch, call, workers)
        else:
            run_in_turn(batch, call)

    def _call(self, invocation: _Invocation) -> Call:
        call, model = bound_to(invocation.handler, invocation.context), self._model
        if model is None:
            return call
        if is_of_whole_record(model):
            return lambda record: call(value_of(record, model))
        return lambda record: call(record.with_value(value_of(record, model)))

    def _redrive(self, invocation: _Invocation) -> dict[str, Any]:
        """Tries parked keys again, in this process."""
        from shardlane.parking.redrive import redrive

        call, is_awaited = self._call(invocation), is_async(invocation.handler)

        def run(record: Record) -> Exception | None:
            if is_awaited:
                return self._loop.run(attempt_async(call, record))
            return attempt(call, record)

        return redrive(
            invocation.entries,
            self._policies,
            run,
            clock=self._clock,
            draw=self._draw,
            remaining_ms=lambda: remaining_ms(invocation.context),
            metrics=self.metrics,
        )

    def _open_lot(self, deadline: Deadline) -> OpenLot | None:
        """The parking lot for the time of this invocation, if there is one."""
        if self._policies.lot is None:
            return None
        from shardlane.parking.lot import OpenLot

        until_s = deadline.stop_s
        if not isfinite(until_s):
            until_s = deadline.start_s + PATIENCE_WITHOUT_DEADLINE_S
        return OpenLot(self._policies.lot, clock=self._clock, until_s=until_s, draw=self._draw)

    # What Powertools' base class has or asks for where records are handled one by one.

    def __getattr__(self, name: str) -> Any:
        if name not in ("success_messages", "fail_messages", "exceptions"):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        batch = getattr(getattr(self._local, "invocation", None), "batch", None)
        return [] if batch is None else getattr(Processed(batch), name)

    def _prepare(self) -> None:
        """Nothing to clear: every invocation has a state of its own."""

    def _clean(self) -> None:
        """Nothing to raise: a batch that failed as a whole is a normal response."""

    def _process_record(self, record: dict[str, Any]) -> Any:
        raise TypeError("a KeyedBatchProcessor handles a batch as a whole: call process()")

    async def _async_process_record(self, record: dict[str, Any]) -> Any:
        raise TypeError("a KeyedBatchProcessor handles a batch as a whole: call process()")


def asks_for_redrive(entries: Sequence[RawRecord]) -> bool:
    """Whether the event comes from a schedule or a person, and not from a mapping."""
    first = entries[0] if entries else None
    ours = first.get(OURS) if isinstance(first, dict) else None
    return isinstance(ours, dict) and "keys" in ours.get("redrive", ())


def _knows_parked_keys(batch: Batch, lot: OpenLot) -> bool:
    """Whether the batch may start: an earlier record of any key may be parked."""
    try:
        batch.settlement.parked_keys = lot.parked_keys()
        batch.oldest_parked_ms = lot.oldest_ms
    except StoreUnavailable as error:
        batch.blocked = f"the parking lot cannot be read: {reason_of(error)}"
        batch.schedule.stop()
        return False
    return True
