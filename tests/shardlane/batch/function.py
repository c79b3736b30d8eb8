"""A Lambda function in virtual time, whose process ends at a timeout."""

from types import SimpleNamespace

from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, ParkingLot
from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.histories.sandbox import Sandbox
from tests.support.delivery import TIMEOUT, deliver_batch
from tests.support.entries import reported
from tests.support.faulty_store import hooked
from tests.support.packed import packed
from tests.support.parking_function import event_from

HANG = 100


def drop(lot):
    return FailurePolicy.drop()


class Function:
    """A function with a timeout of 30 s that commits its rows after the batch.

    ``seconds(payload)`` returns the duration of a call. The handler rejects negative payloads.
    """

    is_decorated = True
    timeout_s = 30

    def __init__(self, threads, seconds, policy=FailurePolicy.park, init_s=0, **settings):
        self.threads, self.seconds, self.init_s, self.settings = threads, seconds, init_s, settings
        self.store, self.requests, self.committed = MemoryParkingStore(), [], []
        self.before_request, self.before_delivery = self.requests.append, lambda: None
        store = hooked(self.store, self.request)
        self.policy = policy(ParkingLot(consumer="orders", store=store))
        self.now_s, self.process, self.dropped = 0.0, None, 0

    def request(self, name):
        self.before_request(name)

    def deliver(self, pairs, deliveries=11):
        """Return how each delivery ended: with the reported position, None or a timeout."""

        def invoke(first):
            self.before_delivery()
            return self.invoke(event_from(pairs[first:], first))

        return deliver_batch(invoke, deliveries)

    def invoke(self, event):
        init_s = self.init_s if self.process and self.process.closed else 0
        if self.process is None or self.process.closed:
            self.process = Sandbox(lambda: self.now_s, self.timeout_s)
            self.processor = self.process.processor(
                on_failure=self.policy, **{"draw": lambda: 0.3} | self.settings
            )

        def run():
            self.process.sleep_s(init_s)
            left = self.process.get_remaining_time_in_millis
            context = SimpleNamespace(get_remaining_time_in_millis=left)
            if not self.is_decorated:
                return self.function(event, context)
            return self.processor.entrypoint(self.function)(event, context)

        try:
            return reported(self.process.run(self.threads, run))
        except SystemExit:
            return TIMEOUT
        finally:
            self.now_s = min(self.process.monotonic_s(), self.now_s + self.timeout_s) + 1

    def function(self, event, context):
        rows = []

        def write(argument):
            new = [each.json() for each in (argument if type(argument) is list else [argument])]
            self.process.sleep_s(max(map(self.seconds, new)))
            if min(new) < 0:
                raise ValueError("bad row")
            rows.extend(new)

        response = process_partial_response(event, write, self.processor, context)
        self.committed += rows
        self.dropped += self.processor.outcome.dropped
        return response

    def parked(self):
        keys = self.store.keys("orders")
        return {key.key: self.store.parked("orders", key.key_hash) for key in keys}


def rows(count, bad=()):
    return [(f"k{n}", -1 if n in bad else n) for n in range(count)]


def aggregate(pairs):
    return [("outer", packed([(key, b"%d" % n) for key, n in pairs]))]


def hangs(*numbers):
    return lambda n: HANG if n in numbers else 0.01
