"""Drives a real subscription on real threads that are preempted as often as possible.

``STRESS_SEED`` and ``STRESS_SEEDS`` select the first seed and the number of seeds. A seed fixes the
workload; the operating system still decides the interleaving.
"""

import asyncio
import logging
import os
import sys
import threading
import time
from collections import Counter, defaultdict, deque
from contextlib import contextmanager
from random import Random

import pytest

from shardlane import Backoff, FailurePolicy, ParkingLot
from shardlane.consumer import (
    Bounds,
    LeaseTimings,
    MemoryLeaseStore,
    Source,
    Tuning,
    by_key,
    workers,
)
from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.consumer.realtime import TIMEOUT_S, Stream, running
from tests.support.ledger import Ledger
from tests.support.packed import packed

FIRST = int(os.environ.get("STRESS_SEED", "0"))
SEEDS = range(FIRST, FIRST + int(os.environ.get("STRESS_SEEDS", "8")))
SHARDS = 4
SCENARIOS = [
    # threads (negative for a batch handler), share of failing records, whether they are parked
    (1, 0.0, False),
    (2, 0.001, False),
    (8, 0.02, False),
    (64, 0.001, False),
    (4, 0.005, True),
    (-1, 0.01, False),
    (-1, 0.005, True),
    (-4, 0.005, True),
]


class Checker(Ledger):
    """Knows what was written, and checks each handler call and checkpoint as it happens."""

    def __init__(self, seed, failing):
        self.stream = Stream(SHARDS)
        self.random = Random(seed)
        self.failing = failing
        super().__init__()
        self.lock = threading.Lock()
        self.written = 0
        self.places = defaultdict(deque)
        self.failures = Counter()
        self.parked, self.running = set(), set()

    def put(self, shard, count):
        numbers = range(self.written, self.written + count)
        records = [(f"{shard}/{self.random.randrange(6)}", b"%d" % each) for each in numbers]
        data = packed(records) if count > 1 else records[0][1]
        with self.lock:
            response = self.stream.put(data, records[0][0], shard)
            for sub, number in enumerate(numbers):
                self.write(number, records[sub][0])
                place = int(response["SequenceNumber"]), sub
                self.places[response["ShardId"]].append((place, number))
                if self.random.random() < self.failing:
                    self.failures[number] = self.random.randint(1, 3)
            self.written += count

    def handle(self, records):
        keys, numbers = {x.partition_key for x in records}, [int(x.data) for x in records]
        with self.lock:
            if keys & self.running:
                self.breaches.append(f"{keys} ran in two handlers at once")
            if any(self.failures[each] for each in numbers):
                self.failures[numbers[0]] -= len(records) == 1
                raise ValueError("a planned failure")
            self.running |= keys
        if numbers[0] % 4 == 0:
            time.sleep(1e-5)  # A handler's I/O releases the GIL.
        with self.lock:
            self.running -= keys
            for number in numbers:
                if number in self.effects:
                    self.breach(f"{number} was handled twice")
                self.commit(number)

    def checkpoint(self, shard_id, checkpoint):
        with self.lock:
            places = self.places[shard_id]
            while places and places[0][0] <= (int(checkpoint.value), checkpoint.sub):
                _, number = places.popleft()
                if number not in self.effects and number not in self.parked:
                    self.breaches.append(f"a checkpoint passed {number}")


class CheckedLeases(MemoryLeaseStore):
    def __init__(self, checker):
        super().__init__()
        self.checker = checker

    async def open(self, *arguments):
        table = await super().open(*arguments)
        write = table.write

        async def checked_write(shard_id, counter, me, change):
            if change.checkpoint is not None:
                self.checker.checkpoint(shard_id, change.checkpoint)
            return await write(shard_id, counter, me, change)

        table.write = checked_write
        return table


class CheckedLot(MemoryParkingStore):
    blocking = True  # The worker then calls it from threads, as it calls DynamoDB.

    def __init__(self, checker):
        super().__init__()
        self.checker = checker

    def park_first(self, key, record, owner=None):
        self.checker.parked.add(int(record.data))
        return super().park_first(key, record, owner)

    def park_behind(self, consumer, hash_, records, owner=None):
        result = super().park_behind(consumer, hash_, records, owner)
        if not result.lifted:
            self.checker.parked.update(int(each.data) for each in records)
        return result


@contextmanager
def preempted(random):
    """Shorten the switch interval, and pause the event loop at random calls in the consumer."""

    def pause(frame, event, argument):
        module = frame.f_globals.get("__name__", "")
        if module.startswith("shardlane.consumer") and random.random() < 0.01:
            time.sleep(1e-5)

    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)
    sys.setprofile(pause)
    try:
        yield
    finally:
        sys.setprofile(None)
        sys.setswitchinterval(interval_s)


async def consume(checker, threads, parks):
    store, backoff, random = CheckedLot(checker), Backoff(1, 1, 1), checker.random
    lot = ParkingLot(consumer="stress", store=store)
    subscription = checker.stream.subscription(
        source=Source.fan_out("stress"),
        leases=CheckedLeases(checker),
        on_failure=FailurePolicy.park(lot, 2, backoff) if parks else FailurePolicy.stop(2, backoff),
        tuning=Tuning(
            timings=LeaseTimings(ttl_s=10 * TIMEOUT_S, scan_s=0.05, checkpoint_s=0.01),
            bounds=Bounds(
                channel_records=random.choice([16, 64, Bounds().channel_records]),
                unsettled_records=random.choice([200, 10_000]),
            ),
        ),
    )
    if threads > 0:
        run = subscription.run(lambda record: checker.handle([record]), workers(threads, by_key))
    else:
        run = subscription.run_batches(checker.handle, size=20, wait_ms=1, workers=-threads)
    async with running(subscription, run) as until, asyncio.timeout(TIMEOUT_S):
        checker.put(0, 1)
        await until(lambda: checker.effects or checker.parked)
        # One busy shard fills the channel, and the others keep displacing its records.
        steps = 40
        while not checker.breaches and (steps or len(checker.effects) < checker.written):
            if steps:
                steps -= 1
                checker.put(0, random.choice([1, 30, 200]))
                checker.put(random.randrange(1, SHARDS), random.choice([1, 1, 3]))
            await asyncio.sleep(0.001)
            if parks and steps % 8 == 0:
                await subscription.redrive([each.key for each in store.keys("stress")])


@pytest.mark.long("it runs real threads under load")
@pytest.mark.parametrize("seed", SEEDS)
def test_threads_keep_order_lose_nothing_and_checkpoint_only_settled_records(seed, caplog):
    caplog.set_level(logging.CRITICAL, "shardlane")
    threads, failing, parks = SCENARIOS[seed % len(SCENARIOS)]
    checker = Checker(seed, failing)
    with preempted(Random(seed)):
        asyncio.run(consume(checker, threads, parks))
    checker.assert_complete_and_ordered()
    assert not any(checker.places.values()), "the final checkpoints must cover every record"
