"""Options of the model: its Region and account, and how it counts GetRecords calls."""

from contextlib import suppress

import pytest

from shardlane_lab.kinesis.errors import ServiceError
from shardlane_lab.kinesis.limits import service_settings
from shardlane_lab.kinesis.model import Kinesis

STREAM = {"StreamName": "orders"}


def test_region_and_account_are_in_the_stream_arn():
    kinesis = Kinesis(region="eu-west-1", account="111122223333")
    kinesis.call("CreateStream", STREAM | {"ShardCount": 1}, 0)
    arn = "arn:aws:kinesis:eu-west-1:111122223333:stream/orders"
    summary = kinesis.call("DescribeStreamSummary", {"StreamARN": arn}, 0)
    assert summary["StreamDescriptionSummary"]["StreamARN"] == arn


@pytest.mark.parametrize(
    ("shape", "expected"),
    [("token-bucket", [5, 1, 4]), ("sliding-window", [5, 0, 5]), ("fixed-window", [5, 5, 0])],
)
def test_get_records_shape_determines_when_reads_are_throttled(shape, expected):
    kinesis = Kinesis(limits=service_settings({"limits": {"get_records_shape": shape}}).limits)
    kinesis.call("CreateStream", STREAM | {"ShardCount": 1}, 0)
    start = STREAM | {"ShardId": "shardId-000000000000", "ShardIteratorType": "LATEST"}
    iterator = kinesis.call("GetShardIterator", start, 0)
    allowed = dict.fromkeys((900, 1100, 1900), 0)
    for now_ms in allowed:
        for _ in range(10):
            with suppress(ServiceError):
                kinesis.call("GetRecords", iterator, now_ms)
                allowed[now_ms] += 1
    assert list(allowed.values()) == expected
