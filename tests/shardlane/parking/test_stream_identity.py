"""A record of another or a recreated stream is never taken for a replay."""

import pytest

from tests.shardlane.parking.billing import Billing, broken
from tests.shardlane.parking.lots import ALICE, CONSUMER
from tests.support.entries import CONSUMER_ARN, STREAM_ARN, entry


@pytest.mark.parametrize(
    ("other", "is_replay"),
    [
        ({}, True),
        ({"arn": CONSUMER_ARN}, True),
        ({"arn": "arn:aws:kinesis:::stream/order-events"}, True),
        ({"approximateArrivalTimestamp": 1780000000.070}, True),
        ({"approximateArrivalTimestamp": 1780000500.0}, False),
        ({"arn": STREAM_ARN.replace("order-events", "clicks")}, False),
        ({"arn": STREAM_ARN.replace("eu-west-1", "us-east-1")}, False),
        ({"arn": STREAM_ARN.replace("123456789012", "210987654321")}, False),
    ],
)
def test_a_record_is_a_replay_only_if_its_stream_and_arrival_time_also_match(
    dynamodb, other, is_replay, caplog
):
    for fields in ({}, other, other):
        Billing(dynamodb, broken).invoke({"Records": [entry(0, "alice", **fields)]})
    assert dynamodb.depth(CONSUMER, ALICE) == (1 if is_replay else 2)
    assert ("two streams" in caplog.text) != is_replay


def test_two_streams_under_one_key_cause_a_warning(dynamodb, caplog):
    clicks = STREAM_ARN.replace("order-events", "clicks")
    for each in (entry(0, "alice"), entry(1, "alice"), entry(2, "alice", arn=clicks)):
        Billing(dynamodb, broken).invoke({"Records": [each]})
    (warning,) = (each for each in caplog.messages if "two streams" in each)
    assert "order-events and clicks" in warning
    assert "alice" not in warning
