"""Plays the traffic of a ``SinkIncident`` against the worker and the KCL adapter."""

import asyncio
import math
import threading
from collections import defaultdict
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from shardlane import FailurePolicy, ParkingLot, PartialFailure
from shardlane.consumer import by_key, workers
from shardlane.kcl import adapter as kcl
from shardlane.parking.stores import MemoryParkingStore
from shardlane_lab.incidents.environment import ExecutionEnvironment
from shardlane_lab.incidents.scenarios import HOPELESS
from shardlane_lab.kinesis.shard import hash_key
from shardlane_lab.virtual_time import run_virtual
from tests.shardlane.consumer.sim.stage import STREAM, play
from tests.support.ledger import Ledger
from tests.support.packed import packed

CALL_S = 0.001
MAX_PROCESSES = 4
"""The maximum number of worker processes that share the shards."""


class Application:
    """Commits numbered records to the incident's sink, and measures how long they waited."""

    def __init__(self, incident, seed):
        self.ledger, self._incident = Ledger(), incident
        self._sink = incident.sink(Random(f"{seed}/sink"))
        self._arrival_s, self._done_s = [], {}

    def write(self, keys, now_s):
        records = [(key, n) for n, key in enumerate(keys, len(self._arrival_s))]
        for key, number in records:
            self.ledger.write(number, key)
            self._arrival_s.append(now_s)
        return records

    def call(self, given, now_s):
        """Handle a record or a list. Return the call's duration and its error."""
        errors, by_key, delay_s = {}, {}, 0.0
        for index, record in enumerate(given if isinstance(given, list) else [given]):
            key, number = record.partition_key, int(record.data)
            if key not in by_key:
                try:
                    self._incident.check(key, now_s)
                    delay_s = max(delay_s, self._sink(now_s))
                    self.ledger.commit(number)
                    self._done_s.setdefault(number, now_s)
                except Exception as error:
                    by_key[key] = error
            if key in by_key:
                errors[index] = by_key[key]
        is_partial = errors and isinstance(given, list)
        return CALL_S + delay_s, PartialFailure(errors) if is_partial else errors.get(0)

    def waits_s(self, now_s):
        """Return the longest wait, and the age of the oldest record that is still waiting."""
        waits_s = {
            number: self._done_s.get(number, now_s) - arrival_s
            for number, arrival_s in enumerate(self._arrival_s)
            if not self.ledger.key_of[number].startswith(HOPELESS)
        }
        ages_s = (wait_s for number, wait_s in waits_s.items() if number not in self._done_s)
        return max(waits_s.values()), max(ages_s, default=0.0)


def play_worker(incident, consumer, seed, **policy):
    app = Application(incident, seed)

    async def scene(stage):
        now_s = asyncio.get_running_loop().time
        lot = ParkingLot(consumer="app", store=MemoryParkingStore(owns=stage.store.owns))
        on_failure = FailurePolicy.park(lot, **policy)

        async def handle(given):
            delay_s, error = app.call(given, now_s())
            await asyncio.sleep(delay_s)
            if error is not None:
                raise error

        for _ in range(min(incident.shards, MAX_PROCESSES)):
            if consumer.bulk_size:
                stage.start_batches(handle, on_failure=on_failure, size=consumer.bulk_size)
            else:
                stage.start(handle, workers(consumer.workers, by_key), on_failure=on_failure)
        for keys in incident.traffic(seed):
            for shard, records in _by_shard(app.write(keys, now_s()), incident.shards).items():
                data = packed([(key, b"%d" % number) for key, number in records])
                middle = str((2 * shard + 1 << 127) // incident.shards)
                stage.call("PutRecord", PartitionKey="outer", ExplicitHashKey=middle, Data=data)
            await asyncio.sleep(1)
        return app.waits_s(now_s())

    return app.ledger, *play(scene, shards=incident.shards)


class Threads(threading.local):
    """The clock of threads that take turns in virtual time. It also replaces a stop event."""

    async def run(self, function):
        environment = ExecutionEnvironment(math.inf)

        def target():
            self.monotonic_s, self.wall_ms = environment.monotonic_s, environment.wall_ms
            self.sleep_s = environment.sleep_s
            function()

        await environment.invoke(target)

    def wait(self, seconds):
        self.sleep_s(seconds)
        return False


def play_kcl(incident, consumer, seed, **policy):
    """Run the KCL adapter with two threads per shard: one for records and one for redrives."""
    app, clock = Application(incident, seed), Threads()
    on_failure = FailurePolicy.park(
        ParkingLot(consumer="app", store=MemoryParkingStore()), **policy
    )
    engine = SimpleNamespace(checkpoint=lambda *position: None)
    waiting = [[] for _ in range(incident.shards)]

    def handle(given):
        delay_s, error = app.call(given, clock.monotonic_s())
        clock.sleep_s(delay_s)
        if error is not None:
            raise error

    async def consume(shard):
        processor = kcl.KeyedRecordProcessor(
            STREAM,
            handle,
            write_metrics=lambda line: None,
            on_failure=on_failure,
            bulk_size=consumer.bulk_size,
            clock=clock,
            draw=Random(f"{seed}/{shard}").random,
        )

        def poll():
            while not clock.wait(1):
                records, waiting[shard] = waiting[shard], []
                processor.process_records(SimpleNamespace(records=records, checkpointer=engine))

        with patch.object(processor, "redrive_each_minute"):
            processor.initialize(SimpleNamespace(shard_id=f"shardId-{shard:012}"))
        await asyncio.gather(clock.run(poll), clock.run(processor.redrive_each_minute))

    async def scene():
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(consume(shard)) for shard in range(incident.shards)]
            for second, keys in enumerate(incident.traffic(seed)):
                for shard, records in _by_shard(app.write(keys, second), incident.shards).items():
                    waiting[shard] += [_kcl_record(*each) for each in records]
                await asyncio.sleep(1)
            for task in tasks:
                task.cancel()

    with patch.object(kcl, "_stopping", clock):
        run_virtual(scene())
    return app.ledger, *app.waits_s(incident.traffic_s)


def _by_shard(records, shards):
    found = defaultdict(list)
    for key, number in records:
        found[hash_key(key) * shards >> 128].append((key, number))
    return found


def _kcl_record(key, number):
    return SimpleNamespace(
        sequence_number=str(number + 1),
        sub_sequence_number=0,
        partition_key=key,
        binary_data=b"%d" % number,
        timestamp_millis=0,
    )
