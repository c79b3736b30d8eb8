"""Retries, ages and on-failure messages. Source: "Error handling" and "Retain discarded batch
records for a Kinesis Data Streams event source in Lambda", Lambda Developer Guide."""

from __future__ import annotations

import pytest

from shardlane_lab.aws.mapping_config import Undocumented
from shardlane_lab.pytest_plugin import MappingTrials
from tests.lab.mapping.answers import Event, first_time, poison, succeed

DAY_S = 86_400


def conditions(messages: list[Event]) -> list[str]:
    return [each["requestContext"]["condition"] for each in messages]


@pytest.mark.parametrize("retries", [0, 1, 5])
def test_a_batch_is_tried_once_and_then_as_often_as_retries_allow(
    kinesis_mapping: MappingTrials, source: str, retries: int
) -> None:
    trial = kinesis_mapping(poison("bad"), source=source, maximum_retry_attempts=retries)
    trial.put("bad")
    trial.settle(300)
    assert len(trial.invocations) == 1 + retries
    assert conditions(trial.on_failure) == ["RetryAttemptsExhausted"]


def test_shard_continues_after_a_discarded_batch(
    kinesis_mapping: MappingTrials, source: str
) -> None:
    trial = kinesis_mapping(poison("bad"), source=source, maximum_retry_attempts=1)
    trial.put("bad")
    trial.run(1.5)
    trial.put("good")
    trial.settle()
    assert trial.given() == ["bad", "bad", "good"]


def test_nothing_newer_of_the_shard_starts_while_a_batch_is_retried(
    kinesis_mapping: MappingTrials, source: str
) -> None:
    trial = kinesis_mapping(poison("bad"), source=source)
    trial.put("bad")
    trial.run(1)
    trial.put("good")
    trial.run(600)
    assert set(trial.given()) == {"bad"}


def test_batch_without_limits_is_retried_until_retention_expires(
    kinesis_mapping: MappingTrials,
) -> None:
    trial = kinesis_mapping(poison("bad"), undocumented=Undocumented(retry_longest_s=600))
    trial.put("bad")
    trial.run(DAY_S - 1200)
    assert trial.on_failure == []
    trial.put("good")
    trial.settle(2 * 1200)
    assert trial.on_failure == []
    assert trial.given()[-1] == "good"


@pytest.mark.parametrize(("age_s", "on_failure"), [(-1, None), (DAY_S, "sqs"), (7 * DAY_S, "s3")])
def test_a_record_that_expires_from_the_stream_is_not_reported_and_its_batch_continues(
    kinesis_mapping: MappingTrials, age_s: int, on_failure: str | None
) -> None:
    trial = kinesis_mapping(
        poison("bad"),
        maximum_record_age_s=age_s,
        on_failure=on_failure,
        event_count_metrics=True,
        bisect_batch_on_function_error=False,
        undocumented=Undocumented(retry_longest_s=600, age_takes_whole_batch=True),
    )
    trial.stop()
    trial.put("bad")
    trial.run(DAY_S - 60)
    trial.put("good")
    trial.start()
    trial.settle()
    assert trial.given()[:2] == ["bad", "good"]
    assert (trial.handled(), trial.on_failure) == (["good"], [])
    assert trial.metric("DroppedEventCount") == []
    assert trial.metric("OnFailureDestinationDeliveredEventCount") == []


def test_a_throttled_invocation_consumes_no_retry(
    kinesis_mapping: MappingTrials, source: str
) -> None:
    """Two shards compete for a concurrency of 1. The throttled batch waits and is not discarded."""
    trial = kinesis_mapping(
        succeed,
        source=source,
        shards=2,
        concurrency=1,
        duration_s=30,
        timeout_s=60,
        maximum_retry_attempts=0,
    )
    trial.put("left", hash_key="0")
    trial.put("right", hash_key=str(2**128 - 1))
    trial.settle()
    assert sorted(trial.given()) == ["left", "right"]
    assert trial.on_failure == []
    assert sum(trial.metric("Throttles")) >= 2


def test_throttled_batch_is_discarded_at_the_maximum_record_age(
    kinesis_mapping: MappingTrials,
) -> None:
    trial = kinesis_mapping(succeed, concurrency=0, maximum_record_age_s=60)
    trial.put("a")
    trial.settle(200)
    assert trial.given() == []
    assert conditions(trial.on_failure) == ["RecordAgeExceeded"]


def test_the_pause_between_retries_doubles_up_to_its_bound(
    kinesis_mapping: MappingTrials,
) -> None:
    trial = kinesis_mapping(
        poison("bad"),
        source="efo",
        maximum_retry_attempts=5,
        undocumented=Undocumented(retry_first_s=2, retry_longest_s=10),
    )
    trial.put("bad")
    trial.settle()
    assert [each.at_s for each in trial.invocations] == [0, 2, 6, 14, 24, 34]


def test_a_message_that_cannot_be_delivered_is_counted_and_the_shard_goes_on(
    kinesis_mapping: MappingTrials, caplog: pytest.LogCaptureFixture
) -> None:
    trial = kinesis_mapping(poison("bad"), maximum_retry_attempts=0, destination_fails=True)
    trial.put("bad")
    trial.run(2)
    trial.put("good")
    trial.settle()
    assert trial.metric("DestinationDeliveryFailures") == [1]
    assert trial.given() == ["bad", "good"]
    assert "the destination is unavailable" in caplog.text


def test_record_too_large_for_any_event_is_discarded_alone(
    kinesis_mapping: MappingTrials,
) -> None:
    trial = kinesis_mapping(succeed, maximum_retry_attempts=1)
    size = {"StreamARN": trial.stream_arn, "MaxRecordSizeInKiB": 10_240}
    trial.do(trial.client.call("UpdateMaxRecordSize", size))
    trial.run(5)
    trial.put("before")
    trial.run(6)  # the shard's write limit recovers
    trial.put(b"x" * 5_000_000)
    trial.run(6)
    trial.put("after")
    trial.settle()
    assert trial.given() == ["before", "after"]
    assert [each["KinesisBatchInfo"]["batchSize"] for each in trial.on_failure] == [1]


def test_transient_error_is_retried_without_an_on_failure_message(
    kinesis_mapping: MappingTrials,
) -> None:
    trial = kinesis_mapping(first_time(RuntimeError("for now")), maximum_retry_attempts=3)
    trial.put("a")
    trial.settle()
    assert trial.given() == ["a", "a"]
    assert trial.on_failure == []
