"""Runs a history against a stream, a lease table, the machines and the ledger in virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import dataclass, replace
from random import Random
from typing import Any
from unittest.mock import patch

from shardlane.consumer.leases import MemoryLeaseTable
from shardlane.consumer.position import Position
from shardlane_lab.kinesis import fan_out
from shardlane_lab.kinesis.errors import ServiceError
from shardlane_lab.kinesis.limits import MIB, Limits
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.virtual_time import EPOCH_MS, wall_ms
from tests.shardlane.consumer.sim.aggregates import aggregated
from tests.shardlane.consumer.sim.conflicts import lockstep_threads
from tests.shardlane.consumer.sim.faulty_lot import LOT_OF, Lot
from tests.shardlane.consumer.sim.fleet import STREAM, Services, SimulatedMachine
from tests.shardlane.consumer.sim.history import Event, History
from tests.shardlane.consumer.sim.ledger import Ledger, Put
from tests.shardlane.consumer.sim.network import CALM, STORMS, Sky
from tests.shardlane.consumer.sim.seeded_loop import SeededLoop, run_seeded

PROGRESS_WITHIN_S = 240.0
"""After the faults stop, a record must be settled at least this often, in virtual time.

One call can take 14 s and be interrupted several times, and a crashed machine's hold on a parked
key must expire first.
"""
STOPPED_WITHIN_S = 60.0
EVEN_WITHIN_S = 60
READ_WITHIN_S = 120
VISIBLE_LAG_MS = 60_000
"""The threshold of the alarm ``late``."""
CREATED_MS = int(EPOCH_MS)


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a history. ``breach`` is None if the delivery contract was met."""

    breach: str | None
    trace: tuple[str, ...]
    delivered: int
    duplicates: int
    parkings: int
    leases_lost: int
    handed_over: int
    lasted_s: float


def play(history: History) -> Result:
    event_bytes = fan_out.EVENT_BYTES if history.setting.has_large_events else MIB
    with lockstep_threads(), patch.object(fan_out, "EVENT_BYTES", event_bytes):
        return run_seeded(World(history).run(), history.seed)


class World:
    def __init__(self, history: History) -> None:
        self._history = history
        self._setting = history.setting
        self._random = Random(f"{history.seed}/world")
        self._numbers = 0
        self._sky = Sky()
        self._storms = 0

    async def run(self) -> Result:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, SeededLoop)
        self._loop = loop
        self._broken = asyncio.Event()
        self._ledger = Ledger(loop.time, keeps_order=self._setting.plan != "pool")
        self._ledger.on_breach = self._broken.set
        limits = Limits(creating_streams=None)
        if self._setting.is_large:
            limits = replace(limits, write_bytes_per_s=None, write_records_per_s=None)
        self._model = Kinesis(limits=limits, seed=self._history.seed)
        self._create_stream()
        table = MemoryLeaseTable()
        table.stream_created_ms = CREATED_MS
        self._lot = Lot(table, self._ledger)
        self._services = services = Services(
            self._model, table, self._ledger, self._sky, loop, self._start_position(), self._lot
        )
        self._machines = {
            name: SimulatedMachine(name, self._history.seed, self._setting, services)
            for name in self._setting.machines
        }
        redriving = asyncio.create_task(self._redrive())
        story = asyncio.create_task(self._story())
        broken = asyncio.create_task(self._broken.wait())
        await asyncio.wait([story, broken], return_when=asyncio.FIRST_COMPLETED)
        if story.done():
            story.result()
        await self._end(story, broken, redriving)
        return self._result()

    # --- the history's events ---------------------------------------------------------------

    async def _story(self) -> None:
        producing = asyncio.create_task(self._produce())
        for event in self._history.events:
            await self._until(event.at_s)
            self._happen(event)
        await self._until(self._history.active_s)
        await producing
        self._sky.weather, self._sky.false_ends, self._services.call_s = CALM, None, 0.0
        if self._setting.checks_liveness:
            await self._until_no_silent_stop()
        await self._heal()
        if self._setting.is_large:
            await self._until_even()
        await self._stop_all()

    async def _redrive(self) -> None:
        """Ask a random machine to redrive all parked keys, every 1 to 10 seconds."""
        random = Random(f"{self._history.seed}/redrive")
        while True:
            await asyncio.sleep(random.uniform(1.0, 10.0))
            parked = [key.key for key in self._lot.keys(LOT_OF)]
            if parked:
                self._machines[random.choice(self._setting.machines)].redrive(parked)

    async def _until(self, at_s: float) -> None:
        await asyncio.sleep(max(0.0, at_s - self._loop.time()))

    def _happen(self, event: Event) -> None:
        self._ledger.noted(f"*** {event}")
        machine = self._machines.get(event.machine)
        if event.kind == "storm":
            self._storm(event)
        elif event.kind == "burst":
            for _ in range(event.number):
                self._put(size_bytes=event.size_bytes)
        elif event.kind == "hot":
            for _ in range(event.number):
                self._put(is_hot=True)
        elif event.kind == "false_end":
            self._sky.false_ends = set()
            self._loop.call_later(event.for_s, setattr, self._sky, "false_ends", None)
        elif event.kind == "speed":
            self._services.call_s = event.for_s
        elif event.kind in ("split", "merge"):
            self._reshard(event)
        elif machine is not None:
            if event.kind in ("freeze", "cut"):
                getattr(machine, event.kind)(event.for_s)
            else:
                getattr(machine, event.kind)()

    def _storm(self, event: Event) -> None:
        self._storms += 1
        number = self._storms
        self._sky.weather = STORMS[event.number]

        def calm() -> None:
            if self._storms == number:
                self._sky.weather = CALM

        self._loop.call_later(event.for_s, calm)

    async def _until_no_silent_stop(self) -> None:
        since_s = self._loop.time()
        for _ in range(READ_WITHIN_S):
            if (silent_stop := self._silent_stop(since_s)) is None:
                return
            await asyncio.sleep(1.0)
        self._ledger.breach(f"{silent_stop}, {READ_WITHIN_S} s after the last fault")

    def _silent_stop(self, since_s: float) -> str | None:
        """Every open shard must be read, unless the workers have exited or report lag.

        Lag does not excuse a worker with revoked credentials, because only a restart helps it.
        """
        running = [each for each in self._machines.values() if each.is_running]
        if revoked := [each.name for each in running if each.is_revoked]:
            return f"{revoked} still run with revoked credentials"
        if not running or any(each.lag_ms >= VISIBLE_LAG_MS for each in running):
            return None
        shard_ids = [each["ShardId"] for each in self._open_shards()]
        unread = [each for each in shard_ids if self._ledger.received_s[each] < since_s]
        return f"no worker reads {unread} or reports lag" if unread else None

    async def _heal(self) -> None:
        """Keep a machine running, and wait until every record is handled."""
        # A record can time out once on each machine, and its key is then held again.
        machines = self._setting.machines
        within_s = PROGRESS_WITHIN_S * (1 + len(machines) * bool(self._setting.handler_timeout_s))
        left, deadline_s = -1, 0.0
        while self._ledger.undelivered():
            if not any(machine.is_running for machine in self._machines.values()):
                self._machines[machines[0]].start()
            lost = self._ledger.undelivered()
            if len(lost) != left:
                left, deadline_s = len(lost), self._loop.time() + within_s
            if self._loop.time() > deadline_s:
                self._ledger.breach(f"{len(lost)} records were never handled: {lost[:3]}")
                return
            await asyncio.sleep(1.0)

    async def _until_even(self) -> None:
        for _ in range(EVEN_WITHIN_S):
            rows = self._services.table.rows.values()
            held = Counter(row.holder for row in rows if not row.is_ended)
            loads = [held[each.owner] for each in self._machines.values() if each.is_running]
            if not loads or (sum(loads) == held.total() and max(loads) - min(loads) <= 1):
                return
            await asyncio.sleep(1.0)
        self._ledger.breach(f"the loads are still {loads} of {held.total()} shards")

    async def _stop_all(self) -> None:
        """Stop all machines, and check that they finish in time."""
        for machine in self._machines.values():
            machine.stop()
        try:
            async with asyncio.timeout(STOPPED_WITHIN_S):
                await asyncio.gather(*(machine.ended() for machine in self._machines.values()))
        except TimeoutError:
            self._ledger.breach(f"a stop took more than {STOPPED_WITHIN_S:g} s")

    async def _end(self, *tasks: asyncio.Task[Any]) -> None:
        self._ledger.close()
        for task in tasks:
            task.cancel()
        for machine in self._machines.values():
            machine.bury()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _result(self) -> Result:
        endings = [ending for each in self._machines.values() for ending in each.endings]
        return Result(
            breach=self._ledger.first_breach,
            trace=tuple(self._ledger.trace),
            delivered=len(self._ledger.puts) - len(self._ledger.undelivered()),
            duplicates=self._ledger.duplicates,
            parkings=self._ledger.parkings,
            leases_lost=sum(each.counters.leases_lost for each in endings),
            handed_over=sum(each.counters.leases_handed_over for each in endings),
            lasted_s=self._loop.time(),
        )

    # --- the stream -------------------------------------------------------------------------

    def _call(self, operation: str, **request: Any) -> dict[str, Any]:
        return self._model.call(operation, {"StreamName": STREAM, **request}, wall_ms())

    def _create_stream(self) -> None:
        self._call("CreateStream", ShardCount=self._setting.shards)

    def _start_position(self) -> Position:
        if self._setting.start == "timestamp":
            return Position.timestamp(int(EPOCH_MS) + 2_000)
        return Position.latest() if self._setting.start == "latest" else Position.horizon()

    async def _produce(self) -> None:
        pause_s = (self._history.active_s - 3.0) / self._setting.records
        for _ in range(self._setting.records):
            await asyncio.sleep(self._random.uniform(0.2, 1.8) * pause_s)
            self._put()

    def _put(self, *, is_hot: bool = False, size_bytes: int = 0) -> None:
        keys = self._setting.key_names or [f"key-{x}" for x in range(self._setting.keys)]
        key = keys[0 if is_hot else self._random.randrange(len(keys))]
        inner = 3 if self._random.random() < self._setting.aggregated else 1
        numbers = range(self._numbers, self._numbers + inner)
        data = str(numbers[0]).encode().ljust(size_bytes)
        if inner > 1:
            data = aggregated([(key, str(number).encode()) for number in numbers])
        try:
            answer = self._call("PutRecord", PartitionKey=key, Data=data)
        except ServiceError:
            return  # The write was throttled, so the record is not in the stream.
        self._numbers += inner
        for sub, number in enumerate(numbers):
            place = (answer["ShardId"], int(answer["SequenceNumber"]), sub)
            self._ledger.put(Put(number, key, *place, int(wall_ms())))

    def _open_shards(self) -> list[dict[str, Any]]:
        shards = self._call("ListShards")["Shards"]
        return sorted(
            (s for s in shards if "EndingSequenceNumber" not in s["SequenceNumberRange"]),
            key=lambda s: int(s["HashKeyRange"]["StartingHashKey"]),
        )

    def _reshard(self, event: Event) -> None:
        open_shards = self._open_shards()
        chosen = event.number % len(open_shards)
        shard = open_shards[chosen]
        try:
            if event.kind == "split":
                first = int(shard["HashKeyRange"]["StartingHashKey"])
                last = int(shard["HashKeyRange"]["EndingHashKey"])
                middle = str((first + last) // 2)
                self._call("SplitShard", ShardToSplit=shard["ShardId"], NewStartingHashKey=middle)
            elif len(open_shards) > 1:
                other = open_shards[chosen - 1 if chosen else 1]
                self._call(
                    "MergeShards",
                    ShardToMerge=shard["ShardId"],
                    AdjacentShardToMerge=other["ShardId"],
                )
        except ServiceError as error:
            self._ledger.noted(f"cannot {event.kind}: {error}")
