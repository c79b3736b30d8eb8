"""A fleet divides many shards evenly and with few handovers, also together with release 0.6."""

import asyncio
import dataclasses
from collections import Counter
from random import Random

import pytest

from bench.fleet import measure, scenarios
from shardlane.consumer import Source, by_key, errors, workers
from shardlane.consumer.leases import model
from shardlane_lab.virtual_time import run_virtual, wall_ms
from tests.shardlane.consumer.sim.batch_sink import Sink
from tests.shardlane.consumer.sim.stage import STREAM, play
from tests.shardlane.parking.released_code import released

RELEASE = "566388c"
RARELY = Source.polling(2)


@pytest.mark.parametrize("scenario", scenarios(4), ids=lambda each: each.title)
def test_a_fleet_balances_within_20_seconds_and_then_moves_no_lease(scenario):
    figures = run_virtual(measure(scenario, shards=60, seed=1))
    assert figures.even_after_s < 20
    assert figures.moves <= 1.4 * scenario.min_moves(60)
    assert figures.later_moves == 0


def loads(stage):
    return sorted(Counter(row.holder for row in stage.rows.values()).values())


@pytest.mark.parametrize("batches", [False, True])
def test_many_shards_with_a_backlog_are_handed_over_at_once_without_repeats(batches):
    def start(stage, sink):
        if batches:
            return stage.start_batches(sink.handle, size=4, workers=4)
        return stage.start(lambda record: sink.handle([record]), workers(8, by_key), source=RARELY)

    async def scene(stage):
        sink = Sink(stage, [number % 240 for number in range(960)], 24, lambda: 0.5)
        start(stage, sink)
        await asyncio.sleep(5)
        for _ in range(3):
            start(stage, sink)
        await asyncio.sleep(20)
        assert loads(stage) == [6] * 4
        sink.call_s = lambda: 0.001
        await asyncio.sleep(2)
        sink.assert_complete_and_ordered()
        assert set(sink.effects.values()) == {1}

    play(scene, shards=24)


def converted(value, module):
    """Return a lease, or another value of the lease model, with the classes of ``module``."""
    if isinstance(value, list):
        return [converted(each, module) for each in value]
    if not dataclasses.is_dataclass(value):
        return value
    fields = {x.name: converted(getattr(value, x.name), module) for x in dataclasses.fields(value)}
    return getattr(module, type(value).__name__)(**fields)


class ReleasedServices:
    """The stage's lease table and stream, with the classes that the release expects."""

    is_shared = True
    service_ms = staticmethod(wall_ms)

    def __init__(self, stage):
        self._stage = stage

    async def open(self, stream, answer_s):
        self._table = await self._stage.store.open(stream)
        return self

    async def close(self):
        pass

    async def call(self, operation, request):
        try:
            return await self._stage.port.call(operation, request)
        except errors.KinesisRefused as error:
            refused = released(RELEASE, "consumer.errors").KinesisRefused
            raise refused(error.code, str(error), operation) from error

    def __getattr__(self, operation):
        async def request(*arguments):
            answer = await getattr(self._table, operation)(*converted(list(arguments), model))
            return converted(answer, released(RELEASE, "consumer.leases.model"))

        return request


def start_released(stage, handler, name):
    old, services = released(RELEASE, "consumer"), ReleasedServices(stage)
    environment = released(RELEASE, "consumer.config").Environment(
        lambda: f"shardlane/{name}", wall_ms, Random(name), has_threads=False
    )
    subscription = old.Subscription(
        STREAM,
        source=old.Source.polling(2),
        leases=services,
        kinesis=services,
        start=old.Position.horizon(),
        tuning=old.Tuning(environment=environment),
    )
    run = subscription.run(handler, old.workers(8, old.by_key))
    stage.adopt(subscription, run)
    return subscription


@pytest.mark.long("it runs an earlier release from the Git history")
@pytest.mark.parametrize("releases", ["old new new new", "new old new old", "old old new new"])
def test_workers_of_two_releases_share_a_backlog_evenly_and_without_repeats(releases):
    async def scene(stage):
        sink, fleet = Sink(stage, [number % 160 for number in range(640)], 16, lambda: 0.5), []

        async def handle_one(record):
            await sink.handle([record])

        for number, release in enumerate(releases.split()):
            if release == "old":
                fleet.append(start_released(stage, handle_one, f"old{number}"))
            else:
                fleet.append(stage.start(handle_one, workers(8, by_key), source=RARELY))
            await asyncio.sleep(3)
        await asyncio.sleep(30)
        assert loads(stage) == [4] * 4
        holders = {name: row.owner for name, row in stage.rows.items()}
        await asyncio.sleep(15)
        assert {name: row.owner for name, row in stage.rows.items()} == holders
        sink.assert_complete_and_ordered()
        assert set(sink.effects.values()) == {1}
        assert [each.stats().counters.leases_lost for each in fleet] == [0] * 4

    play(scene, shards=16)
