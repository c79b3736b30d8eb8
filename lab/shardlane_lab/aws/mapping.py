"""An event source mapping, which reads a stream's shards and invokes a function with their records.

One of the ``readers`` reads a record. ``ShardBacklog.add`` filters it and assigns it to a slice of
the shard. ``Slice`` invokes the function with its batch until it is settled, and
``ShardBacklog.settle`` then advances the checkpoint. ``batches`` decides what happens to a failed
batch. All of this runs on a real event loop or in virtual time.
"""

from __future__ import annotations

import asyncio
import logging
import random
import zlib
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from shardlane_lab.aws.batches import (
    ALL_HASH_KEYS,
    Batch,
    Decision,
    Gathering,
    GivenUp,
    Record,
    Watermark,
    after_invoke,
    after_too_large,
    before_invoke,
    failure_message,
    handled_count,
    kinesis_event,
    record_from,
    unpack_aggregate,
    with_payload,
)
from shardlane_lab.aws.filters import Filters
from shardlane_lab.aws.functions import WallClock
from shardlane_lab.aws.mapping_config import MappingConfig, MappingIdentity
from shardlane_lab.aws.readers import EventSource, Poller, Subscriber
from shardlane_lab.aws.readers import PollTiming as PollTiming
from shardlane_lab.aws.readers import Position as Position
from shardlane_lab.aws.request_ids import repeat_request_id
from shardlane_lab.aws.sandbox import InvokeResult
from shardlane_lab.aws.windows import Window
from shardlane_lab.errors import InvocationRefused, MappingFailed
from shardlane_lab.kinesis.client import InProcessKinesis
from shardlane_lab.kinesis.errors import ServiceError
from shardlane_lab.metric import Datum, Observer, dimensions

MAX_WAITING_RECORDS = 10_000
"""The number of a shard's unsettled records at which its reader pauses. Otherwise, reading for
the other slices would exhaust the memory while one slice retries forever."""
SHARD_END: Mapping[str, Any] = {"Type": "SHARD_END"}
"""The checkpoint of a closed shard whose records are all settled."""

log = logging.getLogger(__name__)

Invoke = Callable[[dict[str, Any]], Awaitable[InvokeResult]]
"""Invokes the function with an event. Raises ``InvocationRefused`` if Lambda rejects the call."""
Destination = Callable[[dict[str, Any]], Awaitable[None]]
"""Receives an on-failure message. Any exception counts as a failed delivery."""


@dataclass(slots=True)
class Checkpoints:
    """The positions at which a mapping resumes after a restart. Like the stream, they are in
    memory."""

    shards: dict[str, Position] = field(default_factory=dict)
    """The position of each shard, by shard ID."""
    windows: dict[tuple[str, int], Window] = field(default_factory=dict)
    """The tumbling windows, by shard ID and slice number."""
    on_save: Callable[[], None] = lambda: None

    def save(self, shard_id: str, position: Position) -> None:
        self.shards[shard_id] = position
        self.on_save()


@dataclass(slots=True, kw_only=True)
class EventSourceMapping:
    """A mapping. ``run`` reads until it is canceled or ``stop`` is called. ``ready`` is set once
    the shards that are read first have an iterator or a subscription."""

    config: MappingConfig
    identity: MappingIdentity
    kinesis: InProcessKinesis
    """A client whose caller is normally ``EVENT_SOURCE_MAPPING``."""
    invoke: Invoke
    wall_ms: WallClock
    observer: Observer | None = None
    destination: Destination | None = None
    """The on-failure destination, or ``None`` if the mapping has no destination."""
    checkpoints: Checkpoints = field(default_factory=Checkpoints)
    rng: random.Random = field(default_factory=random.Random)
    timing: PollTiming = field(default_factory=PollTiming)
    ready: asyncio.Event = field(default_factory=asyncio.Event)
    retention_ms: float = field(default=0.0, init=False)
    """The stream's retention period."""
    max_retries_used: int = field(default=0, init=False)
    """The most retries that one batch has used."""
    filters: Filters = field(init=False)
    _source: EventSource = field(init=False)
    _finished: set[str] = field(default_factory=set, init=False)
    _running: set[str] = field(default_factory=set, init=False)
    _stopping: asyncio.Event = field(default_factory=asyncio.Event, init=False)

    def __post_init__(self) -> None:
        self.filters = Filters(self.config.filters)
        self._source = EventSource(self.kinesis, self.identity, self.timing, self.rng)

    def stop(self) -> None:
        """Ends ``run``. A batch in progress is read again after the next start."""
        self._stopping.set()

    async def run(self) -> None:
        """Reads the stream and invokes the function until the mapping is stopped.

        Raises ``MappingFailed`` if the stream cannot be read, for example because it was deleted.
        """
        running = asyncio.create_task(self._read_all())
        stopping = asyncio.create_task(self._stopping.wait())
        try:
            await asyncio.wait((running, stopping), return_when=asyncio.FIRST_COMPLETED)
            if running.done():
                await running
        except (ServiceError, BaseExceptionGroup) as error:
            refusal: BaseException = error
            # Shard readers run in task groups, which wrap their errors in exception groups.
            while isinstance(refusal, BaseExceptionGroup):
                refusal = refusal.exceptions[0]
            if not isinstance(refusal, ServiceError):
                raise
            raise MappingFailed(
                f"the mapping of {self.identity.function_name} on "
                f"{self.identity.source_arn}: {refusal}"
            ) from refusal
        finally:
            for task in (running, stopping):
                task.cancel()
            await asyncio.gather(running, stopping, return_exceptions=True)

    async def _read_all(self) -> None:
        stream = {"StreamARN": self.identity.stream_arn}
        summary = await self._source.call("DescribeStreamSummary", stream)
        hours = summary["StreamDescriptionSummary"]["RetentionPeriodHours"]
        self.retention_ms = hours * 3_600_000.0
        shards = await self._list_shards()
        if self.config.starting_position == "LATEST" and not self.checkpoints.shards:
            # A first start at LATEST skips the shards that are already closed.
            self._finished = {
                shard["ShardId"]
                for shard in shards
                if "EndingSequenceNumber" in shard["SequenceNumberRange"]
            }
        async with asyncio.TaskGroup() as group:
            for reader in self._start(group, shards):
                await reader.positioned.wait()
            self.ready.set()
            # Run until canceled, because the stream can be resharded at any time.
            await asyncio.Event().wait()

    async def _list_shards(self) -> list[dict[str, Any]]:
        request = {"StreamARN": self.identity.stream_arn}
        shards: list[dict[str, Any]] = []
        while True:
            response = await self._source.call("ListShards", request)
            shards += response["Shards"]
            if "NextToken" not in response:
                return shards
            request = {"NextToken": response["NextToken"]}

    def _start(
        self, group: asyncio.TaskGroup, shards: Sequence[Mapping[str, Any]]
    ) -> list[Poller | Subscriber]:
        """Starts every shard whose parents have finished or expired, which keeps a key's records in
        order across a split or a merge."""
        checkpoints = self.checkpoints.shards.items()
        self._finished |= {shard_id for shard_id, position in checkpoints if position is SHARD_END}
        unfinished = {shard["ShardId"] for shard in shards} - self._finished
        readers = []
        for description in shards:
            shard_id, parents = description["ShardId"], _list_parents(description)
            if shard_id not in unfinished - self._running or unfinished.intersection(parents):
                continue
            self._running.add(shard_id)
            start = restart_position = self._get_position(shard_id, parents)
            if start["Type"] == "LATEST":
                # If the first iterator expires without a record, reading restarts from this time.
                restart_position = {"Type": "AT_TIMESTAMP", "Timestamp": self.wall_ms() / 1000.0}
                self.checkpoints.save(shard_id, restart_position)
            reader_class = Subscriber if self.identity.consumer_arn else Poller
            shard = ShardBacklog(self, shard_id, _get_hash_keys(description))
            reader = reader_class(self._source, shard, restart_position)
            readers.append(reader)
            group.create_task(self._read_shard(group, shard, reader, start))
        return readers

    def _get_position(self, shard_id: str, parents: Sequence[str]) -> Position:
        """Returns where to start reading a shard. The child of a shard that this mapping has read
        starts at TRIM_HORIZON, so that records written before its discovery are not skipped."""
        checkpoints = self.checkpoints.shards
        if shard_id in checkpoints:
            return checkpoints[shard_id]
        if any(parent in checkpoints for parent in parents):
            return {"Type": "TRIM_HORIZON"}
        if self.config.starting_position == "AT_TIMESTAMP":
            return {"Type": "AT_TIMESTAMP", "Timestamp": self.config.starting_timestamp_s}
        return {"Type": self.config.starting_position}

    async def _read_shard(
        self,
        mapping: asyncio.TaskGroup,
        shard: ShardBacklog,
        reader: Poller | Subscriber,
        start: Position,
    ) -> None:
        """Processes a shard until it has ended and is settled, and then starts its children."""
        async with asyncio.TaskGroup() as group:
            group.create_task(reader.read(start))
            for shard_slice in shard.slices:
                group.create_task(shard_slice.run())
        self.checkpoints.save(shard.shard_id, SHARD_END)
        self._running.discard(shard.shard_id)
        self._start(mapping, await self._list_shards())

    def count(self, name: str, value: float) -> None:
        """Publishes a mapping metric if the mapping enables them. Source: "Types of metrics for
        Lambda functions", Lambda Developer Guide."""
        if self.config.event_count_metrics:
            self._tell(name, value, "Count", EventSourceMappingUUID=self.identity.uuid)

    def count_for_function(self, name: str, value: float, unit: str = "Count") -> None:
        self._tell(name, value, unit, FunctionName=self.identity.function_name)

    def _tell(self, name: str, value: float, unit: str, **metric_dimensions: str) -> None:
        if self.observer is not None:
            at_ms = self.wall_ms()
            self.observer(
                Datum(
                    "AWS/Lambda", name, dimensions(**metric_dimensions), float(value), at_ms, unit
                )
            )


def _list_parents(shard: Mapping[str, Any]) -> list[str]:
    return [shard[name] for name in ("ParentShardId", "AdjacentParentShardId") if shard.get(name)]


def _get_hash_keys(shard: Mapping[str, Any]) -> range:
    bounds = shard["HashKeyRange"]
    return range(int(bounds["StartingHashKey"]), int(bounds["EndingHashKey"]) + 1)


# --- from the reader to the function ----------------------------------------------------------


class ShardBacklog:
    """The unsettled records of one shard, divided into slices by partition key."""

    def __init__(
        self, mapping: EventSourceMapping, shard_id: str, hash_keys: range = ALL_HASH_KEYS
    ) -> None:
        self._mapping = mapping
        self.shard_id = shard_id
        self._hash_keys = hash_keys
        self._watermark = Watermark()
        self._read = 0
        self._room = asyncio.Event()
        factor = mapping.config.parallelization_factor
        self.slices = [Slice(mapping, self, number) for number in range(factor)]
        self.closed = False
        """Whether the shard has ended, so that no more records will be added."""
        self.last_read: str | None = None
        """Sequence number of the last record added."""

    def add(self, values: Sequence[Mapping[str, Any]], now_s: float) -> None:
        """Adds the records of one response or event. An empty poll publishes a count of zero, which
        shows that the mapping is running."""
        records: list[Record] = []
        is_fan_out = bool(self._mapping.identity.consumer_arn)
        for value in values:
            record = record_from(value, self._read)
            parts = unpack_aggregate(record, self._hash_keys) if is_fan_out else [record]
            for part in parts or (record,):
                checkpoint = None if part.has_later_parts else part.sequence_number
                self._watermark.register(part.index, checkpoint)
                self._read += 1
            if not parts:
                self._drop_aggregate(record)
            records += parts
            self.last_read = record.sequence_number
        self._mapping.count("PolledEventCount", len(records))
        if records:
            self._mapping.count("FilteredOutEventCount", self._place(records, now_s))

    def _drop_aggregate(self, record: Record) -> None:
        """Settles an aggregate without delivering it. Unlike Lambda, the lab logs a warning."""
        log.warning(
            "The mapping of %s dropped the whole aggregate %s, as Lambda does with enhanced "
            "fan-out, because a part's hash key is outside the range of %s. Give all parts of an "
            "aggregate one partition key, turn aggregation off, or use a polling mapping.",
            self._mapping.identity.function_name,
            record.sequence_number,
            self.shard_id,
        )
        self.settle((record,))

    def _place(self, records: Sequence[Record], now_s: float) -> int:
        """Assigns each record to its slice, or settles it if it is filtered out. Returns the number
        that were filtered out."""
        dropped_count, target_slice, keep = 0, self.slices[0], self._mapping.filters.keep
        for record in records:
            if not keep(record):
                self.settle((record,))
                dropped_count += 1
                continue
            if len(self.slices) > 1:
                # A record without a key can go to any slice.
                key = record.partition_key or record.sequence_number
                target_slice = self.slices[slice_of(key, len(self.slices))]
            target_slice.gathering.add(record, now_s)
            target_slice.changed.set()
        return dropped_count

    def close(self) -> None:
        self.closed = True
        for shard_slice in self.slices:
            shard_slice.changed.set()

    def settle(self, records: Sequence[Record]) -> None:
        """Lets the checkpoint pass records that were handled, filtered out or discarded."""
        if self._watermark.settle(record.index for record in records):
            number = self._watermark.sequence_number
            position = {"Type": "AFTER_SEQUENCE_NUMBER", "SequenceNumber": number}
            self._mapping.checkpoints.save(self.shard_id, position)
        self._room.set()

    def release(self) -> None:
        """Wakes the reader, because a slice has finished its batch."""
        self._room.set()

    async def wait_wanted(self) -> None:
        """Waits until the backlog has room and an idle slice can take more records."""
        while self._crowded or all(
            shard_slice.busy or shard_slice.gathering.full for shard_slice in self.slices
        ):
            await self._wait_for_space()

    async def wait_room(self) -> None:
        """Waits until fewer than ``MAX_WAITING_RECORDS`` records are unsettled."""
        while self._crowded:
            await self._wait_for_space()

    @property
    def _crowded(self) -> bool:
        return self._watermark.unsettled >= MAX_WAITING_RECORDS

    async def _wait_for_space(self) -> None:
        self._room.clear()
        await self._room.wait()


def slice_of(key: str, slices: int) -> int:
    """Returns the slice of a key. A key always has the same slice."""
    return zlib.crc32(key.encode()) % slices


class Slice:
    """One of a shard's ParallelizationFactor slices. It settles one batch before it starts the
    next."""

    def __init__(self, mapping: EventSourceMapping, shard: ShardBacklog, number: int) -> None:
        self._mapping = mapping
        self._config = mapping.config
        self._shard = shard
        self.gathering = Gathering(mapping.config)
        self.changed = asyncio.Event()
        self.busy = False
        """Whether a batch is being invoked or is waiting for a retry."""
        self._window: Window | None = None
        if mapping.config.tumbling_window_s:
            self._window = mapping.checkpoints.windows.setdefault(
                (shard.shard_id, number), Window(mapping.config.tumbling_window_s)
            )
        self._refusals = 0
        self._last: InvokeResult | None = None
        """The result of the current batch's last invocation."""
        self._last_records: tuple[Record, ...] = ()
        """The records of that invocation."""

    async def run(self) -> None:
        """Processes batches until the shard has ended and all of the slice's records are
        settled."""
        while True:
            await self._wait_until_due()
            self.busy = True
            if self._get_window_due_s() <= 0:
                await self._close_window()
            elif self.gathering.first is not None:
                together = self._window.together if self._window else None
                await self._process_batch(self.gathering.take(_get_now_s(), together))
            elif self._shard.closed:
                return
            self.busy = False
            self._shard.release()

    async def _wait_until_due(self) -> None:
        """Waits until a batch is due, a window is over, or the shard has ended."""
        while not self._shard.closed:
            wait_s = min(self.gathering.due_s() - _get_now_s(), self._get_window_due_s())
            if wait_s <= 0:
                return
            wait_s = max(wait_s, 1e-6)  # A shorter timeout may not advance a virtual clock.
            self.changed.clear()
            try:
                async with asyncio.timeout(None if wait_s == float("inf") else wait_s):
                    await self.changed.wait()
            except TimeoutError:
                continue

    def _get_window_due_s(self) -> float:
        """Returns the seconds until the open window is over. Zero or less means that it is over."""
        if self._window is None or self._window.start_ms is None:
            return float("inf")
        upcoming, now_ms = self.gathering.first, self._mapping.wall_ms()
        if self._shard.closed and upcoming is None:
            return 0.0
        return (self._window.due_ms(upcoming, now_ms) - now_ms) / 1000.0

    async def _process_batch(self, batch: Batch) -> None:
        """Settles ``batch``, including its retries and halves, before any newer record starts."""
        self._last, self._last_records = None, ()
        todo = deque([batch])
        while todo:
            decision = await self._attempt(todo.popleft())
            self._shard.settle(decision.handled + decision.expired)
            if decision.given_up is not None:
                await self._give_up(decision.given_up)
            todo.extendleft(reversed(decision.todo))
            if todo and decision.pause_s:
                await asyncio.sleep(decision.pause_s)

    async def _attempt(self, batch: Batch) -> Decision:
        mapping = self._mapping
        precheck = before_invoke(batch, mapping.wall_ms(), mapping.retention_ms, self._config)
        if precheck.expired or precheck.given_up is not None:
            return precheck
        if mapping.timing.before_invoke_s and not mapping.identity.consumer_arn:
            await asyncio.sleep(mapping.timing.before_invoke_s)
        # The Developer Guide specifies the last record's age, but the published values match the
        # oldest record's.
        age_ms = mapping.wall_ms() - min(record.arrival_ms for record in batch.records)
        mapping.max_retries_used = max(mapping.max_retries_used, batch.retries)
        mapping.count("InvokedEventCount", len(batch.records))
        mapping.count_for_function("IteratorAge", max(0.0, age_ms), "Milliseconds")
        if self._window is not None:
            self._window.enter(batch.records[0])
        is_unchanged = batch.records == self._last_records
        try:
            with repeat_request_id(self._last.request_id if self._last and is_unchanged else ""):
                result = await mapping.invoke(self._build_event(batch.records))
        except InvocationRefused as refusal:
            return self._handle_refusal(batch, refusal)
        self._refusals = 0
        self._last, self._last_records = result, batch.records
        numbers = [record.sequence_number for record in batch.records]
        handled = handled_count(result, numbers, self._config)
        mapping.count("FailedInvokeEventCount", len(batch.records) - (handled or 0))
        if self._window is not None and handled is not None:
            await self._carry(self._window, result.payload["state"])
        return after_invoke(replace(batch, invokes=batch.invokes + 1), handled, self._config)

    def _handle_refusal(self, batch: Batch, refusal: InvocationRefused) -> Decision:
        """Handles a rejected invocation. A throttled one uses no retry."""
        self._mapping.count("FailedInvokeEventCount", len(batch.records))
        if refusal.code == "RequestEntityTooLargeException":
            self._last = None
            return after_too_large(batch, self._config)
        self._refusals += 1
        pause_s = self._config.undocumented.pause_s(self._refusals - 1)
        return Decision(todo=(batch,), pause_s=pause_s)

    def _build_event(self, records: Sequence[Record]) -> dict[str, Any]:
        event = kinesis_event(records, self._mapping.identity, self._shard.shard_id)
        if self._window is not None and self._window.start_ms is not None:
            event |= self._build_members(self._window)
        return event

    # --- windows ------------------------------------------------------------------------------

    def _build_members(self, window: Window, **ends: bool) -> dict[str, Any]:
        return window.members(self._shard.shard_id, self._mapping.identity.source_arn, **ends)

    async def _carry(self, window: Window, state: Mapping[str, Any]) -> None:
        window.state = state
        if window.state_too_large:
            await self._end_window(window, final=False, early=True)
            window.state = {}

    async def _close_window(self) -> None:
        assert self._window is not None
        await self._end_window(self._window, final=True, early=False)
        self._window.close()

    async def _end_window(self, window: Window, **ends: bool) -> None:
        """Sends the invocation that ends a window, and retries it until it succeeds."""
        event = {"Records": [], **self._build_members(window, **ends)}
        failures = 0
        while True:
            try:
                result = await self._mapping.invoke(event)
                if not result.failed:
                    return
            except InvocationRefused as refusal:
                log.debug("a window's final invocation was rejected: %s", refusal)
            await asyncio.sleep(self._config.undocumented.pause_s(failures))
            failures += 1

    # --- discarding ---------------------------------------------------------------------------

    async def _give_up(self, given_up: GivenUp) -> None:
        mapping, records = self._mapping, given_up.batch.records
        shard_id, now_ms = self._shard.shard_id, mapping.wall_ms()
        message = failure_message(given_up, mapping.identity, shard_id, now_ms, self._last)
        if self._config.on_failure == "s3":
            message = with_payload(message, self._build_event(records))
        # As recorded on AWS, no metric counts the records of a mapping without a destination.
        if mapping.destination is not None:
            try:
                await mapping.destination(message)
            except Exception:
                # As on AWS, a failed delivery is counted and processing continues.
                log.exception("an on-failure message of %s was not delivered", shard_id)
                mapping.count_for_function("DestinationDeliveryFailures", 1)
                mapping.count("DroppedEventCount", len(records))
            else:
                mapping.count("OnFailureDestinationDeliveredEventCount", len(records))
        self._shard.settle(records)


def _get_now_s() -> float:
    return asyncio.get_running_loop().time()


# --- streams for a mapping --------------------------------------------------------------------


async def create_stream(
    kinesis: InProcessKinesis, name: str, *, shards: int | None = 1, retention_hours: int = 24
) -> str:
    """Creates a stream, and returns its ARN once it is ACTIVE. ``shards=None`` is on-demand."""
    request: dict[str, Any] = {"StreamName": name, "ShardCount": shards}
    if shards is None:
        request = {"StreamName": name, "StreamModeDetails": {"StreamMode": "ON_DEMAND"}}
    await _call_within_rate(kinesis, "CreateStream", request)
    arn = await _wait_for_stream(kinesis, name)
    if retention_hours > 24:
        retention_request = {"StreamName": name, "RetentionPeriodHours": retention_hours}
        await _call_within_rate(kinesis, "IncreaseStreamRetentionPeriod", retention_request)
        await _wait_for_stream(kinesis, name)
    return arn


async def _wait_for_stream(kinesis: InProcessKinesis, name: str) -> str:
    while True:
        response = await _call_within_rate(kinesis, "DescribeStreamSummary", {"StreamName": name})
        summary = response["StreamDescriptionSummary"]
        if summary["StreamStatus"] == "ACTIVE":
            return str(summary["StreamARN"])
        await asyncio.sleep(0.05)


async def register_consumer(kinesis: InProcessKinesis, stream_arn: str, name: str) -> str:
    """Registers a stream consumer, and returns its ARN once it is ACTIVE."""
    request = {"StreamARN": stream_arn, "ConsumerName": name}
    response = await _call_within_rate(kinesis, "RegisterStreamConsumer", request)
    arn = response["Consumer"]["ConsumerARN"]
    while True:
        response = await _call_within_rate(kinesis, "DescribeStreamConsumer", {"ConsumerARN": arn})
        if response["ConsumerDescription"]["ConsumerStatus"] == "ACTIVE":
            return str(arn)
        await asyncio.sleep(0.05)


async def _call_within_rate(
    kinesis: InProcessKinesis, operation: str, request: Mapping[str, Any]
) -> dict[str, Any]:
    """Calls a control plane operation, and retries while it exceeds the account's call rate."""
    while True:
        try:
            return await kinesis.call(operation, request)
        except ServiceError as error:
            # A quota that waiting cannot free has the same error code, so check the message.
            if not error.message.startswith(f"Rate exceeded for {operation}"):
                raise
        await asyncio.sleep(0.05)
