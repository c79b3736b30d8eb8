"""Lambda, the worker and the KCL adapter lose no healthy record to a client's errors."""

import pytest

from shardlane import FailurePolicy
from tests.shardlane.behavior.consumers import FanOut, Kcl, Lambda, Sink, Worker
from tests.shardlane.client_failures import stop_in_outages
from tests.shardlane.sink_errors import (
    CLASS_CAST,
    FRAME_TOO_LARGE,
    INVALID_TOOL_USE,
    REDSHIFT_CLOSED,
    UNENCODABLE,
    bedrock_error,
    cassandra_error,
    cassandra_server_error,
    pika_error,
    plain_error,
    redshift_error,
)

pytestmark = [
    pytest.mark.long("it runs every error under every policy in every consumer"),
    pytest.mark.parametrize("consumer", [Lambda, FanOut, Worker, Kcl], ids=lambda kind: kind.name),
]

POLICIES = {
    "stop": lambda lot: FailurePolicy.stop(),
    "park": FailurePolicy.park,
    "drop": lambda lot: FailurePolicy.drop(),
    "stop in outages": stop_in_outages,
}
OUTAGES = {
    "model stream": lambda text: bedrock_error("modelStreamErrorException", text),
    "replicated write": lambda text: plain_error("ReplicatedWriteConflictException", 400, text),
    "retryable conflict": lambda text: plain_error("RetryableConflictException", 409, text),
    "Redshift closed": lambda _: redshift_error("InterfaceError", REDSHIFT_CLOSED),
    "Redshift starting": lambda text: redshift_error("ProgrammingError", {"C": "57P03", "M": text}),
    "RabbitMQ lost": lambda text: pika_error("StreamLostError", text),
    "Cassandra down": lambda _: cassandra_error({}),
}
BAD_RECORDS = {
    "RabbitMQ headers": lambda _: pika_error("ConnectionClosedByBroker", FRAME_TOO_LARGE),
    "Cassandra text": lambda _: cassandra_error({"host": UNENCODABLE}),
    "Cassandra collection": lambda _: cassandra_server_error(CLASS_CAST),
    "tool use": lambda _: bedrock_error("modelStreamErrorException", INVALID_TOOL_USE),
    "Redshift 1023": lambda _: redshift_error("ProgrammingError", {"C": "XX000", "M": "1023"}),
}


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("error", OUTAGES)
async def test_every_record_is_committed_after_an_outage(consumer, error, policy):
    consumer.put_each(range(20))
    sink = Sink(dict.fromkeys(range(20), OUTAGES[error]))
    await consumer.run(sink, 40, on_failure=POLICIES[policy](consumer.lot))
    assert len(consumer.parked) < (20 if policy == "park" else 1)
    sink.errors.clear()
    seconds = 130 if consumer.parked else 10  # A redrive runs once a minute.
    await consumer.run(sink, seconds, on_failure=POLICIES[policy](consumer.lot))
    assert (sorted(sink.committed), consumer.parked) == (list(range(20)), {})


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("error", BAD_RECORDS)
async def test_a_bad_record_blocks_its_key_only_under_stop(consumer, error, policy):
    consumer.put_each("abcb")
    sink = Sink({1: BAD_RECORDS[error]})
    await consumer.run(sink, on_failure=POLICIES[policy](consumer.lot))
    if policy == "stop":
        assert 3 not in sink.committed
        sink.errors.clear()
        await consumer.run(sink, on_failure=FailurePolicy.stop())
        assert set(sink.committed) == {0, 1, 2, 3}
    elif policy == "drop":
        assert sorted(sink.committed) == [0, 2, 3]
    else:
        assert (sorted(sink.committed), consumer.parked) == ([0, 2], {"b": [1, 3]})
