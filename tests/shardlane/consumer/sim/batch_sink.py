"""A batch handler that checks for lost, reordered and concurrently handled records."""

import asyncio

from shardlane import PartialFailure
from tests.shardlane.consumer.sim.scenario_steps import put_all
from tests.support.ledger import Ledger


def numbers_of(records):
    return [int(each.data) for each in records]


class Sink(Ledger):
    """Writes one record for each item of ``keys`` to the stream, and handles them in batches.

    A call commits its records after ``call_s()`` seconds, unless ``errors_of`` raises an error or
    rejects some of them.
    """

    def __init__(self, stage, keys, shards=1, call_s=lambda: 0.2):
        super().__init__(keys)
        self.call_s, self.errors_of = call_s, lambda numbers: {}
        self.running, self.calls, self.most_calls = set(), 0, 0
        put_all(stage, [(key, b"%d" % number) for number, key in enumerate(keys)], shards)

    async def handle(self, records):
        keys, numbers = {each.order_key for each in records}, numbers_of(records)
        if keys & self.running:
            self.breach(f"{keys & self.running} is in two running calls")
        self.running |= keys
        self.calls += 1
        self.most_calls = max(self.most_calls, self.calls)
        try:
            await asyncio.sleep(self.call_s())
        finally:
            self.running -= keys
            self.calls -= 1
        errors, rejected = self.errors_of(numbers), set()
        for index, number in enumerate(numbers):
            if index in errors:
                rejected.add(self.key_of[number])
            elif self.key_of[number] not in rejected:
                self.commit(number)
        if errors:
            raise PartialFailure(errors)
