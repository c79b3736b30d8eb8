"""A message that closes its pika channel is parked, although its retries look like outages."""

import pytest

from shardlane import FailurePolicy
from shardlane.consumer import Source
from tests.shardlane.behavior.consumers import FanOut, Kcl, Lambda, Sink, Worker
from tests.shardlane.client_failures import stop_in_outages
from tests.shardlane.sink_errors import closed_channel, error_of, rejected_message


class FanOutWorker(Worker):
    name = "worker with fan-out"

    async def run(self, *arguments, **settings):
        await super().run(*arguments, source=Source.fan_out("app"), **settings)


pytestmark = pytest.mark.parametrize(
    "consumer", [Lambda, FanOut, Worker, FanOutWorker, Kcl], ids=lambda kind: kind.name
)


class Broker(Sink):
    """Closes the channel after an error. It is reopened a second later, for the next delivery."""

    def __init__(self, consumer, errors):
        super().__init__(errors)
        self.now_s, self.reopens_s = consumer.now_s, 0

    def write(self, numbers):
        if self.now_s() < self.reopens_s:
            raise closed_channel()
        if self.errors.keys() & numbers:
            self.reopens_s = self.now_s() + 1
        super().write(numbers)


async def test_only_the_key_of_a_rejected_message_is_parked(consumer):
    consumer.put_each("abcbcc")
    broker = Broker(consumer, {1: rejected_message})
    await consumer.run(broker, on_failure=stop_in_outages(consumer.lot))
    assert (broker.committed, consumer.parked) == ([0, 2, 4, 5], {"b": [1, 3]})
    assert broker.calls.count([1]) == 3
    broker.errors.clear()
    await consumer.run(broker, 130, on_failure=stop_in_outages(consumer.lot))
    assert (broker.committed[4:], consumer.parked) == ([1, 3], {})


async def check_that_records_wait(consumer, policy, first_error, later_error):
    """Fail each record with both errors, and check that all are committed after the outage."""
    consumer.put_each("abab")
    seen, sink = set(), Sink()

    def fail(record):
        error = later_error if record.data in seen else first_error
        seen.add(record.data)
        raise error()

    await consumer.run(fail, 3, on_failure=policy)
    assert consumer.parked == {}
    await consumer.run(sink, 3, on_failure=policy)
    assert sorted(sink.committed, key=lambda number: number % 2) == [0, 2, 1, 3]


async def test_records_that_only_meet_the_closed_channel_wait(consumer):
    policy = stop_in_outages(consumer.lot)
    await check_that_records_wait(consumer, policy, closed_channel, closed_channel)


async def test_records_wait_if_a_404_precedes_an_outage_of_another_client(consumer):
    await check_that_records_wait(
        consumer,
        stop_in_outages(consumer.lot),
        lambda: error_of("client", "HTTPError", status=404),
        lambda: error_of("client", "HTTPError", status=503),
    )


async def test_drop_discards_no_record_for_a_closed_channel(consumer):
    await check_that_records_wait(consumer, FailurePolicy.drop(3), rejected_message, closed_channel)
