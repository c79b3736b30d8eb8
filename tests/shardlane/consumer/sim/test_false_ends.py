"""A response with neither a next position nor child shards does not end a shard by itself."""

import asyncio
import logging
from dataclasses import replace
from itertools import pairwise
from math import inf

import pytest

from shardlane.consumer import Position, Source
from shardlane.consumer.errors import KinesisRefused, StreamNotFound
from shardlane.consumer.leases import ENDED, HORIZON
from shardlane_lab.virtual_time import wall_ms
from tests.shardlane.consumer.sim.aggregates import aggregated
from tests.shardlane.consumer.sim.faulty_kinesis import false_end
from tests.shardlane.consumer.sim.stage import Port

FIRST, SECOND, THIRD = (f"shardId-{number:012d}" for number in range(3))
CAUSE = "named no child shard"


class FalseEnds(Port):
    """Turns the next ``count`` reads that ``matches`` selects into false ends."""

    def __init__(self, model):
        super().__init__(model)
        self.count = 0
        self.matches = lambda response: True
        self.is_empty = True
        self.sends_children = True
        self.ends_s = []

    async def call(self, operation, request):
        response = await super().call(operation, request)
        return self.changed(response) if operation == "GetRecords" else response

    async def subscribe(self, request):
        source = await super().subscribe(request)
        return ChangedEvents(source, self.changed)

    def changed(self, response):
        if self.count > 0 and self.matches(response):
            self.count -= 1
            self.ends_s.append(asyncio.get_running_loop().time())
            return false_end(response, is_empty=self.is_empty)
        return {x: response[x] for x in response if self.sends_children or x != "ChildShards"}


class ChangedEvents:
    def __init__(self, source, changed):
        self._source, self._changed, self.close = source, changed, source.close

    async def next_event(self):
        event = await self._source.next_event()
        return event and self._changed(event)


@pytest.fixture(params=[Source.polling(), Source.fan_out("app")], ids=["polling", "fan-out"])
def source(request):
    return request.param


@pytest.fixture
def log(caplog):
    caplog.set_level(logging.WARNING, "shardlane.consumer")
    return caplog


def faulty(stage, **settings):
    stage.port = FalseEnds(stage.model)
    vars(stage.port).update(settings)
    return stage.port


def has_records(response):
    return bool(response["Records"])


def numbers(count):
    return [str(number) for number in range(count)]


def hide_children(listing):
    return {**listing, "Shards": listing["Shards"][:1]}


@pytest.mark.parametrize("is_empty", [True, False])
async def test_open_shard_is_read_on_without_duplicates(stage, source, is_empty, log):
    port = faulty(stage, is_empty=is_empty, matches=has_records)
    subscription = stage.start(source=source)
    for number in range(40):
        port.count += number == 20
        stage.put(str(number))
        await asyncio.sleep(0.5)
    await asyncio.sleep(60)
    assert stage.data == numbers(40)
    stats = subscription.stats()
    assert (stats.lag_ms, stats.counters.read_errors, log.text) == (0, 1, "")
    assert not stage.rows[FIRST].is_ended


@pytest.mark.parametrize("start", ["latest", "timestamp"])
async def test_false_ends_before_the_first_record_skip_nothing(stage, source, start):
    port = faulty(stage, count=inf)
    stage.put("old")
    await asyncio.sleep(2)
    position = Position.latest() if start == "latest" else Position.timestamp(int(wall_ms()))
    stage.start(source=source, start=position)
    for number in range(30):
        stage.put(str(number))
        await asyncio.sleep(1)
    port.count = 0
    await asyncio.sleep(30)
    assert stage.data == numbers(30)


@pytest.mark.parametrize("is_empty", [True, False])
async def test_false_end_at_a_checkpoint_inside_an_aggregate(stage, source, is_empty):
    data = aggregated([("k", each.encode()) for each in numbers(4)])
    stage.call("PutRecord", PartitionKey="k", Data=data)
    first = stage.start(lambda _: asyncio.sleep(1), source=source)
    await stage.until(2)
    await stage.stop(first)
    assert stage.rows[FIRST].checkpoint.sub == 1
    stage.put("4")
    stage.split()
    stage.put("5")
    faulty(stage, count=1, is_empty=is_empty, matches=has_records, most_records=1)
    second = stage.start(source=source)
    await asyncio.sleep(60)
    assert (stage.data, second.stats().counters.gaps) == (numbers(6), 0)


@pytest.mark.parametrize(("count", "is_empty"), [(1, True), (1, False), (inf, False)])
async def test_closed_shard_keeps_its_backlog(stage, source, count, is_empty, monkeypatch):
    monkeypatch.setattr("shardlane_lab.kinesis.fan_out.EVENT_RECORDS", 2)
    faulty(stage, count=count, is_empty=is_empty, most_records=2)
    for number in range(12):
        if number == 10:
            stage.split()
        stage.put(str(number))
    stage.start(source=source)
    await asyncio.sleep(120)
    assert stage.data == numbers(12)
    assert stage.rows[FIRST].is_ended
    assert stage.rows[FIRST].children == {SECOND, THIRD}


async def test_false_end_with_records_does_not_confirm_an_earlier_one(stage):
    faulty(stage, count=3, is_empty=False, most_records=1)
    for data in numbers(5):
        stage.put(data)
    stage.split()
    stage.start()
    await asyncio.sleep(60)
    assert stage.data == numbers(5)


async def test_shard_that_is_briefly_not_found_needs_another_confirmation(stage):
    """The first and the fourth read are false ends, and the second returns records."""

    def fail_third_read(operation, request):
        if operation == "GetRecords" and port.calls[operation] == 3:
            raise KinesisRefused("ResourceNotFoundException", "no such shard", operation)

    port = faulty(stage, count=2, most_records=2, meddle=fail_third_read)
    port.matches = lambda response: port.calls["GetRecords"] in (1, 4)
    for number in range(6):
        stage.put(str(number))
    stage.split()
    stage.start()
    await asyncio.sleep(60)
    assert (stage.data, port.count) == (numbers(6), 0)


async def test_records_between_a_false_end_and_a_split_are_read(stage, source):
    """A listing that names a child says nothing about a read that preceded the split."""

    def split_after_third(response):
        if len(port.ends_s) == 2:
            stage.put("0")
            stage.split()
            stage.put("1")
        return True

    port = faulty(stage, count=inf, is_empty=False, matches=split_after_third)
    stage.start(source=source)
    await asyncio.sleep(120)
    assert stage.data == numbers(2)


@pytest.mark.parametrize("is_empty", [True, False])
async def test_lasting_false_ends_back_off_lag_and_warn(stage, source, is_empty, log):
    port = faulty(stage, is_empty=is_empty)
    subscription = stage.start(source=source)
    await asyncio.sleep(10)
    port.count = inf
    for number in range(200):
        stage.put(str(number))
        await asyncio.sleep(1)
        if number == 25:
            assert subscription.stats().lag_ms > 20_000
            assert CAUSE in log.text
    (shard,) = subscription.stats().shards
    assert shard.lag_ms > 195_000
    assert CAUSE in shard.stall_reason
    assert log.text.count("no successful read") == 3
    waits_s = [later - earlier for earlier, later in pairwise(port.ends_s)]
    assert min(waits_s) >= 1
    assert 10 <= waits_s[-1] < 11
    port.count = 0
    await asyncio.sleep(30)
    assert stage.data == numbers(200)
    assert subscription.stats().lag_ms == 0


async def test_empty_false_ends_do_not_count_as_having_caught_up(stage, source):
    """The stored time would hide that the shard's records expire unread."""
    faulty(stage, count=inf)
    stage.put("unread")
    stage.start(source=source)
    await asyncio.sleep(10)
    caught_up_ms = stage.rows[FIRST].caught_up_ms
    await asyncio.sleep(200)
    assert (stage.rows[FIRST].caught_up_ms, stage.rows[FIRST].is_ended) == (caught_up_ms, False)


async def test_false_end_is_retried_before_a_long_polling_interval_ends(stage):
    faulty(stage, count=1)
    stage.put("0")
    stage.start(source=Source.polling(300))
    await stage.until(1, within_s=10)


async def test_open_shard_is_read_on_while_listings_fail(stage, source):
    def throttle(operation, request):
        if operation == "ListShards":
            raise KinesisRefused("LimitExceededException", "slow down", operation)

    port = faulty(stage)
    stage.start(source=source)
    await asyncio.sleep(10)
    port.count, port.meddle = 2, throttle
    stage.put("0")
    await stage.until(1)


async def test_server_without_child_shards_splits_and_merges(stage, source, log):
    faulty(stage, sends_children=False)
    subscription = stage.start(source=source)
    for number in range(120):
        if number == 40:
            stage.split()
        if number == 80:
            stage.merge(SECOND, THIRD)
        stage.put(str(number))
        await asyncio.sleep(0.5)
    await asyncio.sleep(5)
    assert stage.data == numbers(120)
    stats = subscription.stats()
    assert (stats.counters.shards_ended, stats.lag_ms, log.text) == (3, 0, "")


@pytest.mark.parametrize("sends_children", [True, False])
async def test_listing_that_is_out_of_date_delays_only_an_end_without_children(
    stage, source, sends_children
):
    port = faulty(stage, sends_children=sends_children, listing=hide_children)
    stage.put("0")
    stage.split()
    stage.put("1")
    stage.start(source=source)
    await asyncio.sleep(30)
    assert stage.rows[FIRST].is_ended is sends_children
    port.listing = dict
    await stage.until(2, within_s=30)
    assert stage.data == numbers(2)


async def test_shard_that_expires_during_false_ends_is_a_gap(stage, source):
    def expire(operation, request):
        if request.get("ShardId") == FIRST:
            raise KinesisRefused("ResourceNotFoundException", "no such shard", operation)

    port = faulty(stage, count=inf)
    subscription = stage.start(source=source)
    await asyncio.sleep(20)
    stage.split()
    stage.put("child")
    port.count, port.meddle = 0, expire
    port.listing = lambda listing: {**listing, "Shards": listing["Shards"][1:]}
    await stage.until(1)
    assert subscription.stats().counters.gaps == 1


async def test_stream_that_is_deleted_during_false_ends_ends_the_run(stage, source):
    faulty(stage, count=inf)
    subscription = stage.start(source=source)
    await asyncio.sleep(20)
    stage.call("DeleteStream", EnforceConsumerDeletion=True)
    with pytest.raises(StreamNotFound):
        await asyncio.wait_for(stage.ended(subscription), 30)


async def test_stored_end_of_an_open_shard_stays_until_its_checkpoint_is_moved(stage):
    """The operations page prescribes this repair for a lease that an earlier release wrote."""
    stage.put("0")
    first = stage.start()
    await stage.until(1)
    await stage.stop(first)
    stage.table.rows[FIRST] = replace(stage.rows[FIRST], checkpoint=ENDED)
    stage.put("1")
    await asyncio.sleep(5)
    stage.start(start=Position.latest())
    await asyncio.sleep(200)
    assert stage.data == ["0"]
    stage.table.rows[FIRST] = replace(stage.rows[FIRST], checkpoint=HORIZON)
    await stage.until(3, within_s=5)
    assert stage.data == ["0", "0", "1"]


async def test_stop_during_false_ends_stores_the_last_record(stage, source):
    faulty(stage, count=inf, is_empty=False)
    number = stage.put("0")
    subscription = stage.start(source=source)
    await asyncio.sleep(30)
    assert (await asyncio.wait_for(stage.stop(subscription), 1)).is_clean
    assert (stage.rows[FIRST].checkpoint.value, stage.rows[FIRST].owner) == (number, None)
