"""Handlers that skip duplicates, or that sort a bulk call, store every record if they follow
"Check your handler" and "Sinks that accept part of a call". The forms that those sections advise
against lose records.
"""

from functools import partial
from unittest.mock import patch

import pytest

from shardlane import FailurePolicy, PartialFailure
from shardlane.consumer.channel.plan import ONE_LOOP
from tests.shardlane.behavior.consumers import FanOut, Kcl, Lambda, Sink, Worker

pytestmark = pytest.mark.long("it runs each handler with every consumer, policy, stream and fault")

RECORDS, KEYS, FAILING, OUTAGE_S = 20, 4, 6, 30
DEPLOYMENT_S = 130


class UnpackingFanOut(FanOut):
    """Delivers an aggregate's parts with one sequence number and event ID, as Lambda does."""

    def _unread(self):
        return [(at, (key, data)) for at, _, key, data in self.parts if at >= self.position]


class DefaultWorker(Worker):
    """Makes one call at a time, whereas ``Worker`` has four workers."""

    name = "default worker"

    async def run(self, *arguments, **settings):
        with patch("tests.shardlane.behavior.consumers.workers", return_value=ONE_LOOP):
            await super().run(*arguments, **settings)


def with_consumers(*kinds):
    return pytest.mark.parametrize("consumer", kinds, ids=lambda kind: kind.name)


def payload_id(record):
    return record.json()["n"]


def event_id(record):
    return record.event_id


def key_of(number):
    return number % KEYS


def in_order_of_key(numbers):
    """The sort is stable, so two results are equal only if each key has the same order."""
    return sorted(numbers, key=key_of)


def write_stream(consumer, stream):
    """Write records of ``KEYS`` keys, and return the settings with which to read them."""
    has_order_key = "order key" in stream
    keys = ["table" if has_order_key else key_of(number) for number in range(RECORDS)]
    if "aggregates" in stream:
        consumer.put_aggregate(keys[: RECORDS // 2])
        consumer.put_aggregate(keys[RECORDS // 2 :])
    else:
        consumer.put_each(keys)
    return {"key": lambda record: key_of(payload_id(record))} if has_order_key else {}


class Database:
    """Appends a row for each write, so that a repeated write is visible.

    The fault begins at the first write of the record ``FAILING``. A ``reset`` fails only that
    write, an ``outage`` fails every write for a while, and a ``bad record`` fails until ``fault``
    is cleared.
    """

    def __init__(self, consumer, fault):
        self.fault, self.rows, self.failures = fault, [], 0
        self._now_s, self._down_until_s = consumer.now_s, None

    def insert(self, record):
        number = payload_id(record)
        if error := self._error(number):
            self.failures += 1
            raise error
        self.rows.append(number)

    def insert_many(self, records):
        """Return the error of each rejected record, by its position in the request."""
        errors = {}
        for position, record in enumerate(records):
            try:
                self.insert(record)
            except (ConnectionError, ValueError) as error:
                errors[position] = error
        return errors

    def _error(self, number):
        if self.fault == "bad record":
            return ValueError("rejected") if number == FAILING else None
        if self.fault and number == FAILING and self._down_until_s is None:
            self._down_until_s = self._now_s() + (OUTAGE_S if self.fault == "outage" else 0)
            return ConnectionResetError()
        if self._down_until_s is not None and self._now_s() < self._down_until_s:
            return ConnectionRefusedError()
        return None


# --- the handlers, whose state outlives a deployment as a table would ---------------------------


def marks_after_the_write(database, identify=payload_id):
    seen = set()

    def handle(record):
        if identify(record) not in seen:
            database.insert(record)
            seen.add(identify(record))

    return handle


def marks_before_the_write(database):
    seen = set()

    def handle(record):
        if payload_id(record) not in seen:
            seen.add(payload_id(record))
            database.insert(record)

    return handle


def compares_sequence_numbers(database, within):
    """Keeps the last committed sequence number for each value of the attribute ``within``."""
    last = {}

    def handle(record):
        scope, number = getattr(record, within), int(record.sequence_number)
        if number > last.get(scope, -1):
            database.insert(record)
            last[scope] = number

    return handle


def is_wanted(number):
    return number % 5 != 0


def sort(items, number_of):
    items.sort(key=number_of, reverse=True)


def remove_unwanted(items, number_of):
    items[:] = [item for item in items if is_wanted(number_of(item))]


def enumerates_first(database, rearrange):
    def handle(records):
        entries = list(enumerate(records))
        rearrange(entries, lambda entry: payload_id(entry[1]))
        if errors := database.insert_many([record for _, record in entries]):
            raise PartialFailure({entries[at][0]: error for at, error in errors.items()})

    return handle


def enumerates_last(database, rearrange):
    def handle(records):
        request = list(records)
        rearrange(request, payload_id)
        if errors := database.insert_many(request):
            raise PartialFailure(errors)

    return handle


# --- the incident -------------------------------------------------------------------------------


class Incident:
    """Writes the stream, and runs one handler before and after the repair of a fault."""

    def __init__(self, consumer, make_handler, policy, stream, fault, **settings):
        self.consumer, self.database = consumer, Database(consumer, fault)
        self.policy, self._handler = policy, make_handler(self.database)
        on_failure = FailurePolicy.park(consumer.lot) if policy == "park" else FailurePolicy.stop()
        self._settings = settings | write_stream(consumer, stream) | {"on_failure": on_failure}

    async def run(self):
        await self.consumer.run(self._handler, DEPLOYMENT_S, **self._settings)

    async def repair(self):
        self.database.fault = None
        await self.run()

    async def check_that_all_are_stored(self, expected=range(RECORDS), *, may_repeat=False):
        await self.run()
        assert self.database.failures > 0
        if self.database.fault == "bad record":
            self._check_that_its_key_waits(expected)
        await self.repair()
        rows = dict.fromkeys(self.database.rows) if may_repeat else self.database.rows
        assert in_order_of_key(rows) == in_order_of_key(expected)
        assert self.consumer.parked == {}

    def _check_that_its_key_waits(self, expected):
        waiting, stored = range(FAILING, RECORDS, KEYS), set(self.database.rows)
        assert stored.isdisjoint(waiting)
        if self.policy == "park":
            assert list(self.consumer.parked.values()) == [list(waiting)]
            assert stored == set(expected) - set(waiting)

    async def lost(self, expected=range(RECORDS)):
        """Return the records that are neither stored, parked nor still unread after the repair."""
        await self.run()
        await self.repair()
        assert self.consumer.parked == {}
        await self.consumer.run(unread := Sink())
        assert unread.committed == []
        return set(expected) - set(self.database.rows)


STREAMS = ["plain", "aggregates", "order key", "aggregates with an order key"]
BULK = {"bulk_size": 100, "unique_keys": True}
WANTED = {sort: range(RECORDS), remove_unwanted: list(filter(is_wanted, range(RECORDS)))}

every_consumer = with_consumers(Lambda, UnpackingFanOut, Worker, Kcl)
both_policies = pytest.mark.parametrize("policy", ["stop", "park"])
every_stream = pytest.mark.parametrize("stream", STREAMS)
every_fault = pytest.mark.parametrize("fault", ["reset", "outage", "bad record"])
sorted_or_filtered = pytest.mark.parametrize("rearrange", WANTED, ids=["sorted", "filtered"])


# --- the recommended forms ----------------------------------------------------------------------


@every_consumer
@both_policies
@every_stream
@every_fault
async def test_marking_a_payload_id_after_the_write_stores_each_record_once(
    consumer, policy, stream, fault
):
    incident = Incident(consumer, marks_after_the_write, policy, stream, fault)
    await incident.check_that_all_are_stored()


@with_consumers(Lambda, Worker, Kcl)
@both_policies
@every_stream
@every_fault
async def test_marking_an_event_id_after_the_write_stores_each_record_once(
    consumer, policy, stream, fault
):
    """Under enhanced fan-out, the manual requires an ID from the payload for aggregates."""
    handler = partial(marks_after_the_write, identify=event_id)
    await Incident(consumer, handler, policy, stream, fault).check_that_all_are_stored()


@every_consumer
@both_policies
async def test_a_payload_id_skips_the_records_that_a_producer_sends_again(consumer, policy):
    incident = Incident(consumer, marks_after_the_write, policy, "plain", "outage")
    for number in range(RECORDS):
        consumer.put(str(key_of(number)), n=number)
    await incident.check_that_all_are_stored()


@every_consumer
@both_policies
@every_stream
@every_fault
@sorted_or_filtered
async def test_enumerating_first_stores_every_record(consumer, policy, stream, fault, rearrange):
    handler = partial(enumerates_first, rearrange=rearrange)
    incident = Incident(consumer, handler, policy, stream, fault, **BULK)
    # Under stop, the accepted records that follow a rejected one can be delivered again.
    await incident.check_that_all_are_stored(WANTED[rearrange], may_repeat=policy == "stop")


# --- the forms that lose records ----------------------------------------------------------------


@every_consumer
@both_policies
@every_fault
async def test_marking_before_the_write_loses_the_failed_record(consumer, policy, fault):
    assert (
        FAILING in await Incident(consumer, marks_before_the_write, policy, "plain", fault).lost()
    )


@with_consumers(Lambda, UnpackingFanOut, Worker, DefaultWorker, Kcl)
@pytest.mark.parametrize("fault", ["reset", "bad record"])
@pytest.mark.parametrize(
    ("within", "stream"), [("shard_id", "plain"), ("partition_key", "order key")]
)
async def test_comparing_sequence_numbers_loses_an_overtaken_record(
    consumer, within, stream, fault
):
    handler = partial(compares_sequence_numbers, within=within)
    assert FAILING in await Incident(consumer, handler, "park", stream, fault).lost()


@every_consumer
@both_policies
async def test_a_sequence_number_for_each_key_loses_most_of_an_aggregate(consumer, policy):
    handler = partial(compares_sequence_numbers, within="partition_key")
    incident = Incident(consumer, handler, policy, "aggregates", fault=None)
    await incident.run()
    assert sorted(incident.database.rows) == [0, 1, 2, 3, 10, 11, 12, 13]


@every_consumer
@pytest.mark.parametrize(
    ("policy", "fault", "rearrange"),
    [
        ("park", "reset", sort),
        ("park", "reset", remove_unwanted),
        ("park", "bad record", sort),
        ("park", "bad record", remove_unwanted),
        ("stop", "bad record", sort),
    ],
)
async def test_enumerating_last_loses_the_rejected_record(consumer, policy, fault, rearrange):
    handler = partial(enumerates_last, rearrange=rearrange)
    incident = Incident(consumer, handler, policy, "plain", fault, **BULK)
    assert FAILING in await incident.lost(WANTED[rearrange])
