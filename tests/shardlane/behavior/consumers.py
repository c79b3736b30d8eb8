"""Lambda, the worker and the KCL adapter behind one interface, in virtual time."""

import asyncio
import json
import threading
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

from aws_lambda_powertools.utilities.batch import process_partial_response
from aws_lambda_powertools.utilities.batch.exceptions import BatchProcessingError

from shardlane import KeyedBatchProcessor, ParkingLot
from shardlane.consumer import Position, Subscription, by_key, workers
from shardlane.kcl import adapter as kcl
from shardlane.parking.events import redrive_event
from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.consumer.sim.stage import STREAM, _tuning
from tests.support.entries import CONSUMER_ARN, SHARD, STREAM_ARN, Context, entry, reported
from tests.support.packed import packed
from tests.support.stepped_clock import SteppedClock


class Consumer:
    """One shard, its checkpoint and its parking lot, which outlive each deployment.

    ``await run(handler, seconds, **settings)`` deploys the consumer for that long, with a redrive
    every minute. The settings have the names of ``KeyedBatchProcessor``'s arguments.
    """

    def __init__(self, stage):
        self.stage, self.clock = stage, SteppedClock(1_780_000_000.0)
        self.store = MemoryParkingStore(owns=stage.store.owns)
        self.lot = ParkingLot(consumer="app", store=self.store)
        self.records, self.position = [], 0
        self.parts = []
        """The sequence number, sub-sequence number, key and data of each user record."""

    def put(self, key, **fields):
        """Write a record. Its field ``n`` is its position in the stream."""
        self._write(key, self._part(0, key, **fields))

    def put_aggregate(self, keys):
        parts = [(str(key), self._part(sub, str(key))) for sub, key in enumerate(keys)]
        self._write("outer", packed(parts))

    def _part(self, sub, key, **fields):
        data = json.dumps({"n": len(self.parts), **fields}).encode()
        self.parts.append((len(self.records), sub, key, data))
        return data

    def _write(self, key, data):
        self.records.append((key, data))
        self.stage.call("PutRecord", PartitionKey=key, Data=data)

    def now_s(self):
        return self.clock.now_s

    def put_each(self, keys):
        for key in keys:
            self.put(str(key))

    @property
    def parked(self):
        return {
            key.key: [json.loads(each.data)["n"] for each in self.store.parked("app", key.key_hash)]
            for key in self.store.keys("app")
        }

    def _unread(self):
        return enumerate(self.records[self.position :], self.position)


class Lambda(Consumer):
    name, source_arn = "lambda", STREAM_ARN

    async def run(self, handler, seconds=10, **settings):
        processor = KeyedBatchProcessor(clock=self.clock, draw=Random(0).random, **settings)

        @processor.entrypoint
        def function(event, context):
            return process_partial_response(event, handler, processor, context)

        end_s, redrive_s, wait_s = self.clock.now_s + seconds, self.clock.now_s + 60, 1
        while self.clock.now_s < end_s:
            if processor.lot is not None and self.clock.now_s >= redrive_s:
                function(redrive_event(), Context())
                redrive_s += 60
            if self.position < len(self.records):
                self._deliver(function)
            self.clock.now_s += wait_s
            wait_s = min(2 * wait_s, 8)

    def _deliver(self, function):
        event = {"Records": [entry(at, *each, arn=self.source_arn) for at, each in self._unread()]}
        try:
            failed = reported(function(event, Context()))
        except BatchProcessingError:
            return
        self.position = len(self.records) if failed is None else failed


class FanOut(Lambda):
    name, source_arn = "fan-out", CONSUMER_ARN


class Kcl(Consumer):
    name = "kcl"
    _checkpoint = (-1, 0)

    async def run(self, handler, seconds=10, **settings):
        self._end_s, self._thread = self.clock.now_s + seconds, threading.current_thread()
        self._redriver_ended = threading.Event()
        processor = kcl.KeyedRecordProcessor(
            STREAM, handler, clock=self.clock, draw=Random(0).random, **settings
        )
        records = [
            SimpleNamespace(
                sequence_number=str(at),
                sub_sequence_number=sub,
                partition_key=key,
                binary_data=data,
                timestamp_millis=1_780_000_000_000,
            )
            for at, sub, key, data in self.parts
            if (at, sub) > self._checkpoint
        ]
        with patch.object(kcl, "_stopping", self):
            processor.initialize(SimpleNamespace(shard_id=SHARD))
            processor.process_records(SimpleNamespace(records=records, checkpointer=self))
            if processor._processor.lot is not None:
                assert self._redriver_ended.wait(30)
                processor.redrive_each_minute()
            processor.lease_lost(None)

    def checkpoint(self, number, sub_number):
        self._checkpoint = int(number), sub_number

    def wait(self, seconds):
        """Replaces the adapter's waits. ``run`` makes the redrives, instead of their thread."""
        if threading.current_thread() is not self._thread:
            self._redriver_ended.set()
            return True
        self.clock.now_s += seconds
        return self.clock.now_s >= self._end_s


class Worker(Consumer):
    name = "worker"

    def now_s(self):
        return asyncio.get_running_loop().time()

    async def run(self, handler, seconds=10, bulk_size=None, unique_keys=False, **settings):
        subscription = Subscription(
            STREAM,
            leases=self.stage.store,
            start=Position.horizon(),
            kinesis=self.stage.port,
            tuning=_tuning(str(asyncio.get_running_loop().time()), None, None),
            **settings,
        )

        async def handle(given):
            handler(given)

        asyncio.get_running_loop().call_later(seconds, subscription.stop)
        if bulk_size:
            await subscription.run_batches(handle, size=bulk_size, unique_keys=unique_keys)
        else:
            await subscription.run(handle, workers(4, by_key))


class Sink:
    """A handler for records or lists. It commits a call unless one of its records has an error."""

    def __init__(self, errors=()):
        self.errors, self.calls, self.committed = dict(errors), [], []

    def __call__(self, given):
        numbers = [each.json()["n"] for each in (given if isinstance(given, list) else [given])]
        self.calls.append(numbers)
        self.write(numbers)

    def write(self, numbers):
        for number in numbers:
            if number in self.errors:
                raise self.errors[number]("rejected")
        self.committed += numbers
