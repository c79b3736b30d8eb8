"""The order-latency function with a metric that the app's owner has added."""

import json
from collections import Counter

import pytest

from shardlane import BadEvent
from shardlane.parking.keys import key_hash
from shardlane.parking.redrive import redrive_event
from shardlane_cli.redrive.on_failure import mark_unordered
from shardlane_lab.aws.cloudwatch import embedded_data
from tests.functions.order_latency import Function
from tests.shardlane.parking.lots import TABLE, dynamodb_store
from tests.support.entries import entry

LOAD = b'{"seq": 0, "sent_ms": 1780000000000}'
LOT = {"PARKING_TABLE": TABLE, "PARKING_CONSUMER": "lambda-efo", "AWS_DEFAULT_REGION": "eu-west-1"}
NAME = "AddedByTest"
pytestmark = pytest.mark.filterwarnings("error:No application metrics")


@pytest.fixture(autouse=True)
def in_lambda(monkeypatch):
    monkeypatch.setenv("AWS_LAMBDA_FUNCTION_NAME", "of-prod")


def count_after(function, step):
    """Counts each record after the handler's function ``step``, as an added line would."""
    original = getattr(function.module, step)

    def counting(subject):
        result = original(subject)
        for _ in subject if isinstance(subject, list) else [subject]:
            function.module.metrics.add_metric(name=NAME, unit="Count", value=1)
        return result

    setattr(function.module, step, counting)


def published(output, name=NAME):
    """Returns the number of values in the series of the service and in that of the function."""
    data = (datum for line in output.metrics for datum in embedded_data(json.dumps(line)))
    counts = Counter(tuple(dict(datum.dimensions)) for datum in data if datum.name == name)
    return counts["label", "service"], counts["function", "label"]


@pytest.mark.parametrize("step", ["parse_test_load", "publish_samples"])
@pytest.mark.parametrize("mark", [dict, mark_unordered], ids=["live", "resent"])
def test_each_invocation_publishes_its_counts_with_both_dimension_sets(monkeypatch, step, mark):
    function = Function(monkeypatch)
    count_after(function, step)
    for start, end in ((0, 130), (130, 130), (130, 133)):
        _, output = function({"Records": [mark(entry(n, data=LOAD)) for n in range(start, end)]})
        assert published(output) == (end, end)


@pytest.mark.parametrize("policy", ["stop", "park"])
def test_a_redrive_publishes_its_counts(monkeypatch, policy):
    records = [entry(0, "bob", b"bad"), entry(1, "bob", LOAD), entry(2, "bob", LOAD)]
    with dynamodb_store():
        Function(monkeypatch, FAILURE_POLICY="park", **LOT)({"Records": records})
        function = Function(monkeypatch, FAILURE_POLICY=policy, WORKERS="4", **LOT)
        count_after(function, "publish_samples")
        _, output = function(redrive_event([key_hash("bob")], skip_first="not test load"))
    assert published(output) == (2, 2)


@pytest.mark.parametrize("payloads", ["test-load", "any"])
def test_an_empty_batch_publishes_a_pending_count(monkeypatch, payloads):
    function = Function(monkeypatch, PAYLOADS=payloads)
    function.module.metrics.add_metric(name=NAME, unit="Count", value=1)
    assert published(function({"Records": []})[1]) == (1, 1)


def test_a_call_that_raises_leaves_no_count_for_the_next_one(monkeypatch):
    function = Function(monkeypatch)
    function.module.metrics.add_metric(name=NAME, unit="Count", value=1)
    with pytest.raises(BadEvent):
        function({})
    assert function.module.metrics.metric_set == {}


def test_the_latency_keeps_its_dimensions_after_the_owner_flushes(monkeypatch):
    function = Function(monkeypatch)
    count_after(function, "parse_test_load")
    publish = function.module.publish_samples

    def flush_and_publish(samples):
        function.module.metrics.flush_metrics()
        publish(samples)

    function.module.publish_samples = flush_and_publish
    _, output = function({"Records": [entry(0, data=LOAD)]})
    assert published(output) == published(output, "ArrivalToReceive") == (1, 1)


def test_a_dimension_without_a_metric_does_not_change_the_next_calls_series(monkeypatch):
    function = Function(monkeypatch)
    function.module.metrics.add_dimension("tenant", "alice")
    function({"Records": []})
    _, output = function({"Records": [entry(0, data=LOAD)]})
    assert published(output, "ArrivalToReceive") == (1, 1)


def test_a_failed_flush_does_not_fail_the_next_call(monkeypatch):
    function, batch = Function(monkeypatch), {"Records": [entry(0, data=LOAD)]}
    function.module.metrics.add_metadata("not_json", object())
    with pytest.raises(TypeError):
        function(batch)
    response, output = function(batch)
    assert response == {"batchItemFailures": []}
    assert published(output, "ArrivalToReceive") == (1, 1)
