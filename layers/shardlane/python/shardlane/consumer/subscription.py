"""The public interface of the long-running consumer."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from dataclasses import replace

from shardlane.consumer.aws.kinesis import Boto3Kinesis, KinesisPort
from shardlane.consumer.channel.plan import ONE_LOOP, WorkerPlan, by_key
from shardlane.consumer.config import Tuning
from shardlane.consumer.errors import ConsumerError
from shardlane.consumer.handlers.pools import BatchHandler, Handler
from shardlane.consumer.leases import LeaseStore, MemoryLeaseStore
from shardlane.consumer.position import DEFAULT_START, Position
from shardlane.consumer.run import Run, Settings
from shardlane.consumer.shards.shard_sync import StreamRecreated
from shardlane.consumer.shards.source import Source
from shardlane.consumer.stats import Health, RunResult, Stats, StatsSink
from shardlane.consumer.supervision.forks import reset_signals_in_children
from shardlane.consumer.supervision.watchdog import SLOW_CALL_S
from shardlane.consumer.threads import make_loop_decorator
from shardlane.environment import build_policies
from shardlane.errors import HandlerTimeout, SettingsError
from shardlane.handling.calls import Call
from shardlane.handling.order_key import KeyFunction
from shardlane.handling.rules import check_key_function
from shardlane.parking.redrive.hold import Redriven
from shardlane.parking.stores import key_hash
from shardlane.policy import OnFailure
from shardlane.support.validation import check_callable, check_integer, check_number, invalid

_log = logging.getLogger(__name__)

MAX_BATCH_SIZE = 10_000
MAX_BATCH_WORKERS = 256


class Subscription:
    """Delivers the records of a stream to a handler, at least once and in order for each key.

    Subscriptions that use the same lease table divide the stream's shards among themselves.

    Args:
        stream: The name or ARN of the stream.
        source: Polling or enhanced fan-out. The default polls every 200 ms.
        leases: Where leases and checkpoints are stored. The default keeps them in memory.
        start: The position of shards that have no lease yet. By default, they are read from the
            time at which ``run`` is called.
        on_failure: A failure policy, or a mapping from exception classes to policies. The default
            is ``FailurePolicy.stop()``.
        key: A fast, deterministic function that returns a record's order key. Records are ordered
            and parked together only if they share both this key and the partition key.
        error_messages: Set to False to omit exception messages from logs and parked records.
        filter_by_hash_range: Set to True to discard aggregated user records whose hash key belongs
            to another shard, as the KCL does. This loses records unless every producer is the KPL.
        handler_timeout_s: The time limit of one handler call. This setting requires a lease table.
            A call that exceeds the limit is not interrupted: ``run`` releases the shards and raises
            ``HandlerTimeout``, and the process should then exit. By default there is no limit.
        kinesis: The Kinesis client, which the caller closes. The default uses boto3's settings.
        report_to: Receives the statistics every minute and at the end of a run.
        tuning: Lease timings and memory limits.

    Raises:
        SettingsError: An argument is invalid. The constructor makes no request.

    Example:
        ```python
        subscription = Subscription("orders", leases=DynamoDBLeaseStore("orders-leases"))
        asyncio.run(subscription.run(handle, workers(8, by_key)))
        ```
    """

    def __init__(
        self,
        stream: str,
        *,
        source: Source | None = None,
        leases: LeaseStore | None = None,
        start: Position | None = None,
        on_failure: OnFailure | None = None,
        key: KeyFunction | None = None,
        error_messages: bool = True,
        filter_by_hash_range: bool = False,
        handler_timeout_s: float | None = None,
        kinesis: KinesisPort | None = None,
        report_to: StatsSink | None = None,
        tuning: Tuning | None = None,
    ) -> None:
        if not stream or not isinstance(stream, str):
            raise invalid("stream", "the name or the ARN of a stream", stream)
        if not isinstance(filter_by_hash_range, bool):
            raise invalid("filter_by_hash_range", "True or False", filter_by_hash_range)
        for name, value, attribute, expected in (
            ("source", source, "reader", "Source.polling() or Source.fan_out(name)"),
            ("leases", leases, "open", "a lease store, such as DynamoDBLeaseStore(table)"),
            ("start", start, "checkpoint_for", "a Position, such as Position.horizon()"),
            ("kinesis", kinesis, "call", "a Boto3Kinesis"),
            ("report_to", report_to, "take", "an object with a take(stats, now_ms) method"),
            ("tuning", tuning, "timings", "a Tuning"),
        ):
            if value is not None and not hasattr(value, attribute):
                raise invalid(name, expected, value)
        self.stream = stream
        self.source = source if source is not None else Source.polling()
        self.leases = leases if leases is not None else MemoryLeaseStore()
        self.start = start if start is not None else DEFAULT_START
        self.policies = build_policies(on_failure, error_messages)
        self.tuning = tuning if tuning is not None else Tuning()
        self.report_to = report_to
        check_key_function(key)
        self._key = key
        self._filter_by_hash_range = filter_by_hash_range
        self._handler_timeout_s = _check_handler_timeout(handler_timeout_s, self.leases)
        self._timeout: HandlerTimeout | None = None
        self._kinesis = kinesis
        self._run: Run | None = None
        self._stop: asyncio.Event | None = None
        self._stop_from_anywhere: Callable[[], None] = _do_nothing
        self._has_run = False
        self._stopped_early = False
        """Whether ``stop`` was called before the first run, for example by a signal handler."""

    async def run(self, handler: Handler, plan: WorkerPlan = ONE_LOOP) -> RunResult:
        """Call ``handler(record)`` for every record until ``stop`` is called.

        Cancelling the task cancels async handlers, checkpoints the finished records, and releases
        the shards that have no running call.

        Args:
            handler: A synchronous function, which runs in worker threads, or an async function,
                which runs on the event loop. Both see the caller's context variables.
            plan: The concurrency and ordering of calls, such as ``workers(8, by_key)``. The default
                handles one record at a time.

        Raises:
            SettingsError: An argument is invalid.
            ConsumerError: The subscription is already running, or a permanent error occurred, such
                as a missing stream or denied access.
            ParkingError: The parking table is missing, or access to it is denied.
            HandlerTimeout: A call exceeded ``handler_timeout_s`` and may still be running.
        """
        if not isinstance(plan, WorkerPlan):
            raise invalid("plan", "workers(count) or workers(count, by_key)", plan)
        if self._key is not None:
            if plan.key not in (None, by_key):
                raise invalid("workers(key)", "by_key when the subscription has key=", plan.key)
            plan = replace(plan, key=by_key)
        return await self._run_until_stopped(plan, handler)

    async def run_batches(
        self,
        handler: BatchHandler,
        *,
        size: int = 100,
        wait_ms: float = 50,
        unique_keys: bool = False,
        workers: int = 1,
    ) -> RunResult:
        """Call ``handler(records)`` with batches of records until ``stop`` is called.

        A batch that fails is split until the failing record is found, except during an
        outage. The handler can name failed records with ``PartialFailure`` instead.
        This method raises the same errors as ``run``.

        Args:
            handler: A synchronous or async function that takes a list of records in arrival order.
            size: The maximum number of records in a batch, from 1 to 10,000.
            wait_ms: How long a batch waits for more records after its first one.
            unique_keys: Set to True to pass at most one record of each key in a call. This keeps
                the order in a sink that can accept part of a call.
            workers: The maximum number of concurrent calls, from 1 to 256. Each key's records stay
                in order, and no key is in two running calls. With more than one, the handler must
                be thread-safe, and its calls must not share a database connection. See
                docs/guides/lambda.md#pools-and-shared-clients.
        """
        check_integer("size", size, 1, MAX_BATCH_SIZE)
        check_integer("workers", workers, 1, MAX_BATCH_WORKERS)
        check_number("wait_ms", wait_ms, allow_infinity=True)
        if not isinstance(unique_keys, bool):
            raise invalid("unique_keys", "True or False", unique_keys)
        plan = WorkerPlan(
            size,
            batches=True,
            wait_s=wait_ms / 1000,
            unique_keys=unique_keys,
            batch_workers=workers,
        )
        return await self._run_until_stopped(plan, handler)

    def stop(self) -> None:
        """Stop reading, finish the records that have started, and release the leases.

        You can call it repeatedly, from any thread or from a signal handler. If you call it before
        the first run, that run returns immediately.
        """
        self._stopped_early = self._stopped_early or not self._has_run
        self._stop_from_anywhere()

    async def seek(self, position: Position) -> tuple[str, ...]:
        """Move the shards that this process owns to another position, and return their IDs.

        Records that were already read are discarded, and running handlers no longer move a
        checkpoint. Finished shards and the shards of other processes are not changed.

        Raises:
            ConsumerError: The subscription is not running.
        """
        return await self._require_run("seek").seek(position)

    async def redrive(
        self,
        keys: Collection[str] | None = None,
        *,
        timeout_s: float | None = None,
        stream: str | None = None,
    ) -> dict[str, Redriven]:
        """Retry parked records now. Keys that are due are also retried automatically.

        Args:
            keys: The order keys to retry. The default is all keys that are due.
            timeout_s: The time limit of one handler call. An async handler is cancelled then, and
                its record stays parked. A synchronous handler sees ``record.lease_lost``, and must
                raise an error to keep its record parked.
            stream: The name of another stream that nothing reads any more. Its parked records are
                passed to this handler instead, and ``keys`` defaults to all keys.

        Returns:
            The result for each key, indexed by ``shardlane.parking.stores.key_hash(key)``.

        Raises:
            ConsumerError: The subscription is not running, or its policy has no parking lot.
            StoreUnavailable: The parking table did not respond.
        """
        if isinstance(keys, str):
            raise invalid("keys", "a list of keys", keys)
        if timeout_s is not None:
            check_number("timeout_s", timeout_s, exclusive=True)
        if stream is not None and not (isinstance(stream, str) and stream and "/" not in stream):
            raise invalid("stream", "the name of a stream", stream)
        parking = self._require_run("redrive").parking
        if parking is None:
            raise ConsumerError("there is nothing to redrive: on_failure does not park")
        hashes = None if keys is None else [*map(key_hash, keys)]
        return await parking.redriver.redrive(hashes, timeout_s=timeout_s, stream=stream)

    def stats(self) -> Stats:
        """Return the current statistics. Raise ``ConsumerError`` if the subscription is not
        running."""
        return self._require_run("stats").stats()

    def health(self) -> Health:
        """Return whether the process can keep running. Any thread may call this at any time.

        The check fails only for problems that a restart can fix: the subscription is not running, a
        handler has timed out, or the event loop is blocked. It passes while a dependency is
        unavailable.
        """
        run = self._run
        if (timeout := self._timeout or (run and run.watchdog.error)) is not None:
            return Health(False, str(timeout))
        if run is None:
            return Health(False, "the subscription is not running")
        blocked_s = run.watchdog.loop_blocked_s
        if blocked_s > SLOW_CALL_S + (self._handler_timeout_s or 0):
            return Health(False, f"the event loop has been blocked for {blocked_s:.0f} s")
        return Health(True, "ok")

    def _require_run(self, method: str) -> Run:
        if (run := self._run) is None:
            raise ConsumerError(f"{method}() requires a running subscription: call run first")
        return run

    async def _run_until_stopped(self, plan: WorkerPlan, handler: Call) -> RunResult:
        check_callable("handler", handler)
        if self._stop is not None:
            raise ConsumerError("the subscription is already running: create a second one")
        settings = Settings(
            stream=self.stream,
            source=self.source,
            leases=self.leases,
            start=self.start,
            policies=self.policies,
            key=self._key,
            filter_by_hash_range=self._filter_by_hash_range,
            handler_timeout_s=self._handler_timeout_s,
            report_to=self.report_to,
            tuning=self.tuning,
        )
        kinesis = self._kinesis if self._kinesis is not None else Boto3Kinesis()
        self._stop = asyncio.Event()
        self._stop_from_anywhere = make_loop_decorator(asyncio.get_running_loop())(self._stop.set)
        self._has_run = True
        if self._stopped_early:
            self._stopped_early = False
            self._stop.set()
        if not self.leases.is_shared:
            _log.warning(
                "leases are kept in memory: every process reads every shard, and checkpoints "
                "are lost when the process ends"
            )
        try:
            while True:
                try:
                    with reset_signals_in_children():
                        self._run = Run(settings, kinesis, plan, handler)
                        return await self._run.run(self._stop)
                except StreamRecreated as recreated:
                    _log.error("%s; starting on the new stream", recreated)
        except HandlerTimeout as timeout:
            self._timeout = timeout
            raise
        finally:
            self._stop = self._run = None
            self._stop_from_anywhere = _do_nothing
            if self._kinesis is None:
                await kinesis.close()


def _check_handler_timeout(timeout_s: float | None, leases: LeaseStore) -> float | None:
    if timeout_s is None:
        return None
    check_number("handler_timeout_s", timeout_s, exclusive=True)
    if not leases.is_shared:
        raise SettingsError(
            "handler_timeout_s requires a lease table, such as leases=DynamoDBLeaseStore(table): "
            "a timeout ends the process, and checkpoints in memory would be lost"
        )
    return timeout_s


def _do_nothing() -> None:
    """Do nothing. This is the stop callback while the subscription is not running."""
