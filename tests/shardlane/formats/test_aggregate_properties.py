"""Compares the aggregate decoder with Google's protobuf library, and fuzzes it.

``make soak`` sets ``FUZZ_SEED`` and ``FUZZ_CASES``.
"""

import os
from collections import Counter
from random import Random

from aws_kinesis_agg.aggregator import AggRecord
from aws_kinesis_agg.messages_pb2 import AggregatedRecord
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from shardlane.consumer.channel.progress import ShardProgress
from shardlane.formats.aggregate import unpack
from tests.shardlane.consumer.builders import Timed, raw
from tests.support.packed import packed, packed_message, sealed

SEED = int(os.environ.get("FUZZ_SEED", "0"))
CASES = int(os.environ.get("FUZZ_CASES", "4000"))

keys, payloads = st.text(min_size=1, max_size=60), st.binary(min_size=1, max_size=200)


@given(st.lists(st.tuples(keys, payloads, st.integers(0, 2**128 - 1).map(str)), min_size=1))
def test_unpack_decodes_what_aws_kinesis_agg_encodes(records):
    aggregate = AggRecord()
    for each in records:
        assert aggregate.add_user_record(*each)
    assert unpack(aggregate.get_contents()[2]) == records


@given(st.lists(st.tuples(keys, payloads), min_size=1), st.integers(min_value=0))
def test_a_truncated_or_altered_aggregate_is_a_plain_payload(records, position):
    data = packed(records)
    at = position % len(data)
    assert unpack(data[:at]) is None
    assert unpack(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]) is None


def test_a_nested_aggregate_is_the_payload_of_its_user_record():
    channel, inner = Timed(), packed([("a", b"1"), ("b", b"2")])
    channel.offer(ShardProgress(stream="s", shard_id="a"), [raw(1, "k", packed([("c", inner)]))])
    assert channel.started().raw["Data"] == inner


def mutated(random):
    records = [
        (f"k{random.randrange(4)}", random.randbytes(random.choice([0, 3, 130])))
        for _ in range(random.randint(1, 5))
    ]
    message = bytearray(packed_message(records, tags=random.random() < 0.5))
    for _ in range(random.randint(1, 3)):
        at, other = random.randint(0, len(message)), random.randint(0, len(message))
        insert = random.choice([b"", random.randbytes(1), b"\xff" * 9, message[other : other + 8]])
        message[at : at + random.choice([0, 1, 1, 4])] = insert
    return bytes(message)


def reference(message):
    try:
        parsed = AggregatedRecord.FromString(message)
        table = list(parsed.partition_key_table)  # Its own type raises TypeError for a huge index.
        return [(table[x.partition_key_index], x.data) for x in parsed.records]
    except (DecodeError, IndexError):
        return None


def test_damaged_messages_with_a_valid_checksum_are_delivered_and_agree_with_protobuf():
    random, outcomes = Random(SEED), Counter()
    channel = Timed(lanes=3, filters=True)
    shard = ShardProgress(stream="s", shard_id="a", hash_range=(0, 2**128 - 1))
    for number in range(CASES):
        message = mutated(random)
        users, expected = unpack(sealed(message)), reference(message)
        if users is not None and expected is not None:
            assert [each[:2] for each in users] == expected, message
        outcomes[users is None, expected is None] += 1
        channel.offer(shard, [raw(number, "k", sealed(message))])
        assert len(channel.worked_off()) == (1 if users is None else len(users)), message
        assert not any(channel.usage().values()), message
    assert min(outcomes[True, True], outcomes[False, False]) > CASES // 50
