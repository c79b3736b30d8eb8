"""The parts of an aggregate that Lambda unpacks for fan-out are parked and redriven in order."""

import base64
import gzip
import json
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, ParkingLot
from shardlane.parking.operations import replace_first
from shardlane.parking.redrive import redrive_event
from shardlane.parking.stores import MemoryParkingStore, key_hash
from tests.shardlane.batch.function import HANG, drop, hangs
from tests.shardlane.parking.lots import CONSUMER
from tests.shardlane.parking.released_code import released_processor, released_store
from tests.shardlane.parking.table_fixtures import credentials, dynamodb, one_dynamodb
from tests.support.delivery import TIMEOUT
from tests.support.entries import CONSUMER_ARN, STREAM_ARN, Context, entry, reported, sequence
from tests.support.faulty_store import FaultyStore, Outage, hooked
from tests.support.packed import packed
from tests.support.parking_function import Deployment

__all__ = ["credentials", "dynamodb", "one_dynamodb"]


def parts(values, keys="k", encode=bytes, arn=CONSUMER_ARN):
    """Return the entries of one aggregate. The parts use the letters of ``keys`` in turn."""
    fields = {"arn": arn, "approximateArrivalTimestamp": 4e9}
    return [
        entry(0, keys[index % len(keys)], encode(json.dumps(value).encode()), **fields)
        for index, value in enumerate(values)
    ]


def in_batches(entries, size):
    return [entries[start : start + size] for start in range(0, len(entries), size)]


class Consumer:
    """A function that rejects the payloads for which ``fails`` is true, and commits the others.

    Each invocation has a new execution environment. ``prepare`` returns the lists of entries that
    the function passes to the processor.
    """

    def __init__(self, store=None, prepare=lambda entries: [entries], is_async=False, **settings):
        self.store, self.prepare = store or MemoryParkingStore(), prepare
        self.is_async, self.settings = is_async, settings
        self.policy = FailurePolicy.park(ParkingLot(consumer=CONSUMER, store=self.store), 1)
        self.fails, self.committed, self.event_ids = lambda value: True, [], []

    def handle(self, argument):
        records = argument if type(argument) is list else [argument]
        if any(self.fails(record.json()) for record in records):
            raise ValueError("rejected")
        self.committed.extend([record.json() for record in records])
        self.event_ids.extend([record.event_id for record in records])

    async def handle_async(self, argument):
        self.handle(argument)

    def invoke(self, event, processor=None):
        processor = processor or Deployment(policy=lambda _: self.policy, **self.settings).processor
        handler = self.handle_async if self.is_async else self.handle

        def function(event, context):
            failures = []
            for chunk in self.prepare(event["Records"]):
                response = process_partial_response({"Records": chunk}, handler, processor, context)
                failures += response["batchItemFailures"]
            return {"batchItemFailures": failures[:1]}

        return reported(processor.entrypoint(function)(deepcopy(event), Context()))

    def deliver(self, *batches):
        for batch in batches:
            assert self.invoke({"Records": batch}) is None

    def stored(self):
        keys = self.store.keys(CONSUMER)
        return [record for key in keys for record in self.store.parked(CONSUMER, key.key_hash)]

    def redrive(self, processor=None):
        self.fails = lambda value: False
        self.invoke(redrive_event([key.key_hash for key in self.store.keys(CONSUMER)]), processor)
        assert self.stored() == []
        return self.committed


@pytest.fixture(params=["memory", "dynamodb"])
def store(request):
    is_table = request.param == "dynamodb"
    return request.getfixturevalue("dynamodb") if is_table else MemoryParkingStore()


HANDLERS = {
    "plain": {},
    "threads": {"workers": 4},
    "async": {"workers": 4, "is_async": True},
    "bulk": {"bulk_size": 4},
    "key": {"workers": 4, "key": lambda record: record.json() % 2},
}


@pytest.mark.parametrize("size", [1, 5])
@pytest.mark.parametrize("kind", HANDLERS)
def test_each_key_of_a_split_aggregate_is_committed_once_and_in_order(store, kind, size):
    consumer = Consumer(store, **HANDLERS[kind])
    consumer.fails = lambda value: value in (2, 7)
    consumer.deliver(*in_batches(parts(range(16), "k" if kind == "key" else "ab"), size))
    assert sorted(consumer.committed) == [0, 1, 3, 5]
    by_key = sorted(consumer.redrive(), key=lambda value: value % 2)
    assert by_key == [*range(0, 16, 2), *range(1, 16, 2)]


@pytest.mark.parametrize("arn", [STREAM_ARN, CONSUMER_ARN])
def test_an_equal_part_at_the_same_index_of_the_next_batch_is_kept(arn):
    consumer, sent = Consumer(), ["open", "add", "pay", "ship", "add", "close"]
    consumer.deliver(*in_batches(parts(sent, arn=arn), 3))
    assert consumer.redrive() == sent


def test_an_equal_payload_of_another_key_does_not_make_a_batch_a_retry():
    consumer = Consumer()
    consumer.deliver(parts(["x", "paid"], "ba"), parts(["shipped", "paid"], "ac"))
    stored = [record.data for record in consumer.stored() if record.key == "a"]
    assert stored == [b'"paid"', b'"shipped"']


@pytest.mark.parametrize("size_bytes", [200_000, 400_000])
def test_large_parts_are_ordered_and_recognized(store, size_bytes):
    consumer = Consumer(store)
    batches = in_batches(parts(range(10), encode=lambda data: data.ljust(size_bytes)), 2)
    consumer.deliver(*batches, batches[-1])
    assert consumer.redrive() == [*range(10)]


def decompress(entries):
    for kinesis in (part["kinesis"] for part in entries):
        data = gzip.decompress(base64.b64decode(kinesis["data"]))
        kinesis["data"] = base64.b64encode(data).decode()
    return entries


PREPARATIONS = {
    "in place": lambda entries: [decompress(entries)],
    "copies": lambda entries: [decompress(deepcopy(entries))],
    "chunks": lambda entries: in_batches(decompress(entries), 2),
    "one by one": lambda entries: in_batches(decompress(entries), 1),
}


@pytest.mark.parametrize("is_numbered", [False, True])
@pytest.mark.parametrize("preparation", PREPARATIONS)
def test_a_function_that_decodes_parks_the_delivered_form(preparation, is_numbered):
    consumer = Consumer(prepare=PREPARATIONS[preparation])
    entries = parts(range(11), encode=gzip.compress)
    for index, part in enumerate(entries if is_numbered else ()):
        part["kinesis"]["subSequenceNumber"] = index
    consumer.deliver(*in_batches(entries, 5))
    assert consumer.redrive() == [*range(11)]


def test_a_function_that_filters_parks_the_parts_that_it_kept():
    def keep_one_key(entries):
        return [decompress([part for part in entries if part["kinesis"]["partitionKey"] == "b"])]

    consumer = Consumer(prepare=keep_one_key)
    consumer.deliver(*in_batches(parts(range(10), "ab", gzip.compress), 4))
    assert consumer.redrive() == [1, 3, 5, 7, 9]


def test_a_number_that_the_function_assigns_does_not_select_another_part():
    def rebuild(entries):
        kept = [part["kinesis"] for part in entries if part["kinesis"]["partitionKey"] == "b"]
        numbered = [kinesis | {"subSequenceNumber": n} for n, kinesis in enumerate(kept)]
        return [[entry(0) | {"kinesis": kinesis} for kinesis in numbered]]

    consumer = Consumer(prepare=rebuild)
    consumer.deliver(parts(range(6), "ab"))
    assert consumer.redrive() == [1, 3, 5]


def test_a_stopped_part_blocks_its_key_in_later_chunks():
    consumer = Consumer(prepare=lambda entries: in_batches(entries, 2))
    consumer.policy, consumer.fails = FailurePolicy.stop(), lambda value: value == 1
    assert consumer.invoke({"Records": parts(range(6))}) == 0
    assert consumer.committed == [0]


@pytest.mark.parametrize(
    "deliveries", [20, pytest.param(2_000, marks=pytest.mark.long("it has many deliveries"))]
)
@pytest.mark.parametrize("chunk_size", [2, 6])
def test_repeated_deliveries_store_no_copy(chunk_size, deliveries):
    consumer = Consumer(prepare=lambda entries: in_batches(entries, chunk_size))
    consumer.deliver(*in_batches(parts(range(13)), 6) * deliveries)
    assert consumer.redrive() == [*range(13)]


def test_a_retry_recognizes_a_part_that_an_operator_has_corrected():
    consumer, batches = Consumer(), in_batches(parts(range(4)), 2)
    consumer.deliver(batches[0])
    replace_first(consumer.store, consumer.stored()[0], b'"corrected"')
    consumer.deliver(*batches)
    assert consumer.redrive() == ["corrected", 1, 2, 3]


def test_parts_stay_in_the_stream_while_the_parked_ones_cannot_be_read():
    outage = Outage()
    consumer, (first, second) = Consumer(outage.store), in_batches(parts(range(6)), 3)
    consumer.deliver(first)
    outage.left["parked"] = 10**6
    assert consumer.invoke({"Records": second}) == 0
    outage.left.clear()
    consumer.deliver(second)
    assert consumer.redrive() == [*range(6)]


@pytest.mark.parametrize("stops_at", [2, 5, 9, None])
@pytest.mark.parametrize("request_number", range(1, 7))
def test_a_redrive_between_any_two_requests_of_a_batch_keeps_the_order(
    store, request_number, stops_at
):
    redriver, requests = Consumer(store), []

    def redrive_meanwhile(name):
        requests.append(name)
        if len(requests) == request_number:
            with ThreadPoolExecutor(1) as thread:
                thread.submit(redriver.invoke, redrive_event([key_hash("k")])).result()

    consumer = Consumer(hooked(store, redrive_meanwhile))
    first, *later = in_batches(parts(range(16)), 4)
    redriver.deliver(first)
    consumer.committed = redriver.committed
    consumer.fails = redriver.fails = lambda value: value == stops_at
    consumer.deliver(*later)
    assert len(requests) >= request_number
    assert redriver.redrive() == [*range(16)]


@pytest.mark.long("it runs an earlier release from the Git history")
def test_release_0_11_redrives_the_parts_in_order(dynamodb):
    consumer = Consumer(dynamodb, PREPARATIONS["in place"])
    consumer.deliver(*in_batches(parts(range(11), encode=gzip.compress), 5))
    released = released_processor("03e53dd", released_store("03e53dd", dynamodb))
    assert consumer.redrive(released) == [*range(11)]


# Requests, and records that are not parts


def test_a_healthy_batch_of_parts_only_looks_up_its_keys():
    counted = FaultyStore()
    consumer = Consumer(counted.store)
    consumer.fails = lambda value: False
    consumer.deliver(parts(range(100), "abc"))
    assert (counted.calls, consumer.committed) == (["keys"], [*range(100)])


def test_parking_3000_parts_takes_a_few_requests_per_batch():
    counted = FaultyStore()
    consumer = Consumer(counted.store)
    consumer.deliver(*in_batches(parts(range(3_000)), 100))
    assert len(counted.calls) <= 6 * 30
    assert [int(record.data) for record in consumer.stored()] == [*range(3_000)]


@pytest.mark.parametrize(
    ("data", "suffixes"), [(b"1", []), (packed([("k", b"1"), ("k", b"2")]), ["1"])]
)
def test_other_records_keep_their_entries_and_event_ids(data, suffixes):
    counted, received = FaultyStore(), []
    consumer = Consumer(
        counted.store, lambda entries: received.append(deepcopy(entries)) or [entries]
    )
    consumer.deliver([entry(0)])
    for _ in range(2):
        counted.calls.clear()
        consumer.deliver(batch := [entry(1, "k", data), entry(2, "other")])
        assert received[-1] == batch
        assert counted.calls.count("parked") <= 1
    consumer.redrive()
    assert sorted(id_.partition(".")[2] for id_ in consumer.event_ids) == ["", "", "", *suffixes]


@pytest.mark.parametrize("first_bad", [0, 1])
def test_resent_parts_of_a_polled_aggregate_keep_their_positions(first_bad):
    consumer = Consumer()
    consumer.fails = lambda value: value == first_bad
    consumer.deliver([entry(0, "k", packed([("k", b"%d" % n) for n in range(3)]))])
    consumer.committed.clear()
    for n in range(3):
        consumer.deliver([entry(0, "k", b"%d" % n) | {"shardlane": {"sub_sequence_number": n}}])
    assert consumer.redrive() == [0, 1, 2]


def test_the_callers_event_is_unchanged_after_the_invocation():
    event, handled = {"Records": parts(range(3))}, []
    Deployment().function(lambda record: handled.append(record.json()))(event, Context())
    assert (event, handled) == ({"Records": parts(range(3))}, [0, 1, 2])


def test_a_record_of_another_shard_with_the_same_number_is_not_a_part():
    consumer = Consumer()
    other = entry(0, data=b"2") | {"eventID": f"shardId-000000000001:{sequence(0)}"}
    consumer.deliver([entry(0, data=b"1")], [other])
    assert [record.sub_sequence_number for record in consumer.stored()] == [0, 0]


@pytest.mark.parametrize("chunk_size", [2, 3])
def test_a_record_that_the_function_splits_keeps_its_numbers(chunk_size):
    def split(entries):
        return in_batches([*entries, entry(0, data=b"1"), entry(0, data=b"2")], chunk_size)

    consumer = Consumer(prepare=split)
    consumer.deliver(*[[entry(0)]] * 3)
    assert [record.sub_sequence_number for record in consumer.stored()] == [*range(chunk_size)]


# Hangs


@pytest.mark.parametrize("size", [1, 2])
@pytest.mark.parametrize("policy", [FailurePolicy.park, drop, lambda lot: FailurePolicy.stop()])
def test_the_batch_after_a_discarded_hang_is_handled(deploy, policy, size):
    function = deploy(hangs(0), policy)
    discarded, following, *_ = in_batches(parts(range(4), "abcd"), size)
    assert [function.invoke({"Records": deepcopy(discarded)}) for _ in range(2)] == [TIMEOUT] * 2
    assert function.invoke({"Records": following}) is None
    assert function.committed == [*range(size, 2 * size)]


def test_a_hang_in_a_redrive_is_stored_on_the_part_that_hung(deploy):
    def reject(value):
        raise ValueError("rejected")

    function = deploy(reject)
    for batch in in_batches(parts(range(9), "aaabbbccc"), 3):
        assert function.invoke({"Records": batch}) is None
    function.seconds = lambda value: HANG if value == 7 else 0.01
    assert function.invoke(redrive_event([*map(key_hash, "abc")])) == TIMEOUT
    stored = [record for records in function.parked().values() for record in records]
    assert [record.data for record in stored if "HandlerTimeout" in record.reason] == [b"7"]
