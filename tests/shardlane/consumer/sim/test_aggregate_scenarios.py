"""Aggregates with mixed keys, unusual hash keys, and the optional hash range filter."""

import asyncio
import json
import logging
from hashlib import md5

import pytest

from shardlane.consumer import Bounds, EmbeddedMetricStats, by_key, workers
from tests.shardlane.consumer.sim.stage import play
from tests.support.packed import field, number_field, packed, sealed

KEYS = [f"key-{number}" for number in range(40)]


def put_mixed(stage):
    """Write ten aggregates, each with every key, to the first shard."""
    for number in range(10):
        data = packed([(key, b"%d" % number) for key in KEYS])
        stage.call("PutRecord", PartitionKey="outer", ExplicitHashKey="0", Data=data)


def test_mixed_keys_are_all_delivered_in_the_order_of_their_shard():
    async def scene(stage):
        put_mixed(stage)
        stage.start(plan=workers(4, by_key))
        await stage.until(400)
        for key in KEYS:
            assert [int(each.data) for each in stage.seen if each.key == key] == list(range(10))

    play(scene, shards=4)


def test_the_filter_logs_and_counts_what_it_discards(caplog):
    caplog.set_level(logging.WARNING, "shardlane.consumer.deaggregation")
    inside, lines = {key for key in KEYS if md5(key.encode()).digest()[0] < 64}, []

    async def scene(stage):
        put_mixed(stage)
        sink = EmbeddedMetricStats("orders", "app", write=lines.append)
        stage.start(filter_by_hash_range=True, report_to=sink)
        await asyncio.sleep(5)
        assert {each.key for each in stage.seen} == inside

    play(scene, shards=4)
    assert json.loads(lines[0])["RecordsOutsideRange"] == 400 - 10 * len(inside)
    assert caplog.text.count("filter_by_hash_range discarded") == 1


@pytest.mark.parametrize("filters", [False, True])
@pytest.mark.parametrize("hash_key", [b"", b"abc", b"-1", b"9" * 50, b"9" * 5_000], ids=len)
async def test_a_record_with_an_invalid_hash_key_is_delivered(stage, hash_key, filters):
    record = number_field(1, 0) + number_field(2, 0) + field(3, b"inner")
    data = sealed(field(1, b"") + field(2, hash_key) + field(3, record))
    stage.call("PutRecord", PartitionKey="k", Data=data)
    stage.put("next")
    stage.start(filter_by_hash_range=filters)
    await stage.until(2)
    assert stage.data == ["inner", "next"]


async def test_reading_continues_after_more_envelope_bytes_than_the_budget(stage):
    stage.start(bounds=Bounds(read_ahead_bytes=1_000))
    for round_ in range(1, 4):
        put_mixed(stage)
        await stage.until(400 * round_)
    assert len(stage.seen) == 1_200
