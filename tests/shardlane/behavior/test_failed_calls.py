"""A failed call releases its connections and locks. The cycle collector is off in virtual time."""

import asyncio
import weakref
from contextvars import ContextVar

import pytest

from shardlane import FailurePolicy, Park
from shardlane.consumer import Source
from shardlane.parking.redrive.claims import MAX_GROUP_KEYS
from shardlane.parking.stores import key_hash
from shardlane.support.tracebacks import MAX_TRACEBACK_BYTES
from tests.shardlane.behavior.consumers import FanOut, Kcl, Lambda, Worker
from tests.support.row_locks import Connection, Database

EACH_HANDLER = pytest.mark.parametrize("bulk_size", [None, 10], ids=["single", "bulk"])
POLICIES = {
    "stop": lambda lot: FailurePolicy.stop(),
    "drop": lambda lot: FailurePolicy.drop(3),
    "park": FailurePolicy.park,
}


@pytest.mark.parametrize("consumer", [Lambda, FanOut, Worker, Kcl])
@EACH_HANDLER
@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("error", [ValueError, ConnectionError])
async def test_a_retry_does_not_wait_for_its_own_lock(consumer, bulk_size, policy, error):
    database = Database({"c": [error] * 2})
    consumer.put_each("abcdc")
    on_failure = POLICIES[policy](consumer.lot)
    await consumer.run(database.write, on_failure=on_failure, bulk_size=bulk_size)
    assert (database.blocked, sorted(database.committed)) == ([], list("abccd"))


@EACH_HANDLER
async def test_a_redrive_does_not_wait_for_an_earlier_attempts_lock(consumer, bulk_size):
    database = Database({"a": [Park, ConnectionError]})
    consumer.put("a")
    on_failure = FailurePolicy.park(consumer.lot)
    await consumer.run(database.write, 200, on_failure=on_failure, bulk_size=bulk_size)
    assert (database.blocked, database.committed, consumer.parked) == ([], ["a"], {})


async def test_redrives_keep_one_group_of_failed_calls(consumer):
    database = Database({f"bad{n}": [Park] * 100 for n in range(40)})
    for key in database.errors:
        consumer.put_each(["good", "good", key])
    on_failure = FailurePolicy.park(consumer.lot)
    await consumer.run(database.write, on_failure=on_failure)
    redriven = Database(database.errors)
    await consumer.run(redriven.write, 200, on_failure=on_failure)
    assert set(redriven.failures) == set(consumer.parked) == set(database.errors)
    assert redriven.peak_connections <= MAX_GROUP_KEYS


@pytest.mark.parametrize("consumer", [Worker])
@pytest.mark.parametrize(
    "source", [Source.polling(), Source.fan_out("app")], ids=["polling", "fan-out"]
)
@pytest.mark.parametrize("policy", POLICIES)
async def test_waiting_keys_keep_no_connection_in_an_outage(consumer, source, policy):
    database = Database({str(n): [ConnectionError] * 2 for n in range(50)})
    consumer.put_each(database.errors)
    on_failure = POLICIES[policy](consumer.lot)
    await consumer.run(database.write, 30, on_failure=on_failure, source=source)
    assert sorted(database.committed) == sorted(database.errors)
    assert database.peak_connections == 1


@pytest.mark.parametrize("consumer", [Worker])
async def test_waiting_keys_keep_no_context_variables(consumer):
    session, sessions, counts = ContextVar("session"), weakref.WeakSet(), []
    database = Database({str(n): [ConnectionError] for n in range(50)})

    def write(record):
        session.set(Connection())
        sessions.add(session.get())
        counts.append(len(sessions))
        database.write(record)

    consumer.put_each(database.errors)
    await consumer.run(write)
    assert sorted(database.committed) == sorted(database.errors)
    assert max(counts) <= 4  # The number of workers


@pytest.mark.parametrize("messages", [True, False])
async def test_a_released_error_is_still_described(consumer, messages, caplog):
    database, classified = Database({"a": [KeyError, TypeError, ValueError]}), set()
    consumer.put_each("ab")
    policy = FailurePolicy.park(consumer.lot, is_outage=lambda error: classified.add(type(error)))
    await consumer.run(database.write, on_failure=policy, error_messages=messages)
    (parked,) = consumer.store.parked("app", key_hash("a"))
    assert parked.reason == (
        "ValueError: secret (first attempt: KeyError: 'secret')"
        if messages
        else "ValueError (first attempt: KeyError)"
    )
    assert parked.traceback.count("in write") == 2
    assert ("'secret'" in parked.traceback + caplog.text) == messages
    assert classified >= {KeyError, TypeError, ValueError}
    assert all(issubclass(kind, Exception) for kind in classified)


async def test_a_repeated_error_has_one_traceback_without_messages(consumer):
    database = Database({"a": [ValueError] * 3})
    consumer.put_each("ab")
    policy = FailurePolicy.park(consumer.lot)
    await consumer.run(database.write, on_failure=policy, error_messages=False)
    (parked,) = consumer.store.parked("app", key_hash("a"))
    assert (parked.reason, parked.traceback.count("in write")) == ("ValueError", 1)


async def test_a_long_first_traceback_leaves_room_for_the_last(consumer):
    errors = iter([KeyError, TypeError, ValueError])

    def write(record):
        kind = next(errors)
        raise ExceptionGroup(kind.__name__, [kind("€" * 300) for _ in range(4)])

    consumer.put("a")
    await consumer.run(write, on_failure=FailurePolicy.park(consumer.lot))
    (parked,) = consumer.store.parked("app", key_hash("a"))
    first, last = parked.traceback.split("Last attempt:")
    assert (first.count("KeyError: "), last.count("ValueError: ")) == (4, 4)
    assert len(parked.traceback.encode()) <= MAX_TRACEBACK_BYTES


@pytest.mark.parametrize("consumer", [Worker])
@pytest.mark.parametrize(("error", "retry_size"), [(ConnectionError, 4), (ValueError, 1)])
async def test_only_recoveries_from_outages_end_immediate_solo_calls(consumer, error, retry_size):
    failures = {"d": [ConnectionError] * 100, "e": [error], "f": [error], "g": [ConnectionError]}
    database, calls = Database(failures), []

    def write(records):
        calls.append("".join(record.partition_key for record in records))
        database.write(records)

    for delay_s, keys in {0: "abcd", 40: "e", 45: "f", 50: "ghij"}.items():
        asyncio.get_running_loop().call_later(delay_s, consumer.put_each, keys)
    await consumer.run(write, 55, on_failure=FailurePolicy.park(consumer.lot), bulk_size=4)
    assert (sorted(database.committed), consumer.parked) == (list("abcefghij"), {"d": [3]})
    assert len(calls[calls.index("ghij") + 1]) == retry_size
