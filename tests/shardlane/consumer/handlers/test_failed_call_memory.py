"""The variables of a failed call are freed with its record, without the garbage collector."""

import asyncio
import weakref

import pytest

from shardlane import Backoff, FailurePolicy, ParkingLot, PartialFailure
from shardlane.consumer import LeaseTimings, Position, Tuning
from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.consumer.realtime import Stream, running, wall_ms
from tests.support.row_locks import Database

pytestmark = pytest.mark.usefixtures("without_collector")

EACH_KIND = pytest.mark.parametrize("kind", ["thread", "async", "batch", "async batch"])
NO_WAIT = Backoff(0, 1, 0)
TUNING = Tuning(timings=LeaseTimings(ttl_s=600, scan_s=0.01, checkpoint_s=0))


class Variable:
    """Stands for a large object in a handler."""


class Calls:
    """Fails for the record ``bad``, and follows the variable of each failed call."""

    def __init__(self, failures=float("inf"), error=lambda records: ValueError()):
        self.failures, self.error = failures, error
        self.variables, self.handled = [], []

    def handle(self, argument):
        records = argument if isinstance(argument, list) else [argument]
        if len(self.variables) < self.failures and any(x.data == b"bad" for x in records):
            variable = Variable()
            self.variables.append(weakref.ref(variable))
            raise self.error(records)
        self.handled += [each.data for each in records]

    async def handle_async(self, argument):
        self.handle(argument)

    def run(self, subscription, kind):
        handler = self.handle_async if "async" in kind else self.handle
        if "batch" in kind:
            return subscription.run_batches(handler, wait_ms=0)
        return subscription.run(handler)

    @property
    def surviving(self):
        assert self.variables
        return sum(each() is not None for each in self.variables)


def lot():
    return ParkingLot(consumer="app", store=MemoryParkingStore())


def surviving(calls, kind, then=None, **settings):
    """Consume a bad record between two others. Count its variables while the worker is idle."""
    stream = Stream()
    for key in ("a", "bad", "c"):
        last = stream.put(key.encode(), key)["SequenceNumber"]
    subscription = stream.subscription(tuning=TUNING, **settings)

    def has_checkpointed():
        return [each.checkpoint for each in subscription.stats().shards] == [last]

    async def main():
        async with running(subscription, calls.run(subscription, kind)) as until:
            await (then(subscription, until) if then else until(has_checkpointed))
            return await settled_count(calls)

    return asyncio.run(main())


async def settled_count(calls):
    """Another thread may be about to drop its last reference."""
    for _ in range(6_000):
        if not calls.surviving:
            break
        await asyncio.sleep(0.01)
    return calls.surviving


@EACH_KIND
@pytest.mark.parametrize("error", [ValueError, ConnectionError, SystemExit])
def test_call_is_freed_after_a_successful_retry(kind, error):
    calls = Calls(failures=3, error=lambda records: error())
    assert surviving(calls, kind, on_failure=FailurePolicy.stop(2, NO_WAIT)) == 0
    assert b"bad" in calls.handled


@EACH_KIND
@pytest.mark.parametrize("action", ["park", "drop"])
def test_call_is_freed_after_its_record_was_given_up(kind, action):
    park, drop = FailurePolicy.park(lot(), 2, NO_WAIT), FailurePolicy.drop(2, NO_WAIT)
    assert surviving(Calls(), kind, on_failure=park if action == "park" else drop) == 0


@pytest.mark.parametrize("kind", ["batch", "async batch"])
def test_call_is_freed_after_a_partial_failure(kind):
    def partial(records):
        return PartialFailure({[each.data for each in records].index(b"bad"): ValueError()})

    assert surviving(Calls(error=partial), kind, on_failure=FailurePolicy.drop(2, NO_WAIT)) == 0


@EACH_KIND
def test_call_is_freed_after_its_record_was_abandoned(kind):
    async def seek_past_it(subscription, until):
        await until(lambda: subscription.stats().held)
        await subscription.seek(Position.timestamp(round(wall_ms())))

    policy = FailurePolicy.stop(1, Backoff(3_600_000, 1, 3_600_000))
    assert surviving(Calls(), kind, seek_past_it, on_failure=policy) == 0


@EACH_KIND
def test_call_is_freed_after_a_redrive_failed(kind):
    async def redrive(subscription, until):
        await until(lambda: subscription.stats().counters.parked)
        before = len(calls.variables)
        await subscription.redrive(["bad"])
        assert len(calls.variables) > before

    calls = Calls()
    assert surviving(calls, kind, redrive, on_failure=FailurePolicy.park(lot(), 1, NO_WAIT)) == 0


@EACH_KIND
def test_failed_key_function_is_freed(kind):
    def key(record):
        keys.handle(record)
        return "order"

    keys = Calls()
    keys.run = Calls(failures=0).run
    assert surviving(keys, kind, key=key, on_failure=FailurePolicy.drop(1, NO_WAIT)) == 0


def commit_through(database, handler, kind, keys, **settings):
    """Consume the keys from four shards, and return the blocked and committed keys."""
    stream = Stream(4)
    for number, key in enumerate(keys):
        stream.put(b"x", key, number % 4)
    subscription = stream.subscription(tuning=TUNING, **settings)

    async def main():
        run = (
            subscription.run_batches(handler, wait_ms=0)
            if "batch" in kind
            else subscription.run(handler)
        )
        async with running(subscription, run) as until:
            await until(lambda: database.blocked or len(database.committed) == len(keys))

    asyncio.run(main())
    return database.blocked, sorted(database.committed)


@EACH_KIND
@pytest.mark.parametrize("error", [ValueError, ConnectionError])
def test_call_is_freed_before_its_retry(kind, error):
    database = Database({key: [error] * 2 for key in "cf"}, lock_timeout_s=60)
    policy = FailurePolicy.stop(1, NO_WAIT)
    handler = database.write_async if "async" in kind else database.write
    result = commit_through(database, handler, kind, "abcdef", on_failure=policy)
    assert result == ([], list("abcdef"))


@pytest.mark.parametrize("kind", ["async", "async batch"])
def test_call_that_failed_in_a_child_task_is_freed_before_its_retry(kind):
    database = Database({"a": [ValueError]})
    assert commit_through(database, database.write_in_child_task, kind, "a") == ([], ["a"])
