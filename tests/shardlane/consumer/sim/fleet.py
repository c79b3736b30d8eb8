"""Simulates a machine that runs a real subscription and can crash, freeze and restart."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from unittest.mock import patch

from shardlane import Backoff, Drop, FailurePolicy, Park, PartialFailure, Record
from shardlane.consumer.channel.core import HeldRecord
from shardlane.consumer.channel.plan import WorkerPlan, by_key, workers
from shardlane.consumer.config import Bounds, Environment, Tuning
from shardlane.consumer.errors import ConsumerError
from shardlane.consumer.leases import MemoryLeaseTable
from shardlane.consumer.parking import redrive as _redrive
from shardlane.consumer.position import Position
from shardlane.consumer.shards.source import Source
from shardlane.consumer.stats import RunResult
from shardlane.consumer.subscription import Subscription
from shardlane.errors import HandlerTimeout, StoreUnavailable
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.virtual_time import wall_ms
from tests.shardlane.consumer.sim.conflicts import LeaseItems
from tests.shardlane.consumer.sim.faulty_kinesis import FaultyKinesis
from tests.shardlane.consumer.sim.faulty_lot import FaultyLot, Lot
from tests.shardlane.consumer.sim.faulty_table import FaultyStore
from tests.shardlane.consumer.sim.history import Setting
from tests.shardlane.consumer.sim.ledger import Ledger
from tests.shardlane.consumer.sim.liveness import Liveness
from tests.shardlane.consumer.sim.network import CALM, REVOKED, Link, Sky
from tests.shardlane.consumer.sim.seeded_loop import MACHINE, SeededLoop

_redrive.HOLD_S = 40.0  # A crashed machine's keys stay held for this long, in virtual time.
STREAM = "orders"
CONSUMER = "app"


@dataclass(slots=True)
class Services:
    """The services and simulation state that all machines share."""

    model: Kinesis
    table: MemoryLeaseTable
    ledger: Ledger
    sky: Sky
    loop: SeededLoop
    start: Position
    lot: Lot
    items: LeaseItems = field(default_factory=LeaseItems)
    call_s: float = 0.0
    """The current minimum duration of a handler call."""


class Trouble:
    """Derives a record's handler duration and failures from the seed and the record's number."""

    def __init__(self, seed: int, setting: Setting) -> None:
        self._seed = seed
        self._setting = setting
        self._failures: dict[int, int] = {}
        self._were_slow: set[int] = set()

    def takes_s(self, number: int) -> float:
        random = Random(f"{self._seed}/takes/{number}")
        if random.random() >= self._setting.slow:
            return random.choice([0.0, random.uniform(0, 0.03)])
        if self._setting.handler_timeout_s and number in self._were_slow:
            return 0.0  # A record that timed out on every attempt would never be handled.
        self._were_slow.add(number)
        return random.choice([2.0, 4.0, 4.0, 14.0])

    def fails(self, number: int) -> bool:
        """Return whether this attempt fails.

        Some records fail their first one to three attempts.
        """
        random = Random(f"{self._seed}/fails/{number}")
        if random.random() >= self._setting.failing:
            return False
        attempts = self._failures[number] = self._failures.get(number, 0) + 1
        return attempts <= random.randint(1, 3)

    def is_dropped(self, number: int) -> bool:
        return Random(f"{self._seed}/drops/{number}").random() < 0.02


class SimulatedMachine:
    """Runs one worker process at a time. Each start creates a new process with a new owner ID."""

    def __init__(self, name: str, seed: int, setting: Setting, services: Services) -> None:
        self.name = name
        self._seed = seed
        self._setting = setting
        self._services = services
        self._trouble = Trouble(seed, setting)
        # A hold's expiry is compared with other machines' clocks, so histories that park use only
        # 1% of the clock skew.
        self._skew_ms = setting.skew_s.get(name, 0) * (10 if setting.parks else 1_000)
        self._incarnation = 0
        self._owner = ""
        self._links: list[Link] = []
        self._subscription: Subscription | None = None
        self._task: asyncio.Task[RunResult | None] | None = None
        self.crashed: list[asyncio.Task[RunResult | None]] = []
        self.endings: list[RunResult] = []
        self._frozen = ""
        self._channels = {}
        self._requests = []

    @property
    def is_running(self) -> bool:
        return self._task is not None and not self._task.done()

    @property
    def is_revoked(self) -> bool:
        return any(link.is_revoked for link in self._links)

    @property
    def lag_ms(self) -> float:
        """The lag that the running process reports, or would report if its clock were not slow.

        A slow clock hides the age of unsettled records, which is a documented limit of ``Lag``.
        """
        assert self._subscription is not None
        with patch.object(self, "_skew_ms", max(0, self._skew_ms)):
            return self._subscription.stats().lag_ms if self._subscription._run else 0.0

    @property
    def owner(self) -> str:
        return self._owner

    def start(self) -> None:
        if self.is_running:
            return
        self._incarnation += 1
        self._owner = f"shardlane/{self.name}/{self._incarnation}"
        self._subscription = self._new_subscription()
        self._liveness = Liveness(
            self.name, self._subscription, self._services.ledger.breach, self._is_disturbed
        )
        context = contextvars.copy_context()
        context.run(MACHINE.set, self._owner)
        self._task = self._services.loop.create_task(self._run(self._subscription), context=context)
        if self._setting.checks_liveness:
            watching = self._services.loop.create_task(self._liveness.watch(), context=context)
            self._task.add_done_callback(lambda _: watching.cancel())

    def crash(self) -> None:
        """Freeze the process permanently. Requests that it has already sent still arrive."""
        if self._task is None or self._task.done():
            return
        self._services.loop.freeze(self._owner)
        self.crashed.append(self._task)
        self._task = None

    def freeze(self, for_s: float) -> None:
        if self.is_running and not self._frozen:
            self._frozen = self._owner
            self._services.loop.freeze(self._owner)
            self._services.loop.call_later(for_s, self._thaw, self._owner)

    def _thaw(self, owner: str) -> None:
        if self._frozen == owner:
            self._frozen = ""
            if self._task is not None and self._owner == owner:
                self._services.loop.thaw(owner)

    def cut(self, for_s: float) -> None:
        links = tuple(self._links)
        for link in links:
            link.is_cut = True
        self._services.loop.call_later(for_s, _mend, links)

    def revoke(self) -> None:
        """Deny every request of this process. The next process gets new credentials."""
        for link in self._links:
            link.is_revoked = True

    def stop(self) -> None:
        if self._subscription is not None and self.is_running:
            self._subscription.stop()
            self._liveness.note_stop()

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def seek(self) -> None:
        if self._subscription is not None and self.is_running:
            self._request(_seek_quietly, self._subscription)

    def redrive(self, keys: Sequence[str]) -> None:
        if self._subscription is not None and self.is_running:
            self._request(_redrive_quietly, self._subscription, keys)

    def _request(self, call, *arguments) -> None:
        """Run an operator's request on this machine. An unexpected error fails the history."""

        async def checked():
            try:
                await call(*arguments)
            except Exception as error:
                if REVOKED not in str(error):
                    self._services.ledger.breach(f"a request to {self.name} raised {error!r}")

        context = contextvars.copy_context()
        context.run(MACHINE.set, self._owner)
        self._requests.append(self._services.loop.create_task(checked(), context=context))

    async def ended(self) -> None:
        if self._task is not None:
            await asyncio.wait([self._task])

    def bury(self) -> None:
        """Unfreeze every process and cancel the crashed ones, after the simulation has ended."""
        for number in range(1, self._incarnation + 1):
            self._services.loop.thaw(f"shardlane/{self.name}/{number}")
        for task in self.crashed:
            task.cancel()

    # --- helpers ----------------------------------------------------------------------------

    def _is_disturbed(self) -> bool:
        return self._services.sky.weather is not CALM or any(x.is_cut for x in self._links)

    def _new_subscription(self) -> Subscription:
        setting, services = self._setting, self._services
        purpose = f"{self._seed}/{self._owner}"
        store_link = Link(services.sky, Random(f"{purpose}/leases"))
        kinesis_link = Link(services.sky, Random(f"{purpose}/kinesis"))
        lot_link = Link(services.sky, Random(f"{purpose}/lot"))
        self._links = [store_link, kinesis_link, lot_link]
        owner = self._owner
        source = Source.fan_out(CONSUMER) if setting.fan_out else Source.polling(setting.interval_s)
        return Subscription(
            STREAM,
            source=source,
            leases=FaultyStore(services.table, store_link, services.ledger, services.items),
            start=services.start,
            on_failure=self._policy(lot_link),
            handler_timeout_s=setting.handler_timeout_s,
            kinesis=FaultyKinesis(services.model, wall_ms, kinesis_link, services.ledger, owner),
            tuning=Tuning(
                bounds=_bounds(setting),
                environment=Environment(
                    owner=lambda: owner,
                    wall_ms=lambda: wall_ms() + self._skew_ms,
                    random=Random(f"{purpose}/machine"),
                    has_threads=False,
                ),
            ),
        )

    def _policy(self, lot_link: Link) -> FailurePolicy:
        backoff = Backoff(first_ms=50, most_ms=500)
        if not self._setting.parks:
            return FailurePolicy.stop(2, backoff)
        items = self._services.items if self._setting.conflicts else None
        lot = FaultyLot(self._services.lot, lot_link).as_lot(items)
        return FailurePolicy.park(lot, 2, backoff, max_new_keys=2)

    async def _run(self, subscription: Subscription) -> RunResult | None:
        try:
            if self._setting.plan == "batches":
                ending = await subscription.run_batches(
                    partial(self._handle_batch, set()),
                    size=self._setting.batch_size,
                    wait_ms=30,
                    unique_keys=self._setting.unique_keys,
                    workers=self._setting.batch_workers,
                )
            else:
                ending = await subscription.run(self._handle, self._plan())
        except HandlerTimeout:
            self._services.ledger.noted(f"{self.name} timed out")
            return None
        except Exception as error:  # Only a revocation may make the run raise another error.
            ledger = self._services.ledger
            report = ledger.noted if REVOKED in str(error) else ledger.breach
            report(f"{self.name} died: {error!r}")
            return None
        self.endings.append(ending)
        self._check_empty(subscription)
        return ending

    def _plan(self) -> WorkerPlan:
        setting = self._setting
        if setting.plan == "loop":
            return WorkerPlan()
        return workers(setting.workers, by_key if setting.plan == "keyed" else None)

    async def _handle(self, record: Record) -> None:
        number = self._started(record)
        self._services.ledger.reached(self.name, number)
        await self._take_time([record], self._trouble.takes_s(number))
        if self._trouble.fails(number):
            raise RuntimeError("trouble")
        self._settled(number)

    async def _handle_batch(self, running: set[str], records: Sequence[Record]) -> None:
        """Handle a batch. ``running`` contains the keys in this process's other running calls."""
        numbers, keys = [self._started(x) for x in records], {x.order_key for x in records}
        if keys & running:
            self._services.ledger.breach(f"{self.name} has {keys & running} in two running calls")
        running |= keys
        try:
            await self._take_time(records, max(map(self._trouble.takes_s, numbers)) / 4)
        finally:
            running -= keys
        if self._setting.partial:
            self._accept_part(records)
            return
        if any(self._trouble.fails(number) for number in numbers):
            error = ConnectionError if self._setting.unique_keys else RuntimeError
            raise error("trouble in the batch")
        for number in numbers:
            self._services.ledger.reached(self.name, number)
            self._settled(number, may_drop=False)

    async def _take_time(self, records: Sequence[Record], takes_s: float) -> None:
        takes_s = max(takes_s, self._services.call_s)
        self._liveness.note_call(takes_s)
        try:
            await asyncio.sleep(takes_s)
        except asyncio.CancelledError:
            if not self._fails_late(records):
                raise
            asyncio.current_task().uncancel()  # The call continues, as it would in a thread.
        if self._fails_late(records):
            await asyncio.sleep(self._setting.fails_late_s)
            raise Park("late")

    def _fails_late(self, records: Sequence[Record]) -> bool:
        return self._setting.fails_late_s is not None and any(x.lease_lost for x in records)

    def _accept_part(self, records: Sequence[Record]) -> None:
        """Accept some records, and raise ``PartialFailure`` for those that are rejected.

        Without ``unique_keys``, the records after a key's rejected record are skipped without being
        reported, so the worker must repeat them.
        """
        errors, rejected = {}, set()
        for index, record in enumerate(records):
            number = int(record.data)
            if record.order_key in rejected and not self._setting.unique_keys:
                continue
            self._services.ledger.reached(self.name, number)
            try:
                if self._trouble.fails(number):
                    raise (ConnectionError if number % 2 else RuntimeError)("rejected")
                self._settled(number)
            except Exception as error:
                errors[index] = error
                rejected.add(record.order_key)
        if errors:
            raise PartialFailure(errors)

    def _started(self, record: Record) -> int:
        assert isinstance(record, HeldRecord)
        number = int(record.data)
        self._check_memory()
        if record.fence:  # A redriven record has no fence, because a hold protects it instead.
            self._liveness.note_start(record)
            ledger = self._services.ledger
            ledger.started(self.name, self._owner, number, record.shard_id, record.fence)
        return number

    def _settled(self, number: int, *, may_drop: bool = True) -> None:
        if may_drop and self._trouble.is_dropped(number):
            self._services.ledger.settled(self.name, number, "drops")
            raise Drop("not wanted")
        self._services.ledger.settled(self.name, number)

    def _check_budgets(self, subscription: Subscription) -> None:
        """Check the channel's counters against its contents, and check the read-ahead limit."""
        run = subscription._run
        self._channels[subscription] = run.channel
        shards = [each.reading for each in run._coordinator.shards.values()]
        queued, usage = run.channel.list_queued(), run.channel.usage()
        expected = {
            "backlog_bytes": sum(
                _size(x) for each in shards for x in (*each.backlog, *each.displaced)
            ),
            "waiting": len(queued),
            "waiting_bytes": sum(map(_size, queued)),
        }
        if usage | expected != usage:
            self._services.ledger.breach(f"{self.name} counts {usage} but holds {expected}")
        displaced_bytes = sum(_size(x) for each in shards for x in each.displaced)
        # Fan-out may exceed the read-ahead limit by one event per shard.
        is_bounded = not self._setting.fan_out
        if is_bounded and usage["backlog_bytes"] - displaced_bytes > Bounds().read_ahead_bytes:
            self._services.ledger.breach(f"{self.name} has read too far ahead: {usage}")
        for shard in shards:
            actual = sum(map(_size, shard.arrived)), sum(each.shard is shard for each in queued)
            if (shard.unsettled_bytes, shard.waiting) != actual:
                self._services.ledger.breach(f"{self.name} miscounts {shard.shard_id}")

    def _check_empty(self, subscription: Subscription) -> None:
        """Check that a stopped channel counts only the calls that the stop interrupted."""
        if subscription in self._channels:
            usage = self._channels[subscription].usage()
            if usage["keys_aside"] <= usage["running"]:
                del usage["keys_aside"], usage["running"]
            if any(usage.values()):
                self._services.ledger.breach(f"{self.name} has stopped but counts {usage}")

    def _check_memory(self) -> None:
        assert self._subscription is not None
        stats = self._subscription.stats()
        self._check_budgets(self._subscription)
        self._services.ledger.held(
            self.name,
            depth=stats.channel_depth,
            most_depth=self._setting.channel_records or _most_depth(self._setting),
            unsettled=max((shard.unsettled for shard in stats.shards), default=0),
            most=self._setting.unsettled_records,
        )


def _bounds(setting: Setting) -> Bounds:
    bounds = Bounds(unsettled_records=setting.unsettled_records)
    if setting.channel_records is None:
        return bounds
    return replace(bounds, channel_records=setting.channel_records)


def _most_depth(setting: Setting) -> int:
    return setting.workers * max(32, 2 * setting.batch_size * (setting.plan == "batches"))


def _size(record) -> int:
    return len(getattr(record, "raw", record)["Data"])


def _mend(links: Sequence[Link]) -> None:
    for link in links:
        link.is_cut = False


async def _redrive_quietly(subscription: Subscription, keys: Sequence[str]) -> None:
    """Redrive the keys, and ignore the error if the run has ended or the lot is unavailable."""
    with contextlib.suppress(ConsumerError, StoreUnavailable):
        await subscription.redrive(keys)


async def _seek_quietly(subscription: Subscription) -> None:
    """Seek to the oldest record, and ignore the error if the subscription is not running."""
    with contextlib.suppress(ConsumerError):
        await subscription.seek(Position.horizon())
