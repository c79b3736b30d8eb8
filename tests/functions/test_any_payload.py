"""The order-latency function with the stage setting ``"payloads": "any"``."""

import gzip
import json

import pytest

from shardlane import BadEvent
from shardlane.parking.keys import key_hash
from shardlane.parking.redrive import redrive_event
from shardlane_cli.redrive.on_failure import mark_unordered
from tests.functions.order_latency import NOW_MS, Function
from tests.shardlane.parking.lots import TABLE, dynamodb_store
from tests.support.entries import entry, sequence
from tests.support.packed import packed

ORDER = b'{"id": 1, "card": "private"}'
AGGREGATE = packed([("private-a", ORDER), ("private-b", ORDER)])
SLOW = b'{"seq": 0, "sent_ms": 1780000000000, "handle_ms": 5000}'
PAYLOADS = [ORDER, gzip.compress(ORDER), bytes(range(256)), b"", AGGREGATE, AGGREGATE[:-9], SLOW]
LOT = {"PARKING_TABLE": TABLE, "PARKING_CONSUMER": "lambda-efo", "AWS_DEFAULT_REGION": "eu-west-1"}
SUCCESS = {"batchItemFailures": []}
both_policies = pytest.mark.parametrize("policy", ["stop", "park"])


def arrived(position, ago_ms, data=ORDER, key="private"):
    return entry(position, key, data, approximateArrivalTimestamp=(NOW_MS - ago_ms) / 1000)


def parked_numbers(store):
    records = store.parked("lambda-efo", key_hash("private"), 100)
    return [record.sequence_number for record in records]


@both_policies
def test_every_payload_is_timed_and_none_is_logged_or_stored(monkeypatch, policy):
    records = [arrived(position, 70 + position, data) for position, data in enumerate(PAYLOADS)]
    verbose = {"LOG_KEYS": "true", "POWERTOOLS_LOG_LEVEL": "DEBUG"}
    with dynamodb_store() as store:
        function = Function(monkeypatch, PAYLOADS="any", FAILURE_POLICY=policy, **LOT, **verbose)
        response, output = function({"Records": records})
        assert parked_numbers(store) == []
    assert response == SUCCESS
    assert output.values("ArrivalToReceive") == [70, 71, 72, 73, 74, 75, 76]
    assert output.maximums_ms == [76]
    assert output.values("SendToArrival") == output.samples == function.clock.slept_s == []
    written = json.dumps(output.logs + output.metrics)
    assert "private" not in written
    assert records[0]["kinesis"]["data"] not in written


def test_an_aggregate_counts_once_with_polling_and_with_fan_out(monkeypatch):
    polled = [arrived(0, 80, AGGREGATE), arrived(1, 80)]
    pushed = [arrived(0, 80, key="a"), arrived(0, 80, key="b"), arrived(1, 80)]
    for records in (polled, pushed):
        _, output = Function(monkeypatch, PAYLOADS="any")({"Records": records})
        assert output.values("ArrivalToReceive") == [80, 80]


def test_a_negative_latency_is_published_as_zero(monkeypatch):
    records = [arrived(0, 9), arrived(1, -3)]
    _, output = Function(monkeypatch, PAYLOADS="any")({"Records": records})
    assert output.values("ArrivalToReceive") == [9, 0]


@both_policies
def test_records_that_were_parked_before_the_switch_survive_a_redrive(monkeypatch, policy):
    with dynamodb_store() as store:
        before = Function(monkeypatch, FAILURE_POLICY="park", **LOT)
        assert before({"Records": [arrived(0, 70), arrived(1, 70)]})[0] == SUCCESS
        after = Function(monkeypatch, PAYLOADS="any", FAILURE_POLICY=policy, **LOT)
        assert after({"Records": [arrived(2, 50)]})[0] == SUCCESS
        response, output = after(redrive_event([key_hash("private")]))
        assert parked_numbers(store) == [sequence(0), sequence(1)]
    assert "does not apply to redriven" in json.dumps(response)
    assert output.values("ArrivalToReceive") == [50]


def test_a_resent_record_is_not_acknowledged(monkeypatch):
    resent = {"Records": [mark_unordered(arrived(0, 70))]}
    response, output = Function(monkeypatch, PAYLOADS="any")(resent)
    assert response["batchItemFailures"] == [{"itemIdentifier": sequence(0)}]
    assert output.values("ArrivalToReceive") == []


@pytest.mark.parametrize(
    "record", [None, {"eventSource": "aws:sqs"}, entry(0, approximateArrivalTimestamp="now")]
)
def test_an_event_from_elsewhere_is_refused_with_the_fields_that_it_lacks(monkeypatch, record):
    with pytest.raises(BadEvent, match="approximateArrivalTimestamp"):
        Function(monkeypatch, PAYLOADS="any")({"Records": [record]})


@pytest.mark.parametrize("data", PAYLOADS[:4], ids=["json", "gzip", "binary", "empty"])
def test_the_strict_error_names_the_setting(monkeypatch, data):
    _, output = Function(monkeypatch)({"Records": [arrived(0, 70, data)]})
    (warning,) = output.logs
    assert 'set "payloads": "any"' in warning["shardlane"]["failures"][0]["reason"]
