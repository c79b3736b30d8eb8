"""Measures how fast a fleet of workers divides its shards evenly, and what that costs.

    python -m bench.fleet

The real workers run in virtual time, against the local Kinesis and a lease table in memory. The
figures therefore do not depend on the machine. Each is the median of the seeds, with their range.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import logging
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random
from typing import Any

from bench.consumer import ranged, row
from shardlane import Record
from shardlane.consumer import Position, RunResult, Source, Subscription, Tuning
from shardlane.consumer.config import Environment
from shardlane.consumer.leases import OWNER_PREFIX, Done, MemoryLeaseTable, StreamIdentity
from shardlane_lab.experiment.readers import InProcessPort
from shardlane_lab.kinesis.client import InProcessKinesis
from shardlane_lab.kinesis.model import Kinesis
from shardlane_lab.virtual_time import run_virtual, wall_ms

STREAM = "orders"
REQUEST_S = 0.008
POLLING_INTERVAL_S = 30.0
"""The time between reads of a shard.

A long interval leaves fewer reads to simulate, so the benchmark finishes sooner. The shards are
idle, so the interval does not affect how their leases are divided.
"""
GIVE_UP_AFTER_S = 600.0
AT_REST_S = 20.0


class CountedLeases:
    """A shared lease store whose requests are counted and take ``REQUEST_S``."""

    is_shared = True

    def __init__(self) -> None:
        self.table = MemoryLeaseTable()
        self.requests = Counter[str]()
        self.takes = 0

    async def open(self, stream: StreamIdentity, answer_s: float = 0.0) -> Any:
        self.table.stream_created_ms = stream.created_ms
        return self

    async def close(self) -> None:
        pass

    def __getattr__(self, operation: str) -> Callable[..., Awaitable[Any]]:
        async def request(*arguments: Any) -> Any:
            self.requests[operation] += 1
            await asyncio.sleep(REQUEST_S)
            result = await getattr(self.table, operation)(*arguments)
            self.takes += operation == "take" and isinstance(result, Done)
            return result

        return request


class Fleet:
    """Workers that read one stream of idle shards."""

    def __init__(self, shards: int, seed: int) -> None:
        self.leases = CountedLeases()
        self.shards = shards
        self.running: deque[tuple[Subscription, asyncio.Task[RunResult]]] = deque()
        self._seed = seed
        self._numbers = itertools.count()
        model = Kinesis()
        model.call("CreateStream", {"StreamName": STREAM, "ShardCount": shards}, wall_ms())
        self._kinesis = InProcessPort(InProcessKinesis(model, wall_ms), wall_ms)

    async def start(self, count: int, interval_s: float = 0.0) -> None:
        for number in range(count):
            await asyncio.sleep(interval_s if number else 0.0)
            self._start_one(f"{OWNER_PREFIX}{self._seed}/{next(self._numbers)}")

    def _start_one(self, owner: str) -> None:
        environment = Environment(lambda: owner, wall_ms, Random(owner), has_threads=False)
        worker = Subscription(
            STREAM,
            source=Source.polling(POLLING_INTERVAL_S),
            leases=self.leases,
            start=Position.horizon(),
            kinesis=self._kinesis,
            tuning=Tuning(environment=environment),
        )
        self.running.append((worker, asyncio.create_task(worker.run(_ignore))))

    async def stop_oldest(self) -> None:
        worker, task = self.running.popleft()
        worker.stop()
        await task

    async def until_even(self) -> float:
        """Wait until the shards are divided evenly, and return the wait in seconds.

        Every shard must have a reader, and the workers' shard counts must differ by at most one.
        """
        waited_s = 0.0
        while waited_s < GIVE_UP_AFTER_S:
            await asyncio.sleep(1)
            waited_s += 1
            loads = [len(worker.stats().shards) for worker, _ in self.running]
            if sum(loads) == self.shards and max(loads) - min(loads) <= 1:
                return waited_s
        return float("inf")


async def _ignore(record: Record) -> None:
    pass


@dataclass(frozen=True)
class Scenario:
    """Workers that join a fleet of ``before`` workers, or replace them."""

    title: str
    before: int
    joining: int
    interval_s: float = 0.0
    replaces: bool = False
    """Whether each new worker replaces an old one, which stops after ``interval_s``."""

    def min_moves(self, shards: int) -> int:
        return shards if self.replaces else shards * self.joining // (self.before + self.joining)

    async def play(self, fleet: Fleet) -> None:
        if not self.replaces:
            await fleet.start(self.joining, self.interval_s)
            return
        for _ in range(self.joining):
            await fleet.start(1)
            await asyncio.sleep(self.interval_s)
            await fleet.stop_oldest()


def scenarios(workers: int) -> list[Scenario]:
    half = workers // 2
    return [
        Scenario(f"1 worker, then {workers - 1} at once", 1, workers - 1),
        Scenario(f"1 worker, then {workers - 1} at intervals of 5 s", 1, workers - 1, 5),
        Scenario(f"{half} workers, then {workers - half} at once", half, workers - half),
        Scenario("Rolling deployment, one worker every 10 s", workers, workers, 10, replaces=True),
    ]


@dataclass(frozen=True)
class Figures:
    even_after_s: float
    """The time from the last start or stop of a worker until the shards are divided evenly."""
    moves: int
    """Leases that changed their owner."""
    later_moves: int
    """The number of leases that changed their owner after the shards were divided evenly."""
    requests_per_s: float
    """The rate of lease table requests, from the first start until the shards are divided evenly.
    """
    requests_at_rest_per_s: float


async def measure(scenario: Scenario, shards: int, seed: int) -> Figures:
    fleet, clock_s = Fleet(shards, seed), asyncio.get_running_loop().time
    requests = fleet.leases.requests
    await fleet.start(scenario.before)
    await fleet.until_even()
    began_s, takes = clock_s(), fleet.leases.takes
    requests.clear()
    await scenario.play(fleet)
    even_after_s = await fleet.until_even()
    moves, requests_per_s = fleet.leases.takes - takes, requests.total() / (clock_s() - began_s)
    requests.clear()
    await asyncio.sleep(AT_REST_S)
    later_moves = fleet.leases.takes - takes - moves
    return Figures(even_after_s, moves, later_moves, requests_per_s, requests.total() / AT_REST_S)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--shards", type=int, default=1_000, help="default: 1000")
    parser.add_argument("--workers", type=int, default=20, help="default: 20")
    parser.add_argument("--seeds", type=int, default=3, help="runs per scenario (default: 3)")
    args = parser.parse_args()
    if not 2 <= args.workers <= args.shards or args.seeds < 1:
        parser.error("--workers must be from 2 to the number of shards, and --seeds at least 1")
    logging.disable(logging.WARNING)
    row("Scenario", "Even after, s", "Moves", "Minimum", "Later moves", "Requests/s", "At rest")
    row("---", *["---:"] * 6)
    for scenario in scenarios(args.workers):
        runs = [run_virtual(measure(scenario, args.shards, seed)) for seed in range(args.seeds)]
        row(
            scenario.title,
            ranged([run.even_after_s for run in runs], ".0f"),
            ranged([run.moves for run in runs], ",.0f"),
            f"{scenario.min_moves(args.shards):,}",
            str(max(run.later_moves for run in runs)),
            ranged([run.requests_per_s for run in runs], ",.0f"),
            ranged([run.requests_at_rest_per_s for run in runs], ",.0f"),
        )


if __name__ == "__main__":
    main()
