"""In-process tests of the order-latency function with the sample events.

The lab runs the same function in the real runtime client.
"""

from __future__ import annotations

import base64
import json
import subprocess
import sys
from collections import Counter
from typing import Any

import pytest
from moto.dynamodb.responses import DynamoHandler

from shardlane import BadEvent
from shardlane.parking.keys import key_hash
from shardlane.parking.redrive import redrive_event
from shardlane_cli.redrive.on_failure import mark_unordered
from shardlane_lab.aws.cloudwatch import embedded_data
from shardlane_lab.metric import dimensions
from tests.functions.order_latency import ENVIRON, NOW_MS, ROOT, Function, Output, event
from tests.shardlane.parking.lots import TABLE, dynamodb_store
from tests.support.entries import entry


@pytest.fixture(params=["1", "4"])
def function(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Function:
    return Function(monkeypatch, WORKERS=str(request.param))


@pytest.mark.parametrize("name", ["standard", "efo"])
def test_every_record_is_measured(name: str, function: Function) -> None:
    response, output = function(event(name))
    assert response == {"batchItemFailures": []}
    samples = sorted(output.samples, key=lambda sample: sample["seq"])
    records = event(name)["Records"]
    assert samples == [
        {
            "label": "lambda-efo",
            "shard_id": "shardId-000000000000",
            "seq": number,
            "sent_ms": 1_780_000_000_000 + number * 200,
            "scheduled_ms": 1_780_000_000_000 + number * 200,
            "arrival_ms": 1_780_000_000_071 + number * 200,
            "recv_ms": NOW_MS,
            "batch": 3,
            "sequence_number": records[number]["kinesis"]["sequenceNumber"],
        }
        for number in range(3)
    ]


def test_outside_lambda_the_metrics_have_only_service_and_label(function: Function) -> None:
    _, output = function(event("standard"))
    assert sorted(output.values("ArrivalToReceive")) == [29, 229, 429]
    assert output.values("SendToArrival") == [71, 71, 71]
    (measured,) = [blob for blob in output.metrics if "ArrivalToReceive" in blob]
    (directive,) = measured["_aws"]["CloudWatchMetrics"]
    assert directive["Namespace"] == "Shardlane"
    assert [sorted(each) for each in directive["Dimensions"]] == [["label", "service"]]
    units = {each["Name"]: each["Unit"] for each in directive["Metrics"]}
    assert units["ArrivalToReceive"] == units["SendToArrival"] == "Milliseconds"
    assert measured["label"] == "lambda-efo"


@pytest.mark.parametrize("payloads", ["test-load", "any"])
def test_in_lambda_every_value_is_also_published_for_its_function(monkeypatch, payloads):
    function = Function(monkeypatch, AWS_LAMBDA_FUNCTION_NAME="of-prod", PAYLOADS=payloads)
    records = [entry(seq, data=b'{"seq": 0, "sent_ms": 1780000000000}') for seq in range(250)]
    function({"Records": records[:10]})
    _, output = function({"Records": records[10:]})
    lines = [line for line in output.metrics if "ArrivalToReceive" in line]
    assert [len(line["ArrivalToReceive"]) for line in lines] == [10, 100, 100, 40]
    data = [datum for line in lines for datum in embedded_data(json.dumps(line))]
    assert Counter(datum.dimensions for datum in data if datum.name == "ArrivalToReceive") == {
        dimensions(label="lambda-efo", service=output.logs[0]["service"]): 250,
        dimensions(label="lambda-efo", function="of-prod"): 250,
    }


@pytest.mark.parametrize("sent_ms", [1_780_000_000, 1_780_000_000.5, 0, -1, 20_260_528_202_640])
@pytest.mark.parametrize("valid", [0, 1])
def test_a_send_time_in_another_unit_is_omitted_and_logged_once(monkeypatch, sent_ms, valid):
    mistyped = json.dumps({"seq": 1, "sent_ms": sent_ms}).encode()
    records = [entry(0, data=b'{"seq": 0, "sent_ms": 1780000000100}')] * valid
    records += [entry(position, data=mistyped) for position in range(1, 151)]
    response, output = Function(monkeypatch)({"Records": records})
    assert response == {"batchItemFailures": []}
    assert len(output.samples) == len(output.values("ArrivalToReceive")) == len(records)
    assert output.values("SendToArrival") == [-29] * valid
    assert sum("SendToArrival" in line for line in output.metrics) == valid
    (warning,) = [line["message"] for line in output.logs if line["level"] == "WARNING"]
    assert f"omits 150 of {len(records)} records" in warning
    assert "not seconds" in warning


def test_a_bad_record_fails_alone_with_its_reason(function: Function) -> None:
    bad = event("bad-record")["Records"][2]["kinesis"]["sequenceNumber"]
    response, output = function(event("bad-record"))
    assert response == {"batchItemFailures": [{"itemIdentifier": bad}]}
    assert {sample["seq"] for sample in output.samples} >= {0, 1}
    (warning,) = [line for line in output.logs if line["level"] == "WARNING"]
    assert warning["shardlane"]["failures"][0]["sequence_number"] == bad
    assert "field seq is missing" in warning["shardlane"]["failures"][0]["reason"]


def test_a_foreign_payload_fails_with_the_fields_that_it_needs(function):
    console = event("standard")
    console["Records"][0]["kinesis"]["data"] = base64.b64encode(b"Hello, this is a test").decode()
    response, output = function(console)
    assert response["batchItemFailures"]
    (warning,) = [line for line in output.logs if line["level"] == "WARNING"]
    reason = warning["shardlane"]["failures"][0]["reason"]
    assert 'expected a JSON object with the numbers "seq" and "sent_ms"' in reason
    assert "Hello" not in reason


def test_a_redriven_record_is_logged_but_not_in_the_latency_metrics(monkeypatch):
    batch = event("several-keys")
    batch["Records"][1]["kinesis"]["data"] = base64.b64encode(b"not test load").decode()
    with dynamodb_store():
        function = Function(
            monkeypatch,
            FAILURE_POLICY="park",
            PARKING_TABLE=TABLE,
            PARKING_CONSUMER="lambda-efo",
            AWS_DEFAULT_REGION="eu-west-1",
        )
        response, _ = function(batch)  # parks both of Bob's records
        assert response == {"batchItemFailures": []}
        _, output = function(redrive_event([key_hash("bob")], skip_first="not test load"))
    marks = {sample["seq"]: sample.get("redriven") for sample in output.samples}
    assert marks == {0: None, 2: None, 3: None, 5: None, 4: True}
    assert output.maximums_ms == [max(output.values("ArrivalToReceive")), "omitted"]
    assert len(output.values("ArrivalToReceive")) == len(output.values("SendToArrival")) == 4


def test_a_resent_record_is_logged_but_not_in_the_latency_metrics(monkeypatch):
    resent = mark_unordered(event("several-keys")["Records"][0])
    _, output = Function(monkeypatch)({"Records": [resent]})
    assert [sample.get("redriven") for sample in output.samples] == [True]
    assert output.maximums_ms == ["omitted"]
    assert output.values("ArrivalToReceive") == output.values("SendToArrival") == []


@pytest.mark.parametrize("policy", ["stop", "park"])
def test_a_slow_table_adds_latency_only_to_records_with_handle_ms(policy, monkeypatch):
    batch, respond = event("standard"), DynamoHandler.call_action
    slow = {"seq": 2, "sent_ms": 1.0, "handle_ms": 5}
    batch["Records"][2]["kinesis"]["data"] = base64.b64encode(json.dumps(slow).encode()).decode()

    def respond_after_a_second(request):
        function.clock.now_ms += 1_000
        return respond(request)

    with dynamodb_store():
        function = Function(
            monkeypatch,
            FAILURE_POLICY=policy,
            PARKING_TABLE=TABLE,
            PARKING_CONSUMER="lambda-efo",
            AWS_DEFAULT_REGION="eu-west-1",
            WORKERS="4",
        )
        monkeypatch.setattr(DynamoHandler, "call_action", respond_after_a_second)
        response, output = function(batch)
    assert response == {"batchItemFailures": []}
    received = {each["seq"]: each["recv_ms"] - NOW_MS for each in output.samples}
    assert received == {0: 0, 1: 0, 2: 1_000}
    assert sorted(output.values("ArrivalToReceive")) == [229, 429, 1_029]
    assert output.maximums_ms == [1_029]


DIRECT_CALL = """
import json, sys
from functions.order_latency.handler import lambda_handler
from tests.support.entries import Context
json.dump(lambda_handler(json.load(sys.stdin), Context()), sys.stderr)
"""


def test_a_direct_call_requires_only_the_failure_policy(monkeypatch):
    def call():
        command, text = [sys.executable, "-c", DIRECT_CALL], json.dumps(event("efo"))
        return subprocess.run(
            command, cwd=ROOT, input=text, capture_output=True, text=True, check=False
        )

    for name in ENVIRON:
        monkeypatch.delenv(name, raising=False)
    assert "SettingsError: FAILURE_POLICY" in call().stderr
    monkeypatch.setenv("FAILURE_POLICY", "stop")
    done = call()
    assert json.loads(done.stderr) == {"batchItemFailures": []}
    assert Output(done.stdout).values("SendToArrival") == [71, 71, 71]


def test_a_key_is_measured_in_order(function: Function) -> None:
    samples = function(event("several-keys"))[1].samples
    assert [sample["seq"] for sample in samples if sample["seq"] in (0, 3, 5)] == [0, 3, 5]
    assert len(samples) == 6
    assert not any("key" in sample for sample in samples)


def test_an_empty_batch_is_a_success(function: Function) -> None:
    response, output = function(event("empty"))
    assert response == {"batchItemFailures": []}
    assert output.logs == output.values("ArrivalToReceive") == []


@pytest.mark.parametrize("wrong", [{}, {"Records": None}, {"Records": "many"}, [], None])
def test_a_malformed_event_is_refused_with_what_is_missing(wrong: Any, function: Function) -> None:
    with pytest.raises(BadEvent, match="no Records list"):
        function(wrong)


def test_a_large_batch_fits_the_limits_of_log_lines_and_metrics(function: Function) -> None:
    (first, *_), count = event("standard")["Records"], 1_050
    records = [
        first | {"kinesis": first["kinesis"] | {"sequenceNumber": str(10**55 + number)}}
        for number in range(count)
    ]
    _, output = function({"Records": records})
    assert [len(each) for each in output.samples_a_line] == [500, 500, 50]
    assert len(output.values("ArrivalToReceive")) == count
    measured = [blob for blob in output.metrics if "ArrivalToReceive" in blob]
    assert all(len(blob["ArrivalToReceive"]) <= 100 for blob in measured)
    assert all(blob["label"] == "lambda-efo" for blob in measured)


def test_each_line_has_its_own_highest_latency_even_if_zero_or_negative(monkeypatch):
    first, records = event("standard")["Records"][0], []
    for number in range(1_050):
        latency_ms = {250: 7_000, 750: 0}.get(number, -2_000)
        changes = {
            "sequenceNumber": str(10**55 + number),
            "approximateArrivalTimestamp": (NOW_MS - latency_ms) / 1000,
        }
        records.append(first | {"kinesis": first["kinesis"] | changes})
    _, output = Function(monkeypatch)({"Records": records})
    assert output.maximums_ms == [7_000, 0, -2_000]


def test_a_negative_latency_is_published_as_zero_but_logged_as_measured(monkeypatch):
    function = Function(monkeypatch)
    function.clock.now_ms -= 100
    _, output = function(event("standard"))
    assert output.values("ArrivalToReceive") == [329, 129, 0]
    assert [each["recv_ms"] - each["arrival_ms"] for each in output.samples] == [329, 129, -71]


def test_a_high_log_level_suppresses_the_samples_but_not_the_metrics(monkeypatch):
    _, output = Function(monkeypatch, POWERTOOLS_LOG_LEVEL="WARNING")(event("standard"))
    assert output.samples == []
    assert len(output.values("ArrivalToReceive")) == 3


def test_keys_are_in_the_log_if_switched_on(monkeypatch: pytest.MonkeyPatch) -> None:
    samples = Function(monkeypatch, LOG_KEYS="true")(event("several-keys"))[1].samples
    assert [sample["key"] for sample in samples] == [
        "alice",
        "bob",
        "carol",
        "alice",
        "bob",
        "alice",
    ]


def test_handler_sleeps_for_the_handle_ms_of_each_record(function: Function) -> None:
    slow = event("standard")
    for number, record in enumerate(slow["Records"], start=1):
        load = {"seq": number, "sent_ms": 1.0, "handle_ms": 250.0 * number}
        record["kinesis"]["data"] = base64.b64encode(json.dumps(load).encode()).decode()
    response, output = function(slow)
    assert response == {"batchItemFailures": []}
    count = len(slow["Records"])
    assert sorted(function.clock.slept_s) == [0.25 * each for each in range(1, count + 1)]
    assert len(output.samples) == count


@pytest.mark.parametrize("handle_ms", [-1, 60_001, "1", True])
def test_a_record_that_asks_for_too_much_time_fails_alone(
    handle_ms: Any, function: Function
) -> None:
    slow = event("standard")
    load = {"seq": 1, "sent_ms": 1.0, "handle_ms": handle_ms}
    kinesis = slow["Records"][0]["kinesis"]
    kinesis["data"] = base64.b64encode(json.dumps(load).encode()).decode()
    response, _ = function(slow)
    assert response == {"batchItemFailures": [{"itemIdentifier": kinesis["sequenceNumber"]}]}
    assert function.clock.slept_s == []
