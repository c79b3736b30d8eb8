"""Plays one shard against a sink that accepts or rejects each bulk call as a whole.

Every error is an HTTP 500, whether the cause is a row, the size of the call or the sink itself.
"""

import asyncio
import logging
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.kcl import adapter as kcl
from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.consumer.sim.stage import STREAM, play
from tests.support.entries import SHARD, entry, reported
from tests.support.ledger import Ledger
from tests.support.packed import packed
from tests.support.stepped_clock import SteppedClock

RECORDS_PER_S = 20
BULK_SIZE = 100
CALL_S = 0.05
KEYS = 5_000
SILENT = logging.Logger("silent", logging.CRITICAL)


class HTTPError(Exception):
    status_code = 500


# --- sinks: each returns whether it rejects a call ----------------------------------------------


def bad_rows(share, seed=0):
    return lambda now_s, rows: any(is_bad(row, share, seed) for row in rows)


def is_bad(row, share, seed=0):
    return hash((row * 2_654_435_761 % 1_000_003, seed)) % 100_000 < share * 100_000


def one_bad_row(number=30):
    return lambda now_s, rows: number in rows


def oversized(max_rows=10):
    return lambda now_s, rows: len(rows) > max_rows


def down(start_s, end_s):
    return lambda now_s, rows: start_s <= now_s < end_s


def flapping(start_s=0):
    return lambda now_s, rows: now_s > start_s and now_s % 47 > 42


def throttled(per_s, burst, cost=lambda rows: 1, start_s=0):
    """Return a token bucket sink, which counts requests unless ``cost`` is ``len``."""
    tokens, filled_s = burst, 0.0

    def rejects(now_s, rows):
        nonlocal tokens, filled_s
        tokens, filled_s = min(burst, tokens + (now_s - filled_s) * per_s), now_s
        if now_s >= start_s and cost(rows) > tokens:
            return True
        tokens -= cost(rows) if now_s >= start_s else 0
        return False

    return rejects


def either(*sinks):
    return lambda now_s, rows: any(sink(now_s, rows) for sink in sinks)


# --- consumers ----------------------------------------------------------------------------------


class Run:
    """The traffic, the sink and the figures of one run."""

    def __init__(self, rejects, policy, seconds, seed=0):
        self._rejects, self.policy, self.seconds, self.seed = rejects, policy, seconds, seed
        self.ledger = Ledger(key_of(row) for row in range(seconds * RECORDS_PER_S))
        self.calls = 0
        self.store = MemoryParkingStore()

    def on_failure(self):
        if self.policy == "park":
            return FailurePolicy.park(ParkingLot(consumer="app", store=self.store))
        return getattr(FailurePolicy, self.policy)()

    def write(self, records, now_s):
        rows = [int(record.data) for record in records]
        self.calls += 1
        if self._rejects(now_s, rows):
            raise HTTPError
        for row in rows:
            self.ledger.commit(row)

    def handler(self, clock):
        def write(records):
            clock.now_s += CALL_S
            self.write(records, clock.now_s)

        return write

    def arrived(self, now_s):
        return min(int(now_s), self.seconds) * RECORDS_PER_S

    @property
    def parked(self):
        keys = self.store.keys("app")
        return {int(x.data) for key in keys for x in self.store.parked("app", key.key_hash)}

    @property
    def waiting(self):
        """The rows that are neither written nor parked."""
        return sorted(set(self.ledger.missing()) - self.parked)


def key_of(row):
    return f"k{row % KEYS}"


def play_lambda(run, environments=1, **settings):
    """Simulate a mapping that retries a batch after 0.5 to 16 seconds. There are no redrives."""
    clock, random = SteppedClock(0.0), Random(run.seed)
    settings |= {"bulk_size": BULK_SIZE, "clock": clock, "draw": random.random, "logger": SILENT}
    processors = [
        KeyedBatchProcessor(on_failure=run.on_failure(), **settings) for _ in range(environments)
    ]
    position, delay_s, handler = 0, 0.25, run.handler(clock)
    while clock.now_s < run.seconds:
        start_s, end = clock.now_s, min(position + BULK_SIZE, run.arrived(clock.now_s))
        event = {"Records": [entry(n, key_of(n), b"%d" % n) for n in range(position, end)]}
        context = SimpleNamespace(
            get_remaining_time_in_millis=lambda end_s=start_s + 30: (end_s - clock.now_s) * 1000
        )
        processor, failed = random.choice(processors), None
        processor.metrics = None
        if end > position:
            failed = reported(process_partial_response(event, handler, processor, context))
        if failed is None:
            clock.now_s = max(clock.now_s, start_s + (end - position < BULK_SIZE))
            position, delay_s = end, 0.25
        else:
            position, delay_s = failed, 0.5 if failed > position else min(16, 2 * delay_s)
            clock.now_s += delay_s
    assert min(run.waiting, default=position) >= position, "a record was lost"
    return run


def play_kcl(run, aggregate_size=1):
    clock = SteppedClock(0.0)

    def wait(seconds):
        clock.now_s += seconds
        return clock.now_s >= run.seconds

    def checkpoint(number, sub_number):
        nonlocal position
        position = (int(number) - 1) * aggregate_size + sub_number + 1

    processor = kcl.KeyedRecordProcessor(
        STREAM,
        run.handler(clock),
        write_metrics=lambda line: None,
        on_failure=run.on_failure(),
        bulk_size=BULK_SIZE,
        clock=clock,
        draw=Random(run.seed).random,
        logger=SILENT,
    )
    position, engine = 0, SimpleNamespace(checkpoint=checkpoint)
    with patch.object(processor, "redrive_each_minute"):
        processor.initialize(SimpleNamespace(shard_id=SHARD))
    with patch.object(kcl, "_stopping", SimpleNamespace(wait=wait)):
        while not wait(1):
            rows = range(position, run.arrived(clock.now_s))
            records = [_kcl_record(row, aggregate_size) for row in rows]
            processor.process_records(SimpleNamespace(records=records, checkpointer=engine))
    assert min(run.waiting, default=position) >= position, "a record was lost"
    return run


def _kcl_record(row, aggregate_size):
    return SimpleNamespace(
        sequence_number=str(row // aggregate_size + 1),
        sub_sequence_number=row % aggregate_size,
        partition_key=key_of(row),
        binary_data=b"%d" % row,
        timestamp_millis=0,
    )


def play_worker(run):
    """Run the traffic through the worker, which also redrives its parked keys."""

    async def scene(stage):
        now_s = asyncio.get_running_loop().time
        run.store, start_s = MemoryParkingStore(owns=stage.store.owns), now_s()

        async def write(records):
            await asyncio.sleep(CALL_S)
            run.write(records, now_s() - start_s)

        stage.start_batches(write, on_failure=run.on_failure(), size=BULK_SIZE)
        for second in range(run.seconds):
            rows = range(run.arrived(second), run.arrived(second + 1))
            data = packed([(key_of(row), b"%d" % row) for row in rows])
            stage.call("PutRecord", PartitionKey="outer", Data=data)
            await asyncio.sleep(1)

    play(scene)
    return run
