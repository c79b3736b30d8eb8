"""A stream with its mapping, function, parking table and redrive schedule, in virtual time."""

from __future__ import annotations

import asyncio
import gc
import logging
from binascii import a2b_base64
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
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
from shardlane_lab.aws.mapping import EventSourceMapping, create_stream
from shardlane_lab.aws.mapping_config import MappingConfig, MappingIdentity
from shardlane_lab.aws.sandbox import InvokeResult, failure
from shardlane_lab.incidents.environment import ExecutionEnvironment, ProcessKilled
from shardlane_lab.incidents.stream import SentRecord as SentRecord
from shardlane_lab.incidents.stream import SimulatedStream
from shardlane_lab.incidents.table import SimulatedTable
from shardlane_lab.virtual_time import VirtualTimeLoop, wall_ms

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
"""A mapping that follows the usual advice for poison records: bisect the batch, limit the retries
and use an on-failure destination."""
KEYED_MAPPING = replace(BISECTING_MAPPING, maximum_retry_attempts=2_000)
"""The mapping that ``KeyedConsumer`` creates."""

_SILENT = logging.Logger("incident", logging.CRITICAL)
_GC_THRESHOLDS = (100_000, 50, 1_000)
"""The garbage collector's thresholds during a simulation. They make collections less frequent,
because with Python's defaults a run spends a quarter of its time scanning live records."""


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
    """The number of concurrent handler calls. With more than one, the handler is async."""
    bulk_size: int | None = None
    """The maximum number of records per call of a bulk handler, or None to handle single records. A
    bulk handler reports rejected records with ``PartialFailure``."""
    max_parked_keys: int | None = None
    timeout_s: float = TIMEOUT_S


Fault = Callable[[SentRecord, ExecutionEnvironment], float | None]
"""Runs for each record of a handler call. It may raise, kill the process, or return a delay."""
_Function = Callable[[Any, Any], Any]


class Simulation:
    """A simulated stream with a Lambda consumer.

    Inside a ``with`` block, call ``put`` and ``run``, and then read the outcomes in ``records``.

    Args:
        environments: This many execution environments take turns. With one, Lambda reuses the
            most recent environment, and starts another only when all are busy.
        interleaved: Whether shards are polled at different moments of the second, and their
            requests reach the table in the order of their times. This takes longer to simulate.
        first_redrive_s: When the schedule fires for the first time.
    """

    def __init__(
        self,
        consumer: Consumer,
        fault: Fault,
        *,
        seed: int = 1,
        shards: int = 1,
        environments: int = 1,
        interleaved: bool = False,
        first_redrive_s: float = REDRIVE_INTERVAL_S,
    ) -> None:
        self._stream = SimulatedStream(shards, Random(f"{seed}/polls") if interleaved else None)
        self.records = self._stream.records
        self.inversions = 0
        """Handler calls that started before an earlier record of the same key was handled."""
        self.table = SimulatedTable(interleaved=interleaved)
        self._consumer, self._fault, self._environments = consumer, fault, environments
        self._random = Random(f"{seed}/waits")
        self._idle: deque[tuple[ExecutionEnvironment, _Function]] = deque()
        self._errors: list[Exception] = []
        self._runner = asyncio.Runner(loop_factory=VirtualTimeLoop)
        self._loop = self._runner.get_loop()
        arn = self._loop.run_until_complete(create_stream(self._stream, "orders", shards=shards))
        self._mapping = EventSourceMapping(
            config=consumer.mapping,
            identity=MappingIdentity(uuid=CONSUMER, function_name=CONSUMER, stream_arn=arn),
            kinesis=self._stream,
            invoke=self._invoke,
            wall_ms=wall_ms,
            destination=self._discard if consumer.mapping.on_failure else None,
            rng=Random(seed),
        )
        self._polling = self._loop.create_task(self._mapping.run())
        self._wait(self._mapping.ready.wait())
        self._schedule = self._loop.create_task(self._run_schedule(first_redrive_s))

    def __enter__(self) -> Self:
        self._gc_thresholds = gc.get_threshold()
        gc.set_threshold(*_GC_THRESHOLDS)
        return self

    def __exit__(self, *_: object) -> None:
        gc.set_threshold(*self._gc_thresholds)
        self._runner.close()

    @property
    def now_s(self) -> float:
        return self._loop.time()

    @property
    def parked_keys(self) -> int:
        return self.table.parked_keys

    @property
    def max_parked_keys(self) -> int:
        return self.table.max_parked_keys

    @property
    def max_retries_used(self) -> int:
        """The largest number of retries that the mapping has used for one batch."""
        return self._mapping.max_retries_used

    @property
    def lag_s(self) -> float:
        """The age of the oldest record that the mapping has yet to settle."""
        oldest_s = self._stream.oldest_waiting_s(self._mapping.checkpoints.shards)
        return 0.0 if oldest_s is None else self.now_s - oldest_s

    def put(self, keys: Sequence[str], shard: int | None = None) -> None:
        """Put one record for each key. Without ``shard``, the key's hash chooses one."""
        self._stream.put(keys, self.now_s, shard)

    def run(self, seconds: float) -> None:
        """Advance virtual time. Raises any exception that unexpectedly escaped from the
        function."""
        self._wait(asyncio.sleep(seconds))
        if self._errors:
            raise self._errors[0]

    def replace_environments(self) -> None:
        """Use new environments from now on, as after a deployment. Running invocations finish."""
        self._idle = deque()

    def stop_mapping(self) -> None:
        """Stop polling, so that days with nothing but scheduled redrives can be simulated
        quickly."""
        self._mapping.stop()
        self._loop.run_until_complete(self._polling)

    def _wait(self, work: Coroutine[Any, Any, object]) -> None:
        """Run the loop until ``work`` ends, or raise the error that ended the mapping."""
        tasks: list[asyncio.Task[Any]] = [self._loop.create_task(work)]
        tasks += [] if self._polling.done() else [self._polling]
        self._loop.run_until_complete(asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))
        if self._polling.done():
            self._polling.result()

    async def _discard(self, message: dict[str, Any]) -> None:
        self._stream.discard(message["KinesisBatchInfo"])

    async def _run_schedule(self, first_s: float) -> None:
        arn = self._mapping.identity.stream_arn
        for due_s in count(first_s, REDRIVE_INTERVAL_S):
            await asyncio.sleep(due_s - self.now_s)
            if self.table.parked_at_s:  # Only a consumer that parks has a schedule.
                await self._invoke(redrive_event(source_arn=arn, time_ms=wall_ms()))

    async def _invoke(self, event: Any) -> InvokeResult:
        idle_pool = self._idle
        if len(idle_pool) < self._environments:
            environment, function = self._start_environment()
        else:
            environment, function = (
                idle_pool.popleft() if self._environments > 1 else idle_pool.pop()
            )
        try:
            response = await environment.invoke(lambda: function(event, environment))
            return InvokeResult(payload=response)
        except (ProcessKilled, Exception) as error:
            if isinstance(error, Exception) and not isinstance(error, BatchProcessingError):
                self._errors.append(error)
            return failure({"errorType": type(error).__name__})
        finally:
            if environment.is_alive:
                idle_pool.append((environment, function))

    def _start_environment(self) -> tuple[ExecutionEnvironment, _Function]:
        consumer = self._consumer
        environment = ExecutionEnvironment(consumer.timeout_s)
        processor: Any
        handle = self._build_handler(environment)

        def function(event: Any, context: Any) -> Any:
            return process_partial_response(event, handle, processor, context)

        if consumer.on_failure is None:
            processor = BatchProcessor(EventType.KinesisDataStreams)
            return environment, function
        store = self.table.client(environment)
        lot = ParkingLot(consumer=CONSUMER, store=store, max_parked_keys=consumer.max_parked_keys)

        class Simulated(KeyedBatchProcessor):
            def _host(self) -> Host:
                return environment.host()

        processor = Simulated(
            on_failure=consumer.on_failure(lot),
            workers=consumer.workers,
            bulk_size=consumer.bulk_size,
            clock=environment,
            draw=self._random.random,
            logger=_SILENT,
        )
        processor.metrics = None
        return environment, processor.entrypoint(function) if consumer.entrypoint else function

    def _build_handler(self, environment: ExecutionEnvironment) -> Callable[..., Any]:
        work_s = self._consumer.work_s

        def handle(record: Record) -> None:
            sent_record = self._record_call(record)
            environment.sleep_s(work_s)
            if delay_s := self._fault(sent_record, environment):
                environment.sleep_s(delay_s)
            self._record_success(sent_record, environment)

        async def handle_async(record: Record) -> None:
            sent_record = self._record_call(record)
            await asyncio.sleep(work_s)
            if delay_s := self._fault(sent_record, environment):
                await asyncio.sleep(delay_s)
            self._record_success(sent_record, environment)

        def handle_all(records: Sequence[Record]) -> None:
            environment.sleep_s(work_s)
            self._handle_in_bulk(records, environment)

        if self._consumer.bulk_size:
            return handle_all
        return handle if self._consumer.workers == 1 else handle_async

    def _handle_in_bulk(self, records: Sequence[Record], environment: ExecutionEnvironment) -> None:
        """Simulate one bulk call to the sink, and raise ``PartialFailure`` for rejected records.

        After the sink rejects a record, it also rejects the later records of that key. A refused
        connection fails the whole call, and the call takes as long as its slowest record.
        """
        errors_by_key, errors, delay_s = dict[str, Exception](), dict[int, Exception](), 0.0
        for index, record in enumerate(records):
            sent_record = self._get_sent_record(record)
            if sent_record.key in errors_by_key:
                sent_record.calls += 1
                errors[index] = errors_by_key[sent_record.key]
                continue
            try:
                delay_s = max(delay_s, self._fault(self._record_call(record), environment) or 0.0)
            except Exception as error:
                errors[index] = errors_by_key[sent_record.key] = error
            else:
                self._record_success(sent_record, environment)
        environment.sleep_s(delay_s)
        if isinstance(errors.get(0), ConnectionError):
            raise errors[0]
        if errors:
            raise PartialFailure(errors)

    def _get_sent_record(self, record: Record) -> SentRecord:
        return self.records[int(a2b_base64(record["kinesis"]["data"]))]

    def _record_call(self, record: Record) -> SentRecord:
        sent_record = self._get_sent_record(record)
        sent_record.calls += 1
        self.inversions += not sent_record.is_next()
        return sent_record

    def _record_success(self, sent_record: SentRecord, environment: ExecutionEnvironment) -> None:
        sent_record.effects += 1
        if sent_record.done_s is None:
            sent_record.done_s = environment.monotonic_s()
