"""The Lambda function of a history, which uses shardlane's processor or Powertools' processor.

The history determines the outcome of each handler call.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from random import Random
from threading import Lock
from types import SimpleNamespace
from typing import Any, Literal, Protocol
from unittest import mock

from aws_lambda_powertools.utilities.batch import (
    BatchProcessor,
    EventType,
    process_partial_response,
)
from aws_lambda_powertools.utilities.batch.exceptions import BatchProcessingError
from aws_lambda_powertools.utilities.data_classes.kinesis_stream_event import KinesisStreamRecord

from shardlane import (
    Backoff,
    Drop,
    FailurePolicy,
    Park,
    ParkingLot,
    PartialFailure,
    Record,
    is_redrive,
)
from shardlane.batch.recovery.note_stores import MemoryNotes
from shardlane.errors import RedriveRefused, StoreUnavailable
from shardlane.policy import OnFailure
from tests.shardlane.histories.history import Call, Policy, Setting
from tests.shardlane.histories.ledger import Ledger, payloads
from tests.shardlane.histories.sandbox import Killed, Sandbox

Kind = Literal["ours", "powertools"]
_ERRORS: Mapping[Call, type[Exception]] = {
    "value": ValueError,
    "key": KeyError,
    "os": OSError,
    "runtime": RuntimeError,
    "refused": ConnectionRefusedError,
}
_silent = logging.Logger("histories", logging.CRITICAL)
SHORT_S, SLOW_SHARE = 0.01, 0.4
"""A normal call's duration in seconds, and a slow call's duration as a share of the timeout."""


class World(Protocol):
    """The parts of the simulation that the function uses."""

    setting: Setting
    ledger: Ledger
    scripts: dict[int, list[Call]]
    defects: dict[int, Call]
    durations_s: dict[int, float]
    lot: ParkingLot
    random: Random

    def parked_keys(self) -> set[str]: ...

    def now_s(self) -> float: ...


class Function:
    """The function that the mapping invokes. It creates a sandbox whenever none is free."""

    def __init__(self, world: World, kind: Kind) -> None:
        self._world = world
        self._kind = kind
        self._threads = ThreadPoolExecutor(1)
        self._lock = Lock()
        """Protects the ledger from handlers that run on threads."""
        self._warm: list[tuple[Sandbox, Any]] = []
        """The sandboxes that have been created, each with its processor."""
        self._clock: Sandbox | None = None
        """The sandbox of the current invocation."""
        self._temporary_folder = MemoryNotes()
        self._is_reset = False

    def close(self) -> None:
        for sandbox, _ in self._warm:
            sandbox.close(self._threads)
        self._threads.shutdown()

    async def __call__(self, event: dict[str, Any], context: Any) -> Any:
        """Run a mapping's invocation immediately, and then wait for its simulated duration."""
        begun_s = self._world.now_s()
        try:
            return self.invoke(event, from_mapping=True)
        finally:
            assert self._clock is not None
            await asyncio.sleep(max(0.0, self._clock.monotonic_s() - begun_s))

    def invoke(self, event: dict[str, Any], *, from_mapping: bool) -> Any:
        """Run one invocation. Raises ``SystemExit`` if the process ends."""
        ledger = self._world.ledger
        sandbox, processor = self._free()
        self._clock = sandbox
        ledger.begin(event, self._world.parked_keys(), from_mapping=from_mapping)
        runtime = {"AWS_LAMBDA_RUNTIME_API": "unused"} if self._world.setting.in_lambda else {}
        try:
            with mock.patch.dict(os.environ, runtime):
                response, drops = sandbox.run(
                    self._threads, lambda: self._respond(event, sandbox, processor)
                )
        except SystemExit:
            self._is_reset = True
            raise
        except (RedriveRefused, StoreUnavailable, BatchProcessingError):
            raise
        except Exception as error:  # Any other exception is a bug in the processor.
            ledger.breach(f"the invocation failed: {error!r}")
            raise
        ledger.answered(response, drops, self._world.parked_keys())
        return response

    def _free(self) -> tuple[Sandbox, Any]:
        """Return a free sandbox and its processor, and create them if necessary."""
        for sandbox, processor in self._warm:
            if sandbox.free and not self._world.setting.moves:
                return sandbox, processor
        world = self._world
        sandbox = Sandbox(world.now_s, world.setting.timeout_s)
        self._warm.append((sandbox, self._processed_by(sandbox)))
        return self._warm[-1]

    def _respond(self, event: dict[str, Any], sandbox: Sandbox, processor: Any) -> tuple[Any, int]:
        """Return the response and the number of records that the processor counted as dropped."""
        if self._kind == "powertools":
            return process_partial_response(event, self._handler(), processor), 0
        drops, setting = [], self._world.setting
        if self._is_reset:
            self._is_reset = False
            sandbox.sleep_s(setting.init_share * setting.timeout_s)

        def function(event: dict[str, Any], context: Any) -> Any:
            response = process_partial_response(event, self._handler(), processor, context)
            drops.append(processor.outcome.dropped)
            return response

        if self._world.setting.entrypoint:
            function = processor.entrypoint(function)
        response = function(
            event,
            SimpleNamespace(get_remaining_time_in_millis=sandbox.get_remaining_time_in_millis),
        )
        return response, 0 if is_redrive(event) else drops[0]

    def _handler(self) -> Callable[[Any], Any]:
        if self._kind == "powertools":
            return self._handle_powertools
        if self._world.setting.bulk_size:
            return self._write_async if self._world.setting.handler == "async" else self._write
        return self._handle_async if self._world.setting.handler == "async" else self._handle

    def _processed_by(self, sandbox: Sandbox) -> Any:
        if self._kind == "powertools":
            return BatchProcessor(event_type=EventType.KinesisDataStreams)
        world = self._world
        setting = world.setting
        # Threads use no backoff, because the virtual clock does not advance while all of them wait.
        backoff = Backoff(0, 1, 0) if setting.handler == "threads" else Backoff(100, 2, 400)
        processor = sandbox.processor(
            notes=MemoryNotes() if setting.moves else self._temporary_folder,
            workers=1 if setting.handler == "plain" else setting.workers,
            on_failure=on_failure(setting.policy, world.lot, backoff),
            draw=world.random.random,
            logger=_silent,
            bulk_size=setting.bulk_size,
        )
        processor.metrics = None  # Metrics would be printed to standard output.
        if setting.moves:
            processor._runner.policies.lot = world.lot
        return processor

    # Handlers

    def _handle(self, record: Record) -> None:
        self._run(record.json()["n"])

    def _handle_powertools(self, record: KinesisStreamRecord) -> None:
        # Powertools neither unpacks aggregates nor knows ``Drop``, so the handler takes care of
        # both.
        for data in payloads(record.raw_event):
            number = json.loads(data)["n"]
            try:
                self._run(number)
            except Drop:
                self._world.ledger.dropped_by_hand(number)

    def _run(self, number: int) -> None:
        sandbox, call = self._running(), self._next_call(number)
        with self._noted(number, call):
            if call == "hang":
                # Report the hang first, because the processor may drop the record while this thread
                # is still running.
                self._world.ledger.hang(number)
            sandbox.sleep_s(self._before_s(call, number))
            self._affect(number, call)
            sandbox.sleep_s(self._after_s(call))

    async def _handle_async(self, record: Record) -> None:
        number = record.json()["n"]
        call = self._next_call(number)
        with self._noted(number, call):
            await asyncio.sleep(self._before_s(call, number))
            self._affect(number, call)
            await asyncio.sleep(self._after_s(call))

    def _write(self, records):
        with self._bulk_call(records) as seconds:
            self._running().sleep_s(seconds)

    async def _write_async(self, records):
        with self._bulk_call(records) as seconds:
            await asyncio.sleep(seconds)

    @contextmanager
    def _bulk_call(self, records):
        """Yield the duration of the call. The sink then writes all records or none, unless it names
        those that it rejects, including the later records of their keys."""
        ledger, setting = self._world.ledger, self._world.setting
        calls = {n: self._next_call(n) for n in (record.json()["n"] for record in records)}
        failing = {n: call for n, call in calls.items() if call in (*_ERRORS, "drop", "park")}
        blamed = {}
        with self._lock:
            for number in calls:
                ledger.start(number, together=calls)
                if len(calls) == 1 and calls[number] == "hang":
                    ledger.hang(number)
        try:
            yield max(
                setting.bulk_share * setting.timeout_s, *map(self._before_s, calls.values(), calls)
            )
            if failing and not setting.names_failures:
                blamed = failing if len(calls) == 1 else {}
                self._affect(*next(iter(failing.items())))
            errors, blocked = {}, set()
            for index, (number, call) in enumerate(calls.items()):
                key = records[index].partition_key
                try:
                    self._affect(number, "runtime" if key in blocked else call)
                except Exception as error:
                    errors[index] = error
                    blamed |= {} if key in blocked else {number: call}
                    blocked.add(key)
            if errors:
                raise PartialFailure(errors)
        finally:
            with self._lock:
                for number in calls:
                    ledger.end(number, blamed.get(number))

    def _running(self) -> Sandbox:
        assert self._clock is not None
        return self._clock

    def _next_call(self, number: int) -> Call | None:
        script = self._world.scripts.get(number)
        return script.pop(0) if script else self._world.defects.get(number)

    def _affect(self, number: int, call: Call | None) -> None:
        if call == "exit":
            raise Killed
        if call == "drop":
            raise Drop("obsolete")
        if call == "park":
            raise Park("by hand")
        error = _ERRORS.get(call) if call is not None else None
        if error is not None:
            raise error("boom")
        with self._lock:
            self._world.ledger.effect(number, self._running().monotonic_s())
        if call == "exit late":
            raise Killed

    @contextmanager
    def _noted(self, number: int, call: Call | None) -> Any:
        ledger = self._world.ledger
        with self._lock:
            ledger.start(number)
        failure: Call | None = None
        try:
            yield
        except Exception:
            failure = call
            raise
        except asyncio.CancelledError:
            # The call was canceled at the deadline margin, or its process has ended.
            failure = "hang" if call == "hang" or not self._world.setting.in_lambda else None
            raise
        finally:
            with self._lock:
                ledger.end(number, failure)

    def _before_s(self, call: Call | None, number: int) -> float:
        timeout_s = self._world.setting.timeout_s
        if call == "hang":
            return 2 * timeout_s
        return (
            SLOW_SHARE * timeout_s
            if call == "slow"
            else self._world.durations_s.get(number, SHORT_S)
        )

    def _after_s(self, call: Call | None) -> float:
        return SLOW_SHARE * self._world.setting.timeout_s if call == "slow late" else 0.0


def on_failure(policy: Policy, lot: ParkingLot, backoff: Backoff) -> OnFailure:
    made = {
        "stop": FailurePolicy.stop(policy.attempts, backoff),
        "park": FailurePolicy.park(lot, policy.attempts, backoff, policy.max_new_keys),
        "drop": FailurePolicy.drop(policy.attempts, backoff),
    }
    if not policy.by_kind:
        return made[policy.action]
    by_class: dict[type[Exception], FailurePolicy] = {Exception: made[policy.action]}
    return by_class | {_ERRORS[kind]: made[action] for kind, action in policy.by_kind}
