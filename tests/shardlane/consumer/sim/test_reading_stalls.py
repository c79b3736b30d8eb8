"""A shard that is not being read recovers, or reports why it cannot."""

import asyncio
import logging

import pytest

from shardlane import FailurePolicy, ParkingLot
from shardlane.consumer import Bounds, MemoryLeaseStore, Source
from shardlane.consumer.errors import ConsumerEvicted, KinesisRefused, StreamNotFound
from shardlane.parking.stores import MemoryParkingStore
from shardlane_lab.virtual_time import wall_ms
from tests.shardlane.consumer.sim.stage import play

FAN_OUT = Source.fan_out("app")
EACH_SOURCE = pytest.mark.parametrize("source", [Source.polling(), FAN_OUT], ids=["polling", "efo"])
READS = ("GetRecords", "SubscribeToShard")


@pytest.fixture
def log(caplog):
    caplog.set_level(logging.WARNING, "shardlane.consumer")
    return caplog


def reject(stage, code, operations=READS, message="rejected"):
    def meddle(operation, request):
        if operation in operations:
            raise KinesisRefused(code, message, operation)

    stage.port.meddle = meddle


def stall_reason(subscription):
    return subscription.stats().shards[0].stall_reason


def stream_arn(stage):
    return stage.call("DescribeStreamSummary")["StreamDescriptionSummary"]["StreamARN"]


@EACH_SOURCE
@pytest.mark.parametrize(
    "code", ["ExpiredTokenException", "InvalidSignatureException", "ResourceNotFoundException"]
)
async def test_failing_reads_are_reported_every_minute_until_they_recover(stage, source, code, log):
    reject(stage, code)
    stage.put("1")
    subscription = stage.start(source=source)
    await asyncio.sleep(55)
    assert stall_reason(subscription) is None
    await asyncio.sleep(75)
    assert code in stall_reason(subscription)
    assert sum("no successful read" in line and code in line for line in log.messages) == 2
    reject(stage, code, ())
    await stage.until(1)
    assert stall_reason(subscription) is None


@EACH_SOURCE
@pytest.mark.parametrize("split", [False, True])
async def test_a_stuck_handler_is_reported(stage, source, split, log):
    release = asyncio.Event()
    numbers = [stage.put(str(number)) for number in range(1 if split else 9)]
    if split:
        stage.split()
    bounds = Bounds(channel_records=1, read_ahead_records=1)
    subscription = stage.start(lambda record: release.wait(), source=source, bounds=bounds)
    await asyncio.sleep(70)
    reason = stall_reason(subscription)
    release.set()
    assert ("its children wait" if split else "back-pressure") in reason
    assert numbers[0] in reason
    assert reason in log.text


@pytest.mark.parametrize("source", [Source.polling(1), Source.polling(200), FAN_OUT])
async def test_an_idle_shard_is_not_stalled(stage, source, log):
    subscription = stage.start(source=source)
    await asyncio.sleep(700)
    assert stall_reason(subscription) is None
    assert not log.messages


async def test_expired_credentials_are_reported_before_any_lease_is_held(stage, log):
    reject(stage, "ExpiredTokenException", ["DescribeStreamSummary"])
    stage.start()
    await asyncio.sleep(10)
    assert "ExpiredTokenException" in log.text


async def test_a_wrong_secret_key_ends_the_run(stage):
    message = "The request signature we calculated does not match the signature you provided."
    reject(stage, "InvalidSignatureException", ["DescribeStreamSummary"], message)
    with pytest.raises(KinesisRefused, match="does not match"):
        await asyncio.wait_for(stage.ended(stage.start()), 10)


@pytest.mark.parametrize("registered_again", [True, False])
def test_a_deregistered_consumer_is_looked_up_again(registered_again, log):
    async def scene(stage):
        stage.start(source=FAN_OUT)
        await asyncio.sleep(60)
        consumer = {"StreamARN": stream_arn(stage), "ConsumerName": "app"}
        stage.model.call("DeregisterStreamConsumer", consumer, wall_ms())
        if registered_again:
            stage.model.call("RegisterStreamConsumer", consumer, wall_ms())
        await asyncio.sleep(300)
        for number in range(20):
            stage.put(str(number), key=str(number))
        await stage.until(20)

    play(scene, shards=4)
    assert log.text.count("was deregistered") == 1


async def test_a_deleted_stream_is_not_mistaken_for_a_deregistered_consumer(stage):
    subscription = stage.start(source=FAN_OUT)
    await asyncio.sleep(10)
    stage.call("DeleteStream", EnforceConsumerDeletion=True)
    with pytest.raises(StreamNotFound):
        await asyncio.wait_for(stage.ended(subscription), 120)


async def test_a_takeover_that_fails_the_subscription_counts_as_an_eviction(stage):
    class TakenOver:
        def __init__(self, source):
            self.close = source.close

        async def next_event(self):
            await asyncio.sleep(5.1)
            raise KinesisRefused("ResourceInUseException", "taken over", "SubscribeToShard")

    stage.port.events = TakenOver
    subscription = stage.start(source=FAN_OUT, store=MemoryLeaseStore())
    with pytest.raises(ConsumerEvicted):
        await asyncio.wait_for(stage.ended(subscription), 60)


async def test_polling_names_the_stream_by_arn(stage):
    requests = {}
    stage.port.meddle = requests.__setitem__
    stage.start()
    await asyncio.sleep(3)
    assert requests["GetRecords"]["StreamARN"] == stream_arn(stage)


@pytest.mark.parametrize(("shards", "warnings"), [(None, 1), (1, 0)])
def test_a_stream_that_ignores_partition_keys_is_reported_once(shards, warnings, log):
    async def scene(stage):
        stage.start(source=Source.polling(5))
        await asyncio.sleep(200)

    play(scene, shards=shards)
    assert log.text.count("RecordDistributionStrategy AUTO") == warnings


@pytest.mark.parametrize("batches", [False, True])
async def test_a_hanging_handler_is_reported_although_reads_succeed(stage, batches, log):
    release = asyncio.Event()

    async def hang(_):
        await release.wait()

    number = stage.put("1")
    subscription = stage.start_batches(hang) if batches else stage.start(hang)
    await asyncio.sleep(290)
    assert stall_reason(subscription) is None
    await asyncio.sleep(90)
    assert number in (stall_reason(subscription) or "")
    assert sum("no progress" in line and number in line for line in log.messages) == 2
    release.set()
    await asyncio.sleep(0.1)
    assert stall_reason(subscription) is None


async def test_a_hanging_redrive_is_reported_with_the_shard_that_it_blocks(stage, log):
    async def fail_then_hang(record):
        if len(stage.seen) == 1:
            raise ValueError
        await asyncio.Future()

    lot = ParkingLot(consumer="app", store=MemoryParkingStore(owns=stage.store.owns))
    parked = stage.put("1")
    policy = FailurePolicy.park(lot, attempts=1)
    subscription = stage.start(fail_then_hang, source=FAN_OUT, on_failure=policy)
    await stage.until(2, within_s=90)
    blocked = stage.put("2", "other")
    await asyncio.sleep(320)
    assert blocked in (stall_reason(subscription) or "")
    assert any("redrive" in line and parked in line for line in log.messages)


@pytest.mark.parametrize("fails", [False, True], ids=["slow", "retried"])
async def test_a_handler_that_returns_is_not_reported_as_hanging(stage, fails, log):
    async def slow(record):
        await asyncio.sleep(100)
        if fails:
            raise ValueError

    for number in range(8):
        stage.put(str(number))
    stage.start(slow, source=FAN_OUT)
    await asyncio.sleep(700)
    assert len(stage.seen) > 5
    assert "no progress" not in log.text
