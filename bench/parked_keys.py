"""Shows that the cost of an invocation is bounded for any number of parked keys.

The real processor runs against an in-memory store. Read units are calculated from the sizes of
the corresponding DynamoDB items. Time is CPU time, relative to Powertools' BatchProcessor on the
same batch in the same run. A million keys take a few minutes and gigabytes to set up.
"""

from __future__ import annotations

import argparse
import gc
import logging
import time
import tracemalloc
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from math import ceil
from statistics import median
from typing import Any

from aws_lambda_powertools.utilities.batch import (
    BatchProcessor,
    EventType,
    process_partial_response,
)

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot, Record
from shardlane.batch.host import Host
from shardlane.parking.dynamodb.store import _serialize_key
from shardlane.parking.keys import ParkedKey, key_hash
from shardlane.parking.records import to_parked
from shardlane.parking.redrive import redrive_event
from shardlane.parking.stores import MemoryParkingStore
from shardlane_lab.incidents.simulation import TIMEOUT_S
from shardlane_lab.incidents.table import TABLE_CALL_S
from shardlane_lab.virtual_time import EPOCH_MS

CONSUMER = "billing"
REASON = "ValueError: unknown schema version"
BATCH_SIZE = 100


def read_units(items: list[Mapping[str, Any]]) -> int:
    """Return the cost of one strongly consistent read that returns these items."""
    texts = (f"{name}{value}" for item in items for name in item for value in item[name].values())
    return max(1, ceil(sum(len(text.encode()) for text in texts) / 4_096))


class Meter:
    """Acts as an invocation's store, clock and Lambda context, and counts the table calls.

    Table calls advance the simulated time, and computation does not.
    """

    blocking = False

    def __init__(self, store: MemoryParkingStore) -> None:
        self._store = store
        self._now_s = self._deadline_s = 0.0
        self.calls = self.lookup_units = 0
        self.counts_units = False

    def start_invocation(self) -> None:
        self._deadline_s = self._now_s + TIMEOUT_S
        self.calls = self.lookup_units = 0

    def monotonic_s(self) -> float:
        return self._now_s

    def wall_ms(self) -> float:
        return EPOCH_MS + self._now_s * 1_000

    def sleep_s(self, seconds: float) -> None:
        self._now_s += seconds

    def overlap(self, steps: Sequence[Callable[[], object]], threads: int) -> None:
        """Run a redrive's steps in sequence, but advance the clock as if they ran concurrently.

        All steps take the same time in this benchmark.
        """
        start_s = self._now_s
        for step in steps:
            step()
        self._now_s = start_s + (self._now_s - start_s) / min(len(steps), threads)

    def get_remaining_time_in_millis(self) -> int:
        return int((self._deadline_s - self._now_s) * 1_000)

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._store, name)

        def request(*args: Any) -> Any:
            self.calls += 1
            self.sleep_s(TABLE_CALL_S)
            result = method(*args)
            if self.counts_units and name == "keys":
                self.lookup_units += read_units([_serialize_key(key) for key in result])
            elif self.counts_units and name == "find_keys":
                self.lookup_units += len(result)
            return result

        return method if name in ("fitted", "payload") else request


def record_of(number: int, key: str) -> Record:
    return Record(
        stream="orders",
        shard_id="shardId-000000000000",
        sequence_number=str(number),
        partition_key=key,
        data=b'{"amount": 1}',
        arrival_ms=int(EPOCH_MS),
    )


def filled_store(count: int) -> MemoryParkingStore:
    store, now_ms = MemoryParkingStore(), int(EPOCH_MS)
    record = to_parked(
        record_of(0, "bad"), consumer=CONSUMER, reason=REASON, attempts=3, now_ms=now_ms, rev="0"
    )
    for name in sorted((f"bad-{number:032}" for number in range(count)), key=key_hash):
        key = ParkedKey(consumer=CONSUMER, key=name, version=1, since_ms=now_ms, reason=REASON)
        store.park_first(key, replace(record, key=name))
    return store


def handle(record: Record) -> None:
    record.kinesis.data_as_json()
    if record.kinesis.partition_key.startswith("bad"):
        raise ValueError("unknown schema version")


def cpu_s(call: Callable[[], object]) -> float:
    start_s = time.process_time()
    call()
    return time.process_time() - start_s


def peak_kib(call: Callable[[], object]) -> float:
    tracemalloc.start()
    call()
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return peak / 1_024


def measure(count: int) -> list[str]:
    meter: Any = Meter(filled_store(count))
    # Exclude the in-memory table from garbage collection, because a real function would not have
    # the table's contents on its heap.
    gc.freeze()
    policy = FailurePolicy.park(ParkingLot(consumer=CONSUMER, store=meter))

    class Metered(KeyedBatchProcessor):
        def _host(self) -> Host:
            return Host(overlap=meter.overlap)

    processor = Metered(on_failure=policy, clock=meter)
    processor.metrics = None
    powertools = BatchProcessor(EventType.KinesisDataStreams)
    batch = {
        "Records": [record_of(index + 1, f"good-{index}").to_event() for index in range(BATCH_SIZE)]
    }

    @processor.entrypoint
    def function(event: Any, context: Any) -> Any:
        return process_partial_response(event, handle, processor, context)

    def invoke(event: Any = batch) -> None:
        meter.start_invocation()
        assert function(event, meter)["batchItemFailures"] == []

    def redrive() -> None:
        # Advance the clock until every parked key is due for another retry.
        meter.sleep_s(3_600)
        invoke(redrive_event(time_ms=meter.wall_ms()))

    def peer() -> None:
        process_partial_response(batch, handle, powertools)

    ratio, memory = median(cpu_s(invoke) / cpu_s(peer) for _ in range(200)), peak_kib(invoke)
    meter.counts_units = True
    invoke()
    meter.counts_units = False
    row = [f"{count:,}", meter.calls, meter.lookup_units, f"{ratio:.1f} ×", f"{memory:,.0f} KiB"]
    redrive_ms, memory = 1_000 * min(cpu_s(redrive) for _ in range(3)), peak_kib(redrive)
    gc.unfreeze()
    return [*map(str, row), f"{meter.calls:,}", f"{redrive_ms:.0f} ms", f"{memory:,.0f} KiB"]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.parked_keys", description=__doc__)
    sizes = [0, 50, 100, 2_000, 10_000, 100_000]
    parser.add_argument("--keys", type=int, nargs="+", default=sizes, help="Numbers of parked keys")
    counts = parser.parse_args().keys
    logging.getLogger("shardlane").setLevel(logging.ERROR)
    print(
        "| Parked keys | Batch: table calls | Read units | CPU vs. Powertools | Peak memory "
        "| Redrive: table calls | CPU | Peak memory |"
    )
    print("| ---: " * 8 + "|")
    for count in counts:
        print(f"| {' | '.join(measure(count))} |", flush=True)


if __name__ == "__main__":
    main()
