"""What the real service answered, case by case: ``A01`` … are the recorded calls of its API.

Those that speak of CBOR stand in ``test_kinesis_wire``.

The recordings are LocalStack's (Apache-2.0); see "Recorded AWS responses" in
docs/lab/local-kinesis.md.
"""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.lab.kinesis.contract.service import (
    SHARD_0,
    STREAM,
    Refused,
    Service,
    create,
    data,
    iterator,
    put,
    read,
    received,
    register,
    shards,
    subscribe,
)

HELLO = [b"Hello world_%d" % number for number in range(5)]


def entries(texts: list[bytes]) -> list[dict[str, Any]]:
    return [{"Data": text, "PartitionKey": "1"} for text in texts]


def test_a01_a_stream_needs_a_name(service: Service) -> None:
    with pytest.raises(Refused, match=r"ValidationException.*'streamName'"):
        service.call("CreateStream")


def test_a02_a_stream_without_a_shard_count_has_four_shards(service: Service) -> None:
    service.call("CreateStream", StreamName=STREAM)
    described = service.call("DescribeStream", StreamName=STREAM)["StreamDescription"]
    assert len(described["Shards"]) == 4
    for shard in described["Shards"]:
        assert set(shard) == {"ShardId", "HashKeyRange", "SequenceNumberRange"}
        assert set(shard["HashKeyRange"]) == {"StartingHashKey", "EndingHashKey"}
        assert set(shard["SequenceNumberRange"]) == {"StartingSequenceNumber"}


def test_a03_a_new_stream_has_the_recorded_defaults(service: Service) -> None:
    create(service)
    described = service.call("DescribeStream", StreamName=STREAM)["StreamDescription"]
    (shard,) = described.pop("Shards")
    assert shard["HashKeyRange"] == {
        "StartingHashKey": "0",
        "EndingHashKey": "340282366920938463463374607431768211455",
    }
    del described["StreamCreationTimestamp"], described["StreamModeDetails"]
    assert described == {
        "StreamName": STREAM,
        "StreamARN": f"arn:aws:kinesis:us-east-1:000000000000:stream/{STREAM}",
        "StreamStatus": "ACTIVE",
        "RetentionPeriodHours": 24,
        "EnhancedMonitoring": [{"ShardLevelMetrics": []}],
        "HasMoreShards": False,
        "EncryptionType": "NONE",
    }


def test_a04_a_consumer_is_listed_without_its_stream_and_described_with_it(
    service: Service,
) -> None:
    stream = create(service)
    assert service.call("ListStreamConsumers", StreamARN=stream)["Consumers"] == []
    consumer = register(service, "consumer")
    (listed,) = service.call("ListStreamConsumers", StreamARN=stream)["Consumers"]
    described = service.call("DescribeStreamConsumer", ConsumerARN=consumer)["ConsumerDescription"]
    assert set(listed) == {
        "ConsumerName",
        "ConsumerARN",
        "ConsumerStatus",
        "ConsumerCreationTimestamp",
    }
    assert listed["ConsumerStatus"] == "ACTIVE"
    assert described == listed | {"StreamARN": stream}


def test_a06_one_write_is_one_event_and_an_open_shard_has_no_children(service: Service) -> None:
    create(service)
    feed = subscribe(service, register(service))
    service.call("PutRecords", StreamName=STREAM, Records=entries(HELLO))
    service.until(lambda: len(feed.events) == 1)
    (event,) = feed.events
    assert set(event) == {"Records", "ContinuationSequenceNumber", "MillisBehindLatest"}
    assert event["MillisBehindLatest"] == 0
    assert data(event["Records"]) == HELLO
    assert set(event["Records"][0]) == {
        "SequenceNumber",
        "ApproximateArrivalTimestamp",
        "Data",
        "PartitionKey",
    }


@pytest.mark.parametrize("position", ["a07 before the stream existed", "a08 the shard's start"])
def test_a07_a08_a_subscription_can_start_before_the_first_record(
    service: Service, position: str
) -> None:
    create(service)
    start = shards(service)[0]["SequenceNumberRange"]["StartingSequenceNumber"]
    if position.startswith("a07"):
        feed = subscribe(service, register(service), "AT_TIMESTAMP", Timestamp=1_420_070_400.0)
    else:
        feed = subscribe(service, register(service), "AT_SEQUENCE_NUMBER", SequenceNumber=start)
    for text in HELLO:
        put(service, data=text)
    service.until(lambda: received(feed) == HELLO)
    assert all("Records" in event for event in feed.events)


def test_a09_data_comes_back_unchanged(service: Service) -> None:
    create(service)
    texts = [b"test", "ünicödé 统一码 💣💻🔥".encode(), b"a" * 1000, b"", bytes(range(256))]
    for text in texts:
        put(service, data=text)
    assert data(read(service, iterator(service))["Records"]) == texts


def test_a11_every_response_has_a_new_iterator_even_without_records(
    service: Service,
) -> None:
    create(service)
    seen = [iterator(service, "LATEST")]
    for _ in range(3):
        seen.append(read(service, seen[-1])["NextShardIterator"])
    assert len(set(seen)) == 4


def test_a12_a_quoted_iterator_is_accepted(service: Service) -> None:
    create(service)
    put(service, data=b"quoted")
    assert data(read(service, f'"{iterator(service)}"')["Records"]) == [b"quoted"]


def test_a13_tags_are_sent_as_a_map_and_listed_as_pairs(service: Service) -> None:
    create(service)
    service.call("AddTagsToStream", StreamName=STREAM, Tags={"foo": "bar"})
    listed = service.call("ListTagsForStream", StreamName=STREAM)
    assert listed == {"Tags": [{"Key": "foo", "Value": "bar"}], "HasMoreTags": False}


def test_a14_no_resource_policy_is_an_empty_object(service: Service) -> None:
    stream = create(service)

    def policy() -> Any:
        return json.loads(service.call("GetResourcePolicy", ResourceARN=stream)["Policy"])

    assert policy() == {}
    for version in ("2008-10-17", "2012-10-17"):
        text = json.dumps({"Version": version})
        assert service.call("PutResourcePolicy", ResourceARN=stream, Policy=text) == {}
        assert policy() == {"Version": version}
    assert service.call("DeleteResourcePolicy", ResourceARN=stream) == {}
    assert policy() == {}
    with pytest.raises(Refused, match="ResourceNotFoundException"):
        service.call("DeleteResourcePolicy", ResourceARN=stream)
    with pytest.raises(Refused, match="ResourceNotFoundException"):
        service.call("PutResourcePolicy", ResourceARN=stream + "x", Policy="{}")


def test_a20_a_success_has_no_error_keys(service: Service) -> None:
    create(service)
    position = iterator(service, "LATEST")
    one = put(service, data=b"0")
    many = service.call("PutRecords", StreamName=STREAM, Records=entries([b"1", b"2", b"3"]))
    assert set(one) == {"SequenceNumber", "ShardId"}
    assert set(many) == {"FailedRecordCount", "Records"}
    assert many["FailedRecordCount"] == 0
    assert [set(each) for each in many["Records"]] == [{"SequenceNumber", "ShardId"}] * 3
    answer = read(service, position)
    assert set(answer) == {"Records", "NextShardIterator", "MillisBehindLatest"}
    assert data(answer["Records"]) == [b"0", b"1", b"2", b"3"]
    numbers = [each["SequenceNumber"] for each in (one, *many["Records"])]
    assert [each["SequenceNumber"] for each in answer["Records"]] == numbers
    assert {each["ShardId"] for each in many["Records"]} == {SHARD_0}
