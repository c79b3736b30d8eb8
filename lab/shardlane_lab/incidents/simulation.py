"""A stream with its mapping, function, parking table and redrive schedule, in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import count
from random import Random
from typing import Any, Self

from aws_lambda_powertools.utilities.batch import (
    BatchProcessor,
    EventType,
    process_partial_response,
)
from aws_lambda_powertools.utilities.batch.exceptions import BatchProcessingError

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot, PartialFailure, Record
from shardlane.batch.host import Host
from shardlane.parking.redrive import redrive_event
from shardlane.policy import OnFailure
from shardlane_lab.aws.mapping_config import MappingConfig
from shardlane_lab.aws.trial import MappingTrial, TrialSettings
from shardlane_lab.incidents.environment import ExecutionEnvironment, ProcessKilled
from shardlane_lab.incidents.table import SimulatedTable
from shardlane_lab.kinesis.shard import hash_key
from shardlane_lab.virtual_time import wall_ms

CONSUMER = "incident"
TIMEOUT_S = 30.0
REDRIVE_INTERVAL_S = 60.0
BISECT_RETRIES = 3

DEFAULT_MAPPING = MappingConfig(starting_position="TRIM_HORIZON", report_batch_item_failures=True)
"""Lambda's defaults, including unlimited retries, with partial batch responses."""
BISECTING_MAPPING = replace(
    DEFAULT_MAPPING,
    bisect_batch_on_function_error=True,
    maximum_retry_attempts=BISECT_RETRIES,
    on_failure="sqs",
)
"""The usual advice against poison records."""
KEYED_MAPPING = replace(BISECTING_MAPPING, maximum_retry_attempts=2_000)
"""The mapping that ``KeyedConsumer`` creates."""

_SILENT = logging.Logger("incident", logging.CRITICAL)


@dataclass(frozen=True, slots=True, kw_only=True)
class Consumer:
    """The consumer under test. The defaults are shardlane's recommended settings."""

    on_failure: Callable[[ParkingLot], OnFailure] | None = FailurePolicy.park
    """Builds the policy. None selects Powertools' ``BatchProcessor``."""
    mapping: MappingConfig = KEYED_MAPPING
    entrypoint: bool = True
    """Whether the function is decorated with ``@processor.entrypoint``."""
    work_s: float = 0.001
    """The handler's time per call."""
    workers: int = 1
    """Several workers are tasks of an async handler."""
    bulk_size: int | None = None
    """A bulk handler reports rejected records with ``PartialFailure``."""


@dataclass(eq=False, slots=True)
class SentRecord:
    """A record and what happened to it. Times are seconds since the start of the simulation."""

    index: int
    key: str
    arrival_s: float
    done_s: float | None = None
    """The time of the handler's first success."""
    calls: int = 0
    effects: int = 0
    """The number of successful handler calls."""
    discarded: bool = False
    """Whether the mapping sent it to the on-failure destination."""


Fault = Callable[[SentRecord, ExecutionEnvironment], float | None]
"""Runs for each record of a handler call. It may raise, kill the process, or return a delay."""
_Function = Callable[[Any, Any], Any]


class Simulation:
    """Put records and let time pass inside a ``with`` block, then read ``records``."""

    def __init__(self, consumer: Consumer, fault: Fault, *, seed: int = 1, shards: int = 1) -> None:
        self.records: list[SentRecord] = []
        self.inversions = 0
        """Handler calls that started before an earlier record of the same key was handled."""
        self.table = SimulatedTable()
        self._consumer, self._fault = consumer, fault
        self._random = Random(f"{seed}/waits")
        self._unhandled: dict[str, deque[SentRecord]] = defaultdict(deque)
        self._indexes: dict[str, int] = {}
        self._idle: list[tuple[ExecutionEnvironment, _Function]] = []
        self._errors: list[Exception] = []
        settings = TrialSettings(timeout_s=TIMEOUT_S, seed=seed, shards=shards)
        self._trial = MappingTrial(self._invoke, consumer.mapping, settings)
        self._schedule = self._trial.do(self._start_schedule())

    def __enter__(self) -> Self:
        logging.getLogger("shardlane_lab").addFilter(self._drop_log_entry)
        return self

    def __exit__(self, *_: object) -> None:
        self._trial.close()
        logging.getLogger("shardlane_lab").removeFilter(self._drop_log_entry)

    @property
    def now_s(self) -> float:
        return self._trial.now_s

    @property
    def parked_keys(self) -> int:
        return self.table.parked_keys

    @property
    def max_parked_keys(self) -> int:
        return self.table.max_parked_keys

    def put(self, keys: Sequence[str]) -> None:
        """Put one record for each key."""
        new = [SentRecord(n, key, self.now_s) for n, key in enumerate(keys, len(self.records))]
        self.records += new
        for record in new:
            self._unhandled[record.key].append(record)
        numbers = self._trial.put_all([(str(each.index), each.key) for each in new])
        self._indexes.update(zip(numbers, (each.index for each in new), strict=True))

    def run(self, seconds: float) -> None:
        """Let time pass. Raises any exception that unexpectedly escaped from the function."""
        trial = self._trial
        trial.run(seconds)
        if self._errors:
            raise self._errors[0]
        for message in trial.on_failure:
            batch = message["KinesisBatchInfo"]
            first, last = (self._indexes[batch[f"{end}SequenceNumber"]] for end in ("start", "end"))
            shard = self._shard_of(self.records[first])
            for record in self.records[first : last + 1]:
                record.discarded |= self._shard_of(record) == shard
        for history in (trial.on_failure, trial.invocations, trial.metrics):
            history.clear()

    def stop_mapping(self) -> None:
        """Stop polling, so that days in which only the schedule matters pass quickly."""
        self._trial.stop()

    def _shard_of(self, record: SentRecord) -> int:
        return hash_key(record.key) * self._trial.settings.shards >> 128

    def _drop_log_entry(self, entry: logging.LogRecord) -> bool:
        return False  # The trial logs each failed invocation, and these fail on purpose.

    async def _start_schedule(self) -> asyncio.Task[None]:
        return asyncio.create_task(self._run_schedule())

    async def _run_schedule(self) -> None:
        for due_s in count(REDRIVE_INTERVAL_S, REDRIVE_INTERVAL_S):
            await asyncio.sleep(due_s - self.now_s)
            if not self.table.parked_at_s:
                continue  # Only a consumer that parks has a schedule.
            with contextlib.suppress(Exception):  # _invoke keeps the unexpected ones.
                event = redrive_event(source_arn=self._trial.stream_arn, time_ms=wall_ms())
                await self._invoke(event, None)

    async def _invoke(self, event: Any, context: Any) -> Any:
        environment, function = self._idle.pop() if self._idle else self._cold_start()
        try:
            return await environment.invoke(lambda: function(event, environment))
        except ProcessKilled:
            raise RuntimeError("the function's process ended") from None
        except Exception as error:
            if not isinstance(error, BatchProcessingError):
                self._errors.append(error)
            raise
        finally:
            if environment.is_alive:
                self._idle.append((environment, function))

    def _cold_start(self) -> tuple[ExecutionEnvironment, _Function]:
        environment, consumer = ExecutionEnvironment(TIMEOUT_S), self._consumer
        processor: Any
        handle = self._handler(environment)

        def function(event: Any, context: Any) -> Any:
            return process_partial_response(event, handle, processor, context)

        if consumer.on_failure is None:
            processor = BatchProcessor(EventType.KinesisDataStreams)
            return environment, function
        store = self.table.client(environment)

        class Simulated(KeyedBatchProcessor):
            def _host(self) -> Host:
                return environment.host()

        processor = Simulated(
            on_failure=consumer.on_failure(ParkingLot(consumer=CONSUMER, store=store)),
            workers=consumer.workers,
            bulk_size=consumer.bulk_size,
            clock=environment,
            draw=self._random.random,
            logger=_SILENT,
        )
        processor.metrics = None
        return environment, processor.entrypoint(function) if consumer.entrypoint else function

    def _handler(self, environment: ExecutionEnvironment) -> Callable[..., Any]:
        work_s = self._consumer.work_s

        def handle(record: Record) -> None:
            sent = self._start(record)
            environment.sleep_s(work_s)
            if delay_s := self._fault(sent, environment):
                environment.sleep_s(delay_s)
            self._succeed(sent, environment)

        async def handle_async(record: Record) -> None:
            sent = self._start(record)
            await asyncio.sleep(work_s)
            if delay_s := self._fault(sent, environment):
                await asyncio.sleep(delay_s)
            self._succeed(sent, environment)

        def handle_all(records: Sequence[Record]) -> None:
            environment.sleep_s(work_s)
            self._handle_in_bulk(records, environment)

        if self._consumer.bulk_size:
            return handle_all
        return handle if self._consumer.workers == 1 else handle_async

    def _handle_in_bulk(self, records: Sequence[Record], environment: ExecutionEnvironment) -> None:
        """The sink rejects the records that follow a rejected one of their key. A refused
        connection fails the whole call, and the slowest record delays it."""
        by_key, errors, delay_s = dict[str, Exception](), dict[int, Exception](), 0.0
        for index, record in enumerate(records):
            sent = self._sent(record)
            if sent.key in by_key:
                sent.calls += 1
                errors[index] = by_key[sent.key]
                continue
            try:
                delay_s = max(delay_s, self._fault(self._start(record), environment) or 0.0)
            except Exception as error:
                errors[index] = by_key[sent.key] = error
            else:
                self._succeed(sent, environment)
        environment.sleep_s(delay_s)
        if isinstance(errors.get(0), ConnectionError):
            raise errors[0]
        if errors:
            raise PartialFailure(errors)

    def _sent(self, record: Record) -> SentRecord:
        return self.records[int(record.kinesis.data_as_bytes())]

    def _start(self, record: Record) -> SentRecord:
        sent = self._sent(record)
        unhandled = self._unhandled.get(sent.key)
        sent.calls += 1
        self.inversions += bool(unhandled and unhandled[0].index < sent.index)
        return sent

    def _succeed(self, sent: SentRecord, environment: ExecutionEnvironment) -> None:
        sent.effects += 1
        if sent.done_s is None:
            sent.done_s = environment.monotonic_s()
            self._unhandled[sent.key].remove(sent)
            if not self._unhandled[sent.key]:
                del self._unhandled[sent.key]
