"""A stream, a mapping and a handler in virtual time, which synchronous code drives step by step.

Time stands still between calls. ``run`` advances it as fast as the handler's code allows.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import inspect
import logging
import random
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, fields, replace
from typing import Any, Literal

from shardlane import KeyedBatchProcessor
from shardlane.clock import SystemClock
from shardlane.parking.lot import ParkingLot
from shardlane.parking.records import Parked
from shardlane.parking.redrive import redrive_event
from shardlane.support.deprecation import warn_deprecated
from shardlane.testing import opened_lots, parked_lots, without_tables
from shardlane_lab.aws.batches import handled_count
from shardlane_lab.aws.functions import DurationOf, Handler, InProcessFunction
from shardlane_lab.aws.mapping import (
    SHARD_END,
    Checkpoints,
    EventSourceMapping,
    PollTiming,
    Position,
    create_stream,
    register_consumer,
)
from shardlane_lab.aws.mapping_config import RECOMMENDED, MappingConfig, MappingIdentity
from shardlane_lab.aws.sandbox import InvokeResult
from shardlane_lab.aws.trial_handled import HandledRecords
from shardlane_lab.aws.trial_stream import STREAM, TrialStream
from shardlane_lab.errors import FailuresIgnored, InvocationRefused
from shardlane_lab.kinesis.client import InProcessKinesis
from shardlane_lab.kinesis.faults import FaultPlan
from shardlane_lab.kinesis.limits import Caller, Delays
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.metric import Datum
from shardlane_lab.virtual_time import EPOCH_MS, wall_ms

FUNCTION = "function"
MAPPING_UUID = "00000000-0000-4000-8000-000000000001"
LONGEST_SETTLE_S = 3_600.0


_log = logging.getLogger("shardlane_lab")


@dataclass(frozen=True, slots=True)
class Invocation:
    """One call of the handler; ``at_s`` counts from the start of the trial."""

    at_s: float
    event: dict[str, Any]
    result: InvokeResult

    @property
    def records(self) -> list[dict[str, Any]]:
        records: list[dict[str, Any]] = self.event["Records"]
        return records

    @property
    def sequence_numbers(self) -> list[str]:
        return [record["kinesis"]["sequenceNumber"] for record in self.records]


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialSettings:
    """The settings of a trial, other than the handler and the mapping's parameters."""

    source: Literal["standard", "efo"] = "standard"
    shards: int = 1
    retention_hours: int = 24
    timeout_s: float = 3.0
    duration_s: float | DurationOf = 0.0
    """The simulated duration of an invocation, or a function that computes it from the event."""
    concurrency: int | None = None
    delays: Delays | None = None
    """The service's delays. By default, it responds immediately."""
    timing: PollTiming | None = None
    faults: FaultPlan | None = None
    """The faults to inject into the mapping's calls to Kinesis."""
    destination_fails: bool = False
    redrives: bool = False
    """Whether a handler with a parking lot receives the schedule's redrive event every minute."""
    start_now: bool = True
    """If ``False``, the mapping does not run until the test calls ``start``."""
    seed: int = 0


def split_options(
    config: MappingConfig | None, options: Mapping[str, Any]
) -> tuple[MappingConfig, TrialSettings]:
    """Divides keyword arguments between a ``MappingConfig`` and ``TrialSettings``. Raises
    ``TypeError`` for an unknown option, and ``MappingError`` for a value that is out of range."""
    parameters, settings = (
        {field.name for field in fields(cls)} for cls in (MappingConfig, TrialSettings)
    )
    unknown_names = sorted(set(options) - parameters - settings)
    if unknown_names:
        raise TypeError(
            f"unknown options: {', '.join(unknown_names)}; "
            f"mapping options: {', '.join(sorted(parameters))}; "
            f"trial options: {', '.join(sorted(settings))}"
        )
    return (
        replace(
            config or RECOMMENDED,
            **{name: value for name, value in options.items() if name in parameters},
        ),
        TrialSettings(**{name: value for name, value in options.items() if name in settings}),
    )


class _Checkpoint(dict[str, Any]):
    """A ``StartingPosition`` that also has the deprecated attributes."""

    @property
    def sequence_number(self) -> str:
        warn_deprecated("checkpoint.sequence_number", 'checkpoint["SequenceNumber"]')
        return str(self["SequenceNumber"])

    @property
    def timestamp_ms(self) -> float:
        warn_deprecated("checkpoint.timestamp_ms", 'checkpoint["Timestamp"] (seconds)')
        return float(self["Timestamp"]) * 1000


class MappingTrial(TrialStream):
    """A stream and an event source mapping that invokes a handler, in virtual time.

    The ``kinesis_mapping`` fixture creates and closes trials. Elsewhere, use a ``with`` statement.

    Args:
        handler: The Lambda function handler.
        config: The parameters of the mapping.
        settings: The stream, the function and any injected faults.
    """

    def __init__(
        self, handler: Handler, config: MappingConfig, settings: TrialSettings | None = None
    ) -> None:
        self.settings = settings or TrialSettings()
        self.config = config
        self.invocations: list[Invocation] = []
        self.on_failure: list[dict[str, Any]] = []
        """Messages for the on-failure destination."""
        self.metrics: list[Datum] = []
        self._news = asyncio.Event()
        self._handled = HandledRecords()
        self._has_lot = _refers_to_a_lot(handler)
        # The first invocation advances the processor's clock by an extra hour, so that a processor
        # that tests share appears to have been idle since the last test.
        self._skipped_s = -LONGEST_SETTLE_S
        self._checkpoints = Checkpoints(on_save=self._news.set)
        self._function = InProcessFunction(
            handler=handler,
            # Read the trial's clock directly, because handler threads have no running loop.
            wall_ms=lambda: EPOCH_MS + self.now_s * 1000,
            name=FUNCTION,
            timeout_s=self.settings.timeout_s,
            duration_s=self.settings.duration_s,
            concurrency=self.settings.concurrency,
            observer=self._observe,
        )
        model = Kinesis(
            delays=self.settings.delays,
            seed=self.settings.seed,
            observer=self._observe,
            faults=self.settings.faults,
        )
        super().__init__(model)
        self._poller = InProcessKinesis(model, wall_ms, Caller.EVENT_SOURCE_MAPPING)
        self._identity = self.do(self._create())
        self._mapping: EventSourceMapping | None = None
        self._running: asyncio.Task[None] | None = None
        self._ignored: FailuresIgnored | None = None
        self._lots = contextlib.ExitStack()
        self._lots.enter_context(without_tables())
        parked_records = _list_parked() if self.settings.redrives else []
        self._others = {(lot, record.sequence_number) for lot, record in parked_records}
        """The records that another trial of this test left parked."""
        self._redriving = self.do(self._start_task(self._redrive()))
        if self.settings.start_now:
            self.start()

    def __enter__(self) -> MappingTrial:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._runner.close()
        self._lots.close()

    # --- the stream -------------------------------------------------------------------------

    @property
    def stream_arn(self) -> str:
        return self._identity.stream_arn

    @property
    def consumer_arn(self) -> str | None:
        """The ARN of the registered stream consumer, with ``source="efo"``."""
        return self._identity.consumer_arn

    # --- the mapping ------------------------------------------------------------------------

    def start(self) -> None:
        """Starts the mapping and waits until it is reading.

        A restart resumes at the checkpoints.
        """
        self.do(self._start())

    def stop(self) -> None:
        """Stops the mapping immediately, even during an invocation. Its checkpoints are kept."""
        if self._mapping is not None and self._running is not None:
            self._mapping.stop()
            self.do(asyncio.wait((self._running,)))
            task, self._mapping, self._running = self._running, None, None
            task.result()

    def run(self, seconds: float) -> None:
        """Advances virtual time."""
        self.do(self._wait_or_raise(asyncio.sleep(seconds)))

    def run_until(self, condition: Callable[[], bool], within_s: float = 3600.0) -> None:
        """Advances time until ``condition()`` is true. Raises ``TimeoutError`` after
        ``within_s``."""
        self.do(self._advance_until(condition, within_s))

    def settle(self, within_s: float = LONGEST_SETTLE_S) -> None:
        """Lets time pass until every record put so far is handled, filtered out or discarded.

        Raises ``TimeoutError`` with the remaining shards and the last invocation's result, and
        ``FailuresIgnored`` if the handler reported failures that this mapping does not read.
        """
        try:
            self.run_until(lambda: not self._find_unsettled(), within_s)
        except TimeoutError as error:
            raise TimeoutError(self._describe_unsettled(within_s)) from error

    @property
    def epoch_ms(self) -> float:
        """The virtual wall-clock time at the start of the trial, in epoch milliseconds."""
        return EPOCH_MS

    @property
    def checkpoints(self) -> Mapping[str, Position]:
        """Where the mapping would resume, by shard id: a ``StartingPosition``, or ``SHARD_END``."""
        shards = self._checkpoints.shards.items()
        return {
            shard: position if position is SHARD_END else _Checkpoint(position)
            for shard, position in shards
        }

    def handled(self) -> list[str]:
        """The payloads, as text and in order, of the records that are settled and not parked."""
        return list(self._handled.texts)

    def given(self) -> list[str]:
        """The payloads, as text and in order, of all delivered records, including duplicates."""
        return [
            _decode_payload(record)
            for invocation in self.invocations
            for record in invocation.records
        ]

    def metric(self, name: str) -> list[float]:
        """Returns the values of one metric in the order in which they were emitted."""
        return [datum.value for datum in self.metrics if datum.name == name]

    # --- internals --------------------------------------------------------------------------

    def _observe(self, datum: Datum) -> None:
        self.metrics.append(datum)
        self._news.set()

    async def _create(self) -> MappingIdentity:
        settings = self.settings
        stream_arn = await create_stream(
            self.client, STREAM, shards=settings.shards, retention_hours=settings.retention_hours
        )
        consumer_arn = None
        if settings.source == "efo":
            consumer_arn = await register_consumer(self.client, stream_arn, FUNCTION)
        return MappingIdentity(
            uuid=MAPPING_UUID,
            function_name=FUNCTION,
            stream_arn=stream_arn,
            consumer_arn=consumer_arn,
        )

    async def _start(self) -> None:
        self._mapping = EventSourceMapping(
            config=self.config,
            identity=self._identity,
            kinesis=self._poller,
            invoke=self._invoke,
            wall_ms=wall_ms,
            observer=self._observe,
            destination=self._take_message if self.config.on_failure else None,
            checkpoints=self._checkpoints,
            rng=random.Random(self.settings.seed),
            timing=self.settings.timing or PollTiming.exact(),
        )
        self._running = asyncio.get_running_loop().create_task(self._mapping.run())
        await self._wait_or_raise(self._mapping.ready.wait())

    async def _invoke(self, event: dict[str, Any]) -> InvokeResult:
        start_s = self.now_s
        ids = self._handled.add_delivered(event["Records"])
        result = await self._call_function(event)
        invocation = Invocation(start_s, event, result)
        self.invocations.append(invocation)
        if result.error is not None:  # pytest shows this log entry if the test fails.
            _log.error("the function failed: %s", dict(result.error))
        success_count = handled_count(result, invocation.sequence_numbers, self.config) or 0
        self._handled.acknowledge(ids[:success_count])
        if not self.config.report_batch_item_failures and isinstance(result.payload, dict):
            failures = result.payload.get("batchItemFailures")
            if failures:
                self._ignored = FailuresIgnored(failures)
        self._news.set()
        return result

    async def _start_task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return asyncio.get_running_loop().create_task(coroutine)

    async def _redrive(self) -> None:
        """Sends a redrive event every minute to a handler that has a parking lot. Like the deployed
        schedule, it does so even when nothing is parked."""
        while self.settings.redrives:
            await asyncio.sleep(60)
            if not self._has_lot:
                continue
            source_arn = self.consumer_arn or self.stream_arn
            with contextlib.suppress(InvocationRefused):
                event = redrive_event(source_arn=source_arn, time_ms=wall_ms())
                result = await self._call_function(event)
                if result.error is not None:
                    _log.error("the function failed on a redrive event: %s", dict(result.error))
            self._news.set()

    async def _call_function(self, event: dict[str, Any]) -> InvokeResult:
        SystemClock.skipped_s += self.now_s - self._skipped_s
        self._skipped_s = self.now_s
        lot_count = len(opened_lots())
        result = await self._function.invoke(event)
        if self.settings.redrives:
            parked_records = [
                record
                for lot, record in _list_parked()
                if (lot, record.sequence_number) not in self._others
            ]
            self._has_lot |= bool(parked_records) or len(opened_lots()) > lot_count
            self._handled.set_parked(parked_records)
        return result

    async def _take_message(self, message: dict[str, Any]) -> None:
        if self.settings.destination_fails:
            raise ConnectionError("the destination is unavailable")
        self.on_failure.append(message)
        self._news.set()

    async def _advance_until(self, condition: Callable[[], bool], within_s: float) -> None:
        async with asyncio.timeout(within_s):
            while not condition():
                self._news.clear()
                await self._wait_or_raise(self._news.wait())

    async def _wait_or_raise(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Awaits ``coroutine``, but raises the mapping's error if the mapping fails first."""
        task = asyncio.ensure_future(coroutine)
        mapping_tasks = [] if self._running is None else [self._running]
        try:
            await asyncio.wait((task, *mapping_tasks), return_when=asyncio.FIRST_COMPLETED)
            if mapping_tasks and mapping_tasks[0].done():
                mapping_tasks[0].result()
        finally:
            task.cancel()
        error, self._ignored = self._ignored, None
        if error is not None:
            raise error

    def _find_unsettled(self) -> list[str]:
        """Returns the IDs of the shards whose checkpoint is behind the last record written."""
        return [
            shard_id
            for shard_id, number in self._last_put.items()
            if not _has_reached(self._checkpoints.shards.get(shard_id, {}), number)
        ]

    def _describe_unsettled(self, within_s: float) -> str:
        last_result = self.invocations[-1].result if self.invocations else None
        summary = "nothing was invoked"
        if last_result is not None:
            response = last_result.payload if last_result.error is None else dict(last_result.error)
            summary = f"the last of {len(self.invocations)} invocations gave {response}"
        return f"not settled within {within_s:g} s: {', '.join(self._find_unsettled())}; {summary}"


def _refers_to_a_lot(handler: Handler) -> bool:
    """Whether the handler's code refers to a processor with a parking lot. A lot that is not found
    here is detected during the first batch."""
    function = inspect.unwrap(handler)
    if not inspect.isfunction(function):
        return False
    try:
        closure = inspect.getclosurevars(function)
    except ValueError:  # The handler refers to an unassigned variable.
        return False
    values = (*closure.nonlocals.values(), *closure.globals.values())
    return any(isinstance(value, KeyedBatchProcessor) and value.lot is not None for value in values)


def _list_parked() -> list[tuple[ParkingLot, Parked]]:
    """Returns every record parked in this process, with its lot.

    The records of each key are in order.
    """
    return [
        (lot, record)
        for lot in parked_lots()
        for key in lot.open().keys(lot.consumer)
        for record in lot.open().parked(lot.consumer, key.key_hash)
    ]


def _has_reached(position: Position, number: str) -> bool:
    return position is SHARD_END or int(position.get("SequenceNumber", -1)) >= int(number)


def _decode_payload(record: Mapping[str, Any]) -> str:
    return base64.b64decode(record["kinesis"]["data"]).decode(errors="replace")
