"""Batch calls follow the shared failure rules."""

import asyncio
import logging
from collections import defaultdict
from random import Random

import pytest

from shardlane import FailurePolicy, Outage, PartialFailure
from shardlane.consumer import Subscription, workers
from shardlane.errors import SettingsError
from tests.shardlane.consumer.sim.batch_sink import numbers_of
from tests.shardlane.consumer.sim.parking_setup import policy_of
from tests.shardlane.consumer.sim.scenario_steps import put
from tests.support.entries import SHARD


@pytest.mark.parametrize("policy", ["stop", "park", "drop"])
async def test_a_sink_that_is_down_gets_few_calls_and_loses_nothing(stage, policy):
    calls, written, is_down = [], [], True

    async def handle(records):
        calls.append(len(records))
        if is_down:
            raise ConnectionError
        written.extend(numbers_of(records))

    put(stage, 300)
    subscription = stage.start_batches(handle, on_failure=policy_of(stage, policy))
    await asyncio.sleep(14)
    assert set(calls) == {100}
    assert subscription.stats().held
    for _ in range(3):
        calls.clear()
        await asyncio.sleep(60)
        assert len(calls) < 200
    assert subscription.health()
    is_down = False
    await asyncio.sleep(400 if policy == "park" else 12)
    assert sorted(written) == list(range(300))


@pytest.mark.parametrize("policy", ["stop", "park"])
@pytest.mark.parametrize("bad", [{0}, {57}, {0, 1, 99}, set(range(5, 900, 100))], ids=len)
async def test_a_record_that_looks_like_an_outage_blocks_only_its_key(stage, policy, bad):
    async def handle(records):
        if bad.intersection(numbers_of(records)):
            raise TimeoutError
        written.extend(numbers_of(records))

    written = []
    put(stage, 900)
    subscription = stage.start_batches(handle, on_failure=policy_of(stage, policy))
    await asyncio.sleep(45)
    assert sorted(written) == sorted(set(range(900)) - bad)
    assert subscription.stats().counters.parked == (len(bad) if policy == "park" else 0)


async def test_a_sink_that_throttles_every_record_gets_few_calls(stage):
    async def handle(records):
        calls.append(len(records))
        raise PartialFailure(dict.fromkeys(range(len(records)), Outage("throttled")))

    calls = []
    subscription = stage.start_batches(handle, size=10)
    for number in range(200):
        stage.put(str(number), f"key-{number}")
        await asyncio.sleep(0.1)
    assert 0 < len(calls) < 50
    assert (await stage.stop(subscription)).is_clean


async def test_retries_of_a_blocked_key_do_not_flush_the_open_batch(stage):
    async def handle(records):
        if records[0].text() == "bad":
            raise ValueError
        calls.append(len(records))

    calls = []
    stage.put("bad")
    stage.start_batches(handle, wait_ms=30_000)
    await asyncio.sleep(35)
    for _ in range(20):
        put(stage, 1)
        await asyncio.sleep(1)
    await asyncio.sleep(15)
    assert calls == [20]


async def test_rejected_records_are_retried_together_and_settled_separately(stage):
    async def handle(records):
        calls.append(numbers := numbers_of(records))
        errors = {7: ValueError("invalid")}
        if len(calls) == 1:
            errors |= {number: Outage("throttled") for number in (3, 50, 99)}
        raise PartialFailure({numbers.index(number): errors[number] for number in errors})

    calls, numbers = [], put(stage, 100)
    subscription = stage.start_batches(handle, on_failure=policy_of(stage, "park"))
    await asyncio.sleep(10)
    assert list(map(sorted, calls)) == [list(range(100)), [3, 7, 50, 99], [7]]
    counters = subscription.stats().counters
    assert (counters.handled, counters.parked, counters.recovered) == (99, 1, 3)
    assert stage.rows[SHARD].checkpoint.value == numbers[-1]


@pytest.mark.parametrize("errors", [{}, {10: ValueError()}, {0: "text"}, {-1: ValueError()}])
@pytest.mark.parametrize("count", [1, 10])
async def test_an_invalid_partial_failure_settles_nothing(stage, errors, count):
    async def handle(records):
        raise PartialFailure(errors)

    put(stage, count)
    subscription = stage.start_batches(handle, on_failure=FailurePolicy.drop())
    await asyncio.sleep(30)
    assert "must" in subscription.stats().held[0].reason
    counters = (await stage.stop(subscription)).counters
    assert (counters.handled, counters.dropped) == (0, 0)


async def test_a_record_that_follows_a_rejected_one_is_passed_again(stage, caplog):
    async def handle(records):
        calls.append(numbers_of(records))
        if len(calls) == 1:
            raise PartialFailure({0: ValueError()})

    calls = []
    for number, key in enumerate("aba"):
        stage.put(str(number), key)
    with caplog.at_level(logging.WARNING, "shardlane.consumer"):
        stage.start_batches(handle)
        await asyncio.sleep(5)
    assert calls == [[0, 1, 2], [0], [2]]
    assert "unique_keys=True" in caplog.text


async def test_a_failure_that_splitting_hides_is_logged_and_counted(stage, caplog):
    async def handle(records):
        if len(records) == 10:
            raise ValueError("flush failed")

    put(stage, 10)
    with caplog.at_level(logging.WARNING, "shardlane.consumer"):
        subscription = stage.start_batches(handle)
        await asyncio.sleep(5)
    assert subscription.stats().counters.recovered == 10
    assert "The first attempt failed with ValueError: flush failed" in caplog.text


@pytest.mark.parametrize("seed", range(2))
async def test_unique_keys_keeps_the_order_through_failures_and_restarts(stage, seed):
    random, written, expected, rate = Random(seed), defaultdict(list), defaultdict(list), 0.3

    async def handle(records):
        duplicates.append(len(records) - len({each.order_key for each in records}))
        await asyncio.sleep(random.random() / 20)
        if random.random() < rate:
            raise random.choice([ConnectionError, ValueError])
        errors = {}
        for index, each in enumerate(records):
            if random.random() < rate:
                errors[index] = random.choice([ConnectionError, ValueError])()
            else:
                written[each.order_key].append(int(each.data))
        if errors:
            raise PartialFailure(errors)

    duplicates, policy = [], policy_of(stage, "park" if seed % 2 else "stop")
    settings = {"on_failure": policy, "size": 16, "unique_keys": True}
    subscription = stage.start_batches(handle, **settings)
    for number in range(400):
        expected[key := f"key-{random.randrange(12)}"].append(number)
        stage.put(str(number), key)
        if random.random() < 0.1:
            await asyncio.sleep(random.random() * 8)
        if random.random() < 0.01:
            await asyncio.sleep(random.random())
            await random.choice([stage.stop, stage.cancel])(subscription)
            subscription = stage.start_batches(handle, **settings)
    rate = 0
    await asyncio.sleep(500 if seed % 2 else 30)
    assert {key: list(dict.fromkeys(each)) for key, each in written.items()} == expected
    assert not any(duplicates)


async def test_a_broken_handler_drops_at_most_30_percent_of_the_keys(stage):
    async def handle(records):
        raise KeyError

    put(stage, 100)
    subscription = stage.start_batches(handle, on_failure=FailurePolicy.drop())
    await asyncio.sleep(20)
    assert subscription.stats().counters.dropped == 30


def test_an_async_key_function_is_rejected():
    async def key(record):
        return "a"

    with pytest.raises(SettingsError, match="key must be a synchronous function"):
        Subscription("orders", key=key)
    with pytest.raises(SettingsError, match="key must be a synchronous function"):
        workers(2, key)


async def test_a_stop_retries_a_rejected_record_so_that_no_later_one_is_repeated(stage):
    async def write(records):
        if not written:
            subscription.stop()
            await asyncio.sleep(2)
            written.append(records[1].text())
            raise PartialFailure({0: ValueError("not yet")})
        written.extend(each.text() for each in records)

    written = []
    stage.put("first", "alice")
    stage.put("second", "bob")
    await stage.ended(subscription := stage.start_batches(write))
    stage.start_batches(write)
    await asyncio.sleep(5)
    assert written == ["second", "first"]
