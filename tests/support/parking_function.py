"""A processor with the recommended policy, an in-memory parking lot and a stepped clock."""

import json

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import Backoff, FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.redrive import redrive_event
from shardlane.parking.stores import MemoryParkingStore
from tests.support.entries import Context, entry
from tests.support.stepped_clock import SteppedClock

NO_WAIT = Backoff(first_ms=0, most_ms=0)


class Deployment:
    def __init__(self, store=None, policy=None, **settings):
        self.store = store or MemoryParkingStore()
        self.clock = settings.setdefault("clock", SteppedClock())
        lot = ParkingLot(consumer="orders", store=self.store)
        on_failure = policy(lot) if policy else FailurePolicy.park(lot, backoff=NO_WAIT)
        self.processor = KeyedBatchProcessor(on_failure=on_failure, **settings)

    def function(self, handler, prepare=lambda event: event):
        @self.processor.entrypoint
        def lambda_handler(event, context):
            return process_partial_response(prepare(event), handler, self.processor, context)

        return lambda_handler

    def redrive(self, function):
        """Send the scheduled event at a time when every parked key is due."""
        self.clock.now_s += 7_200
        return function(redrive_event(), Context())

    def records(self):
        keys = self.store.keys("orders")
        return {key.key: self.store.parked("orders", key.key_hash) for key in keys}

    def parked(self):
        return {key: len(records) for key, records in self.records().items()}


def event_from(pairs, start=0):
    """An event from (key, payload) pairs. A payload that is not bytes is encoded as JSON."""
    return {
        "Records": [
            entry(position, key, data if isinstance(data, bytes) else json.dumps(data).encode())
            for position, (key, data) in enumerate(pairs, start)
        ]
    }
