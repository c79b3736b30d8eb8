"""Runs a worker's handler on a simulated stream, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from random import Random
from typing import Any

from shardlane.consumer import MemoryLeaseStore, Position, RunResult, Subscription, Tuning
from shardlane.consumer.channel.plan import WorkerPlan
from shardlane.consumer.config import Environment
from shardlane.consumer.leases import Checkpoint
from shardlane.consumer.shards.control_plane import RetryingCaller, identify_stream
from shardlane.errors import SettingsError
from shardlane.testing import without_tables
from shardlane_lab.aws.mapping import create_stream
from shardlane_lab.aws.trial_stream import STREAM, TrialStream
from shardlane_lab.experiment.readers import InProcessPort
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.virtual_time import EPOCH_MS, wall_ms

_STEP_S = 0.25
_NOT_SIMULATED = ("kinesis", "leases", "handler_timeout_s")


class WorkerTrial(TrialStream):
    """A stream and a running ``Subscription``. Time passes only inside the trial's methods.

    The ``kinesis_worker`` fixture creates and closes trials. Elsewhere, use a ``with`` statement.

    Args:
        handler: The function that you pass to ``run`` or ``run_batches``.
        plan: The result of ``workers``.
        batches: The keyword arguments of ``run_batches``, for a handler that takes a list.
        shards: The number of shards.
        **options: Arguments of ``Subscription``. ``start`` defaults to the oldest record.

    Raises:
        SettingsError: An argument is invalid or cannot be simulated.

    Example:
        ``with WorkerTrial(handle, workers(4, by_key), shards=2) as trial: ...``
    """

    def __init__(
        self,
        handler: Callable[..., Any],
        plan: WorkerPlan | None = None,
        *,
        batches: Mapping[str, Any] | None = None,
        shards: int = 1,
        **options: Any,
    ) -> None:
        if bad_options := [name for name in _NOT_SIMULATED if options.get(name) is not None]:
            raise SettingsError(f"a worker trial does not support {' or '.join(bad_options)}")
        if plan is not None and batches is not None:
            raise SettingsError("pass either a plan or batches=, and not both")
        super().__init__(Kinesis())
        self._arguments = (handler,) if plan is None else (handler, plan)
        self._batches = batches
        self._running: asyncio.Task[RunResult] | None = None
        port, leases = InProcessPort(self.client, wall_ms), MemoryLeaseStore()
        environment = Environment(
            wall_ms=lambda: EPOCH_MS + self.now_s * 1000, random=Random(0), has_threads=False
        )
        tuning = replace(options.get("tuning") or Tuning(), environment=environment)
        with ExitStack() as exit_stack:
            exit_stack.enter_context(without_tables())
            exit_stack.callback(self._runner.close)
            overrides = {"kinesis": port, "leases": leases, "tuning": tuning}
            settings: dict[str, Any] = {"start": Position.horizon(), **options, **overrides}
            self.subscription = Subscription(STREAM, **settings)
            self.do(create_stream(self.client, STREAM, shards=shards, retention_hours=24))
            stream = self.do(identify_stream(RetryingCaller(port, environment.random), STREAM))
            self._leases = self.do(leases.open(stream))
            self.start()
            self._closing = exit_stack.pop_all()

    def __enter__(self) -> WorkerTrial:
        return self

    def __exit__(self, *_: object) -> None:
        with self._closing:
            self.stop()

    def start(self) -> None:
        """Starts the worker, at its checkpoints if it ran before."""
        if self._running is None:
            if self._batches is None:
                run = self.subscription.run(*self._arguments)
            else:
                run = self.subscription.run_batches(self._arguments[0], **self._batches)
            self._running = self._runner.get_loop().create_task(run)
            self.run(_STEP_S)

    def stop(self) -> None:
        """Stops the worker gracefully. Its checkpoints stay."""
        if self._running is not None:
            self.subscription.stop()
            self._wait(None)

    def run(self, seconds: float) -> None:
        """Lets time pass. Raises the error that ends the worker, if any."""
        until_s = self.now_s + seconds
        self._wait(seconds)
        self.do(asyncio.sleep(until_s - self.now_s))

    def settle(self, within_s: float = 3_600.0) -> None:
        """Lets time pass until every record put so far is handled, parked or dropped.

        Raises ``TimeoutError`` otherwise, for example if a record keeps failing under ``stop``.
        """
        until_s = self.now_s + within_s
        while shard_ids := self._list_unsettled_shards():
            if self._running is None or self.now_s >= until_s:
                reason = (
                    f"within {within_s:g} s" if self._running else "because the worker is stopped"
                )
                raise TimeoutError(f"not settled {reason}: {', '.join(shard_ids)}")
            self.run(_STEP_S)

    def parked_keys(self) -> list[str]:
        """The keys that have parked records, sorted."""
        lot = self.subscription.policies.lot
        return (
            []
            if lot is None
            else sorted(parked_key.key for parked_key in lot.open().keys(lot.consumer))
        )

    def _wait(self, seconds: float | None) -> None:
        if (task := self._running) is not None:
            self.do(asyncio.wait([task], timeout=seconds))
            if task.done():
                self._running = None
                task.result()

    def _list_unsettled_shards(self) -> list[str]:
        """Returns the IDs of the shards that have unsettled records, or whose checkpoint is before
        their last record. A checkpoint can be inside an aggregate that is not finished."""
        rows = self._leases.rows
        shards = self.subscription.stats().shards if self._running else ()
        unsettled_shard_ids = {shard.shard_id for shard in shards if shard.unsettled}
        return [
            shard_id
            for shard_id, number in self._last_put.items()
            if shard_id not in rows
            or shard_id in unsettled_shard_ids
            or rows[shard_id].checkpoint.order < Checkpoint(number).order
        ]
