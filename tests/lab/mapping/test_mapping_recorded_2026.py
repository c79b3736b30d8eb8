"""The mapping does what AWS did in the recordings of September 2026.

The authors of radkawar/stackd made them. See "Recorded AWS responses" in docs/lab/local-kinesis.md.
"""

import logging

import pytest

from tests.lab.mapping.answers import poison, report, succeed, texts
from tests.support.packed import field, number_field, packed, sealed

BISECTING = {
    "maximum_retry_attempts": 1,
    "bisect_batch_on_function_error": True,
    "report_batch_item_failures": True,
}
LOW_KEY, HIGH_KEY = "a", "b"
"""Keys of the first and the second of two shards."""


def settled(trial, payloads):
    trial.put_all([(payload, "key") for payload in payloads])
    trial.settle()
    return trial


def batches(trial):
    return ["".join(texts(invocation.event)) for invocation in trial.invocations]


def test_bisecting_splits_a_batch_whose_first_record_is_reported(kinesis_mapping, source):
    trial = settled(kinesis_mapping(report("2"), source=source, **BISECTING), "1234")
    assert batches(trial) == ["1234", "234", "2", "2", "34"]
    assert trial.handled() == ["1", "3", "4"]


@pytest.mark.parametrize("failing", [report, poison])
def test_only_an_unchanged_retry_repeats_its_request_id(kinesis_mapping, source, failing):
    seen = []

    def handler(event, context):
        seen.append(("".join(texts(event)), context.aws_request_id))
        return failing("2")(event, context)

    trial = settled(kinesis_mapping(handler, source=source, **BISECTING), "1234")
    settled(trial, "5")
    assert len({request_id for batch, request_id in seen if batch == "2"}) == 1
    assert len({request_id for _, request_id in seen}) == len(seen) - 1
    assert ("2", trial.on_failure[0]["requestContext"]["requestId"]) in seen


def test_the_invoke_count_starts_again_at_a_split(kinesis_mapping, source):
    trial = settled(kinesis_mapping(poison("2"), source=source, **BISECTING), "1234")
    (message,) = trial.on_failure
    assert message["requestContext"]["approximateInvokeCount"] == 2


def test_an_oversized_record_uses_every_retry_and_blocks_its_shard(kinesis_mapping, source):
    trial = kinesis_mapping(succeed, source=source, maximum_retry_attempts=2)
    request = {"StreamARN": trial.stream_arn, "MaxRecordSizeInKiB": 10_240}
    trial.do(trial.client.call("UpdateMaxRecordSize", request))
    trial.run(60)
    trial.put(b"x" * 5 * 2**20, "key")
    trial.run(10)
    settled(trial, "1")
    (message,) = trial.on_failure
    assert message["requestContext"]["approximateInvokeCount"] == 3
    assert message["requestContext"]["condition"] == "RetryAttemptsExhausted"
    assert "responseContext" not in message
    assert batches(trial) == ["1"]


def test_the_message_of_a_fan_out_mapping_has_the_arn_of_its_consumer(kinesis_mapping):
    trial = settled(kinesis_mapping(poison("1"), source="efo", **BISECTING), "1")
    assert trial.on_failure[0]["KinesisBatchInfo"]["streamArn"] == trial.consumer_arn


def test_no_metric_counts_a_discard_without_a_destination(kinesis_mapping, source):
    trial = settled(kinesis_mapping(poison("1"), source=source, on_failure=None, **BISECTING), "1")
    assert trial.handled() == []
    assert trial.metric("DroppedEventCount") == []


@pytest.mark.parametrize("later", [[], ["4"]], ids=["last", "followed"])
def test_fan_out_drops_a_whole_aggregate_with_a_part_of_another_shard(
    kinesis_mapping, caplog, later
):
    trial = kinesis_mapping(succeed, source="efo", shards=2)
    mixed = packed([(LOW_KEY, b"2"), (HIGH_KEY, b"3")])
    trial.put("1", LOW_KEY)
    number = trial.put(mixed, LOW_KEY)
    for payload in later:
        trial.put(payload, LOW_KEY)
    with caplog.at_level(logging.WARNING):
        trial.settle()
    assert trial.given() == ["1", *later]
    assert trial.on_failure == []
    (warning,) = caplog.messages
    assert f"dropped the whole aggregate {number}" in warning
    assert "outside the range of shardId-000000000000" in warning


def test_polling_delivers_an_aggregate_with_a_part_of_another_shard(kinesis_mapping):
    trial = kinesis_mapping(succeed, shards=2)
    number = trial.put(packed([(LOW_KEY, b"2"), (HIGH_KEY, b"3")]), LOW_KEY)
    trial.settle()
    assert trial.invocations[0].sequence_numbers == [number]


@pytest.mark.parametrize(
    ("key", "hash_key", "given"),
    [(HIGH_KEY, "0", ["1"]), (LOW_KEY, str(2**127), []), (LOW_KEY, "many", [])],
)
def test_an_explicit_hash_key_decides_the_shard_of_a_part(kinesis_mapping, key, hash_key, given):
    part = number_field(1, 0) + number_field(2, 0) + field(3, b"1")
    trial = kinesis_mapping(succeed, source="efo", shards=2)
    trial.put(
        sealed(field(1, key.encode()) + field(2, hash_key.encode()) + field(3, part)), LOW_KEY
    )
    trial.settle()
    assert trial.given() == given
