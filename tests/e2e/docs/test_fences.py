"""Runs the worker guide's fenced handler, as printed, in real subscriptions on SQLite."""

import asyncio
import json
from functools import partial

import pytest
from sqlalchemy import NullPool, create_engine, text

from shardlane.consumer import Source
from tests.e2e.docs.blocks import named
from tests.shardlane.consumer.sim.parking_setup import policy_of
from tests.shardlane.consumer.sim.stage import SharedMemoryStore, play

POLICIES = pytest.mark.parametrize("policy", ["stop", "park"])
pytestmark = pytest.mark.parametrize(
    "source", [Source.polling(), Source.fan_out("billing")], ids=["polling", "fan-out"]
)


class Shop:
    """The printed handler, with a table that lists the versions in the order of their commits."""

    def __init__(self, url):
        self.engine, self.failing = create_engine(url, poolclass=NullPool), set()
        self.names = {"engine": self.engine, "save_order": self._save_order}
        printed = named("fenced-handler").text
        exec(printed, self.names)
        self.execute(next(line[2:] for line in printed.splitlines() if line.startswith("# create")))
        self.execute("create table saved (position integer, version integer)")

    def execute(self, statement):
        with self.engine.begin() as connection:
            result = connection.execute(text(statement))
            return result.scalars().all() if result.returns_rows else None

    @property
    def committed(self):
        return self.execute("select version from saved order by position")

    async def handle(self, record):
        self.names["handle"](record)

    def _save_order(self, connection, order):
        connection.execute(text("insert into saved select count(*), :version from saved"), order)
        if order["version"] in self.failing:
            raise ValueError("no currency")


@pytest.fixture
def shop(tmp_path):
    return Shop(f"sqlite:///{tmp_path}/shop.db")


async def send(stage, version):
    stage.put(json.dumps({"version": version}), "alice")
    await asyncio.sleep(20)


async def restarted(stage, shop, policy, source):
    """Commit versions 1 and 2 under two owners. Return the second, and a function to start more."""
    start = partial(stage.start, shop.handle, source=source, on_failure=policy_of(stage, policy))
    first = start()
    await send(stage, 1)
    await stage.stop(first)
    second = start()
    await send(stage, 2)
    return second, start


@POLICIES
def test_updates_continue_after_restarts_a_split_and_a_merge(shop, policy, source):
    async def scene(stage):
        worker, start = await restarted(stage, shop, policy, source)
        stage.split()
        await send(stage, 3)
        assert (await stage.stop(worker)).counters.failures == 0
        worker = start()
        await send(stage, 4)
        stage.merge("shardId-000000000001", "shardId-000000000002")
        await send(stage, 5)
        await send(stage, 6)
        assert worker.stats().counters.failures == 0

    play(scene)
    assert shop.committed == [1, 2, 3, 4, 5, 6]


def test_redriven_records_are_accepted_and_keep_the_stored_fence(shop, source):
    async def scene(stage):
        worker, _ = await restarted(stage, shop, "park", source)
        fences = shop.execute("select fence from fences")
        shop.failing.add(3)
        await send(stage, 3)
        await send(stage, 4)
        assert shop.committed == [1, 2]
        shop.failing.clear()
        await worker.redrive(["alice"])
        assert shop.execute("select fence from fences") == fences
        await send(stage, 5)

    play(scene)
    assert shop.committed == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("splits", [False, True])
@pytest.mark.parametrize(
    ("policy", "failing", "expected"),
    [("stop", set(), [1, 2]), ("park", set(), [1, 2]), ("park", {1}, [1, 2, 1])],
)
def test_a_stale_write_is_rejected_unless_its_record_was_redriven(
    shop, source, splits, policy, failing, expected
):
    async def scene(stage):
        stale = []

        async def hang(record):
            stale.append(record)
            await asyncio.Event().wait()

        start = partial(stage.start, source=source, on_failure=policy_of(stage, policy))
        first = start(hang)
        await send(stage, 1)
        await stage.kill(first)
        shop.failing |= failing
        second = start(shop.handle)
        if splits:
            stage.split()
        await send(stage, 2)
        if failing:
            shop.failing.clear()
            await second.redrive(["alice"])
            await shop.handle(*stale)
        else:
            with pytest.raises(RuntimeError, match="fence"):
                await shop.handle(*stale)

    play(scene)
    assert shop.committed == expected


def test_a_new_lease_table_needs_a_reset(shop, source):
    async def scene(stage):
        worker, start = await restarted(stage, shop, "stop", source)
        await stage.stop(worker)
        start(store=SharedMemoryStore())
        await send(stage, 3)
        assert shop.committed == [1, 2]
        shop.execute("delete from fences")
        await send(stage, 4)

    play(scene)
    assert shop.committed == [1, 2, 1, 2, 3, 4]
