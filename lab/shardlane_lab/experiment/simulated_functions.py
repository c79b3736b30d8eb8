"""The order-latency function in virtual time, under the ``stop`` and the ``park`` policy."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from itertools import count
from random import Random
from typing import Any

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot, Record
from shardlane.batch.embedded import process_on_running_loop
from shardlane.batch.host import Host
from shardlane.measurement.latency import are_redriven, load_payload_of
from shardlane.parking.keys import key_hash
from shardlane.parking.redrive import redrive_event
from shardlane.telemetry import BatchMetrics
from shardlane_lab.aws.cloudwatch import embedded_data
from shardlane_lab.experiment.file import FailingKey
from shardlane_lab.experiment.readers import Receiver
from shardlane_lab.incidents.environment import ExecutionEnvironment
from shardlane_lab.incidents.table import SimulatedTable
from shardlane_lab.metric import Observer, dimensions
from shardlane_lab.virtual_time import wall_ms

WORKERS = 4
TIMEOUT_S = 30.0
"""``WORKERS`` and ``TIMEOUT_S`` repeat the functions' settings in the dev stage, so that a
simulation needs no template. A test compares them with the app."""
REDRIVE_INTERVAL_S = 60.0

_SILENT = logging.Logger("experiment", logging.CRITICAL)
_Function = Callable[[Any, Any], Any]


def function_metrics(consumer: str, function: str, observer: Observer) -> BatchMetrics:
    """Returns a publisher that passes metrics to ``observer``, with the same dimensions as in
    Lambda. The caller supplies the function's name, which in Lambda comes from an environment
    variable."""
    by_consumer = dimensions(consumer=consumer)

    def write(line: str) -> None:
        for datum in embedded_data(line):
            if datum.dimensions == by_consumer:
                observer(datum)
                observer(
                    replace(datum, dimensions=dimensions(consumer=consumer, function=function))
                )

    return BatchMetrics(consumer, write=write)


class VirtualClock:
    """A clock that reads the running loop's time. It does not support blocking sleeps."""

    def monotonic_s(self) -> float:
        return asyncio.get_running_loop().time()

    def wall_ms(self) -> float:
        return wall_ms()

    def sleep_s(self, seconds: float) -> None:
        raise RuntimeError("a thread cannot sleep in virtual time")


class OrderLatency:
    """Simulates the order-latency function with the real batch processing code and a record handler
    that sleeps for ``handle_ms``. ``handler`` is the Lambda handler."""

    def __init__(
        self, receiver: Receiver, workers: int, random: Random, metrics: BatchMetrics
    ) -> None:
        """``workers`` is the number of keys that are handled concurrently."""
        self._metrics = metrics
        self._receiver = receiver
        self._workers = workers
        self._random = random
        self._clock = VirtualClock()

    async def handler(self, event: Mapping[str, Any], context: Any) -> dict[str, Any]:
        entries = event["Records"]

        async def measure(record: Record) -> None:
            await self._receiver.handle(record, len(entries), wall_ms())

        outcome = await process_on_running_loop(
            entries,
            measure,
            context,
            workers=self._workers,
            clock=self._clock,
            draw=self._random.random,
        )
        self._metrics.tell(outcome, wall_ms=wall_ms(), now_s=self._clock.monotonic_s())
        unsettled = outcome.first_unsettled
        failures = [] if unsettled is None else [{"itemIdentifier": unsettled}]
        return {"batchItemFailures": failures}


class ParkingOrderLatency:
    """Simulates the order-latency function with the ``park`` policy and a handler that rejects one
    key until it is fixed. It runs the real processor against a simulated parking table."""

    def __init__(
        self,
        receiver: Receiver,
        workers: int,
        random: Random,
        metrics: Callable[[], BatchMetrics],
        failing: FailingKey,
    ) -> None:
        """``metrics`` creates the publisher of each execution environment."""
        self._receiver = receiver
        self._workers = workers
        self._random = random
        self._metrics = metrics
        self._failing = failing
        self._key = f"key-{failing.key}"
        self._start_ms = float("inf")
        self._table = SimulatedTable()
        self._idle: list[tuple[ExecutionEnvironment, _Function]] = []

    async def handler(self, event: Mapping[str, Any], context: Any) -> Any:
        environment, function = self._idle.pop() if self._idle else self._start_environment()
        try:
            return await environment.invoke(lambda: function(event, environment))
        finally:
            if environment.is_alive:
                self._idle.append((environment, function))

    async def run_incident(self, invoke: Callable[[Mapping[str, Any]], Awaitable[object]]) -> None:
        """Starts the incident's timeline. The schedule requests a redrive every minute, and an
        operator redrives the key after the fix, as the runbook advises."""
        self._start_ms = wall_ms()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._run_schedule(invoke))
            await asyncio.sleep(self._failing.until_s)
            await invoke(redrive_event([key_hash(self._key)], time_ms=wall_ms()))

    async def _run_schedule(self, invoke: Callable[[Mapping[str, Any]], Awaitable[object]]) -> None:
        for due_s in count(REDRIVE_INTERVAL_S, REDRIVE_INTERVAL_S):
            await asyncio.sleep(due_s - (wall_ms() - self._start_ms) / 1000)
            await invoke(redrive_event(time_ms=wall_ms()))

    def _start_environment(self) -> tuple[ExecutionEnvironment, _Function]:
        environment = ExecutionEnvironment(TIMEOUT_S)
        receiver = replace(self._receiver, now_ms=environment.wall_ms)
        lot = ParkingLot(consumer=receiver.label, store=self._table.client(environment))

        class Simulated(KeyedBatchProcessor):
            def _host(self) -> Host:
                return environment.host()

        processor = Simulated(
            workers=self._workers,
            on_failure=FailurePolicy.park(lot),
            clock=environment,
            draw=self._random.random,
            logger=_SILENT,
        )
        processor.metrics = self._metrics()

        @processor.entrypoint
        def function(event: Any, context: Any) -> Any:
            invoked_ms = environment.wall_ms()
            entries = event["Records"]
            redriven = are_redriven(entries)

            async def record_handler(record: Record) -> None:
                now_ms = environment.wall_ms()
                if self._rejects(record, now_ms):
                    raise ValueError("the handler rejects this key")
                recv_ms = now_ms if load_payload_of(record).handle_ms else invoked_ms
                await receiver.handle(record, len(entries), recv_ms, redriven=redriven)

            return process_partial_response(event, record_handler, processor, context)

        return environment, function

    def _rejects(self, record: Record, now_ms: float) -> bool:
        is_broken = self._failing.at_s <= (now_ms - self._start_ms) / 1000 < self._failing.until_s
        return is_broken and record.partition_key == self._key
