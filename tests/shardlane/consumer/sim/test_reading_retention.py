"""Records that expire unread are reported, and idle shards are not."""

import asyncio
import logging
from dataclasses import replace

import pytest

from shardlane.consumer import Bounds, LeaseTimings, Source

HOUR = 3_600
SHARD = "shardId-000000000000"
EACH_SOURCE = pytest.mark.parametrize(
    "source", [Source.polling(), Source.fan_out("app")], ids=["polling", "fan-out"]
)
SLOW = {
    "source": Source.polling(100),
    "timings": LeaseTimings(ttl_s=900, scan_s=300, listing_s=3_000),
}
"""Keeps a simulated day cheap."""


async def gaps_in_run(stage, seconds=20, **settings):
    subscription = stage.start(**settings)
    await asyncio.sleep(seconds)
    return (await stage.stop(subscription)).counters.gaps


def forget_stored_time(stage):
    """The KCL and earlier releases do not store it."""
    stage.table.rows[SHARD] = replace(stage.rows[SHARD], caught_up_ms=None)


@EACH_SOURCE
@pytest.mark.parametrize("lease", ["checkpointed", "foreign", "new", "closed"])
@pytest.mark.parametrize("hours", [23, 25])
async def test_a_restart_reports_what_expired_meanwhile(stage, source, lease, hours, caplog):
    caplog.set_level(logging.ERROR, "shardlane.consumer")
    if lease != "new":
        stage.put("first")
    assert await gaps_in_run(stage, source=source) == 0
    stage.put("unread")
    if lease == "foreign":
        forget_stored_time(stage)
    if lease == "closed":
        stage.split()
    await asyncio.sleep(hours * HOUR)
    stage.put("last")
    expired = hours > 24
    assert await gaps_in_run(stage, source=source) == expired
    assert ("records may have been lost" in caplog.text) == expired
    assert ("unread" not in stage.data) == expired
    assert stage.data[-1] == "last"


@EACH_SOURCE
async def test_an_idle_shard_whose_checkpointed_record_expired_has_no_gap(stage, source):
    stage.put("first")
    assert await gaps_in_run(stage, 26 * HOUR, **SLOW) == 0
    stage.put("last")
    assert await gaps_in_run(stage, source=source) == 0
    assert stage.data == ["first", "last"]


async def test_a_gap_is_not_reported_again_by_the_next_owner(stage):
    stage.put("first")
    await gaps_in_run(stage)
    await asyncio.sleep(25 * HOUR)
    assert [await gaps_in_run(stage), await gaps_in_run(stage)] == [1, 0]


async def test_extended_retention_is_respected(stage):
    stage.call("IncreaseStreamRetentionPeriod", RetentionPeriodHours=48)
    await gaps_in_run(stage)
    await asyncio.sleep(30 * HOUR)
    assert await gaps_in_run(stage) == 0


async def test_a_record_that_was_read_but_never_settled_counts_as_a_gap(stage):
    stage.put("stuck")
    await gaps_in_run(stage, 25 * HOUR, handler=lambda record: asyncio.Event().wait(), **SLOW)
    assert await gaps_in_run(stage) == 1


async def test_records_that_expire_during_back_pressure_are_reported(stage):
    release = asyncio.Event()
    for number in range(9):
        stage.put(str(number))
    bounds = Bounds(channel_records=1, read_ahead_records=1)
    subscription = stage.start(lambda record: release.wait(), bounds=bounds, **SLOW)
    await stage.until(1)
    stage.put("unread")
    await asyncio.sleep(25 * HOUR)
    release.set()
    await asyncio.sleep(600)
    assert "unread" not in stage.data
    assert subscription.stats().counters.gaps == 1
