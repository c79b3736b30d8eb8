"""A call that hangs ends its process, and the next owner decides about its records."""

import asyncio
import logging
from itertools import pairwise

import pytest

from shardlane import FailurePolicy, Park, ParkingLot
from shardlane.clock import SystemClock
from shardlane.consumer import Source, Subscription, by_key, workers
from shardlane.consumer.parking.redrive_lock import end_redrive_pause
from shardlane.errors import HandlerTimeout, SettingsError
from shardlane.parking.editing import open_lot
from shardlane.parking.operations import make_due
from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.consumer.sim.scenario_steps import put
from tests.shardlane.consumer.sim.stage import play
from tests.support.entries import SHARD


class Service:
    """A handler, with a supervisor that starts a new process after each timeout."""

    def __init__(self, stage, hangs, *, exits=True):
        self.stage, self.hangs, self.exits = stage, hangs, exits
        self.store = MemoryParkingStore(owns=stage.store.owns)
        self.policy = FailurePolicy.park(ParkingLot(consumer="app", store=self.store))
        self.written, self.timeouts, self.supervisors = [], [], []
        self.unblocked = asyncio.Event()

    @property
    def parked(self):
        return {each.key: each for each in self.store.keys("app")}

    def start(self, count=1, *, batch=None):
        self.supervisors.append(asyncio.create_task(self._supervise(count, batch)))

    async def _supervise(self, count, batch):
        settings = {"on_failure": self.policy, "handler_timeout_s": 10, "source": Source.polling(2)}
        hung = []

        async def handle(given):
            numbers = [int(each.data) for each in (given if batch else [given])]
            if any(map(self.hangs, numbers)):
                hung.append(asyncio.current_task())
                await self.unblocked.wait()
            self.written += numbers

        while True:
            if batch:
                self.subscription = self.stage.start_batches(
                    handle, size=batch, workers=count, **settings
                )
            else:
                self.subscription = self.stage.start(handle, workers(count, by_key), **settings)
            try:
                return await self.stage.ended(self.subscription)
            except HandlerTimeout:
                self.timeouts.append(asyncio.get_running_loop().time())
            while self.exits and hung:
                hung.pop().cancel()


async def test_a_slow_call_is_logged_once_with_its_position_and_stack(stage, caplog):
    async def query_database():
        await asyncio.sleep(200)

    number = stage.put("secret", "alice")
    with caplog.at_level(logging.WARNING, "shardlane.consumer"):
        subscription = stage.start(lambda record: query_database())
        await asyncio.sleep(58)
        assert not caplog.messages
        await asyncio.sleep(120)
    (message,) = caplog.messages
    assert f"{SHARD}: record {number}: the handler has been running for 6" in message
    assert "in query_database" in message
    assert "secret" not in message
    assert "alice" not in message
    assert subscription.health()


async def test_many_calls_below_the_limit_and_an_open_batch_do_not_time_out(stage):
    async def handle(records):
        await asyncio.sleep(9.9)

    put(stage, 11)
    subscription = stage.start_batches(handle, size=2, wait_ms=30_000, handler_timeout_s=10)
    await asyncio.sleep(100)
    assert (await stage.stop(subscription)).counters.handled == 11


async def test_a_timeout_releases_the_shard_without_interrupting_or_dropping(stage):
    async def handle(record):
        if record.text() == "2":
            await asyncio.sleep(20)
            lease_lost.append(record.lease_lost)
            raise ValueError

    numbers, lease_lost = put(stage, 5), []
    subscription = stage.start(handle, on_failure=FailurePolicy.drop(), handler_timeout_s=10)
    with pytest.raises(HandlerTimeout, match="did not return within 10 s"):
        await stage.ended(subscription)
    assert numbers[2] in subscription.health().reason
    assert not subscription.health()
    await asyncio.sleep(30)
    assert (stage.rows[SHARD].checkpoint.value, stage.rows[SHARD].owner) == (numbers[1], None)
    assert (lease_lost, stage.data) == ([True], ["0", "1", "2"])


@pytest.mark.parametrize(
    ("count", "batch", "bad", "timeouts"),
    [
        (8, None, 50, 1),
        (1, None, 50, 1),
        (1, None, 0, 2),
        (1, 100, 50, 2),
        (1, 300, 50, 3),
        (4, 100, 50, 2),
    ],
)
@pytest.mark.parametrize("drops", [False, True])
async def test_a_hung_record_is_parked_with_its_stack(stage, count, batch, bad, timeouts, drops):
    service, numbers = Service(stage, lambda number: number == bad), put(stage, 300)
    if drops:
        service.policy = {Exception: FailurePolicy.drop(), Park: service.policy}
    service.start(count, batch=batch)
    await asyncio.sleep(70)
    assert set(service.written) == set(range(300)) - {bad}
    assert len(service.timeouts) == timeouts
    (key,) = service.parked.values()
    assert (key.key, key.error_class) == (f"key-{bad}", "HandlerTimeout")
    assert "self.unblocked.wait()" in service.store.parked("app", key.key_hash, 1)[0].traceback
    assert stage.rows[SHARD].checkpoint.value == numbers[-1]
    assert service.store.keys("app", None, "#") == [key]  # The note is gone.


@pytest.mark.parametrize(
    ("count", "batch", "after_crash"),
    [(1, None, False), (4, None, True), (1, 10, False), (4, 10, True)],
)
async def test_records_wait_in_the_stream_while_every_call_hangs(stage, count, batch, after_crash):
    if after_crash:
        crashing = stage.start()
        await asyncio.sleep(3)
        await stage.kill(crashing)
    service = Service(stage, lambda number: True)
    for number in range(12):
        stage.put(str(number), f"key-{number % 3}")
    service.start(count, batch=batch)
    await asyncio.sleep(300)
    assert len(service.timeouts) > 10
    service.hangs = lambda number: False
    await asyncio.sleep(30)
    assert not service.parked
    for key in range(3):
        assert [x for x in service.written if x % 3 == key] == list(range(key, 12, 3))


async def test_a_key_is_not_redriven_while_its_old_call_runs(stage):
    service = Service(stage, lambda number: number == 1 and not service.timeouts, exits=False)
    put(stage, 3)
    stage.put("3", "key-1")
    service.start()
    await asyncio.sleep(600)
    await service.subscription.redrive(["key-1"])
    assert service.written == [0, 2]
    service.unblocked.set()
    await asyncio.sleep(180)
    assert service.written == [0, 2, 1, 1, 3]


async def test_a_record_that_fails_beside_its_old_call_is_parked_with_a_hold(stage):
    def hangs(number):
        if service.timeouts:
            raise Park("the old call has locked the row")
        return True

    service = Service(stage, hangs, exits=False)
    put(stage, 1)
    service.start()
    await stage.until(2)
    await asyncio.sleep(0.1)
    await service.subscription.redrive(["key-0"])
    assert (list(service.parked), stage.data) == (["key-0"], ["0", "0"])


@pytest.mark.parametrize(
    ("reason", "ended"), [("HandlerTimeout: hung", 1), ("ValueError: invalid", 2)]
)
def test_automatic_redrives_end_one_process_in_15_minutes(reason, ended):
    def park(number):
        raise Park(reason)

    async def scene(stage):
        service = Service(stage, park)
        put(stage, 12)
        for _ in range(3):
            service.start(2)
        await asyncio.sleep(30)
        assert len(service.parked) == 12
        service.hangs = lambda number: True
        await asyncio.sleep(1_200)
        assert len(service.timeouts) == ended
        assert all(later - earlier >= 900 for earlier, later in pairwise(service.timeouts))
        assert len(service.parked) == 12

    play(scene, shards=3)


async def test_hung_keys_recover_within_two_minutes_of_a_manual_redrive(stage):
    service = Service(stage, lambda number: number in (1, 3))
    put(stage, 5)
    service.start()
    await asyncio.sleep(200)
    lot = open_lot(service.store, "app", SystemClock())
    assert lot.look_up(()).notes
    await stage.stop(service.subscription)
    fixed = stage.start(on_failure=service.policy, handler_timeout_s=600)
    for key in service.parked.values():  # These are the requests of `shardlane redrive --all`.
        assert make_due(service.store, key)
    end_redrive_pause(lot)
    await asyncio.sleep(120)
    assert fixed.stats().counters.redriven == 2


@pytest.mark.parametrize(
    ("value", "message"),
    [(5, "requires a lease table"), (0, "greater than 0"), ("5", "must be a number")],
)
def test_the_timeout_is_validated(value, message):
    with pytest.raises(SettingsError, match=message):
        Subscription("orders", handler_timeout_s=value)


async def test_a_hung_record_is_attempted_again_if_no_new_key_may_be_parked(stage):
    service = Service(stage, lambda number: number == 2 and not service.timeouts)
    lot = ParkingLot(consumer="app", store=service.store)
    service.policy = FailurePolicy.park(lot, max_new_keys=0)
    put(stage, 10)
    service.start(8)
    await asyncio.sleep(70)
    assert (len(service.timeouts), set(service.written), service.parked) == (1, set(range(10)), {})
