"""The patched CloudWatch answers each query from the values of its own metric."""

from unittest.mock import Mock

import boto3
import pytest
from botocore.exceptions import ClientError
from moto import mock_aws
from moto.cloudwatch import models

from shardlane_lab.aws import moto_cloudwatch

START_S = 1_780_000_020
SPAN = {"StartTime": START_S, "EndTime": START_S + 600}


@pytest.fixture
def client(monkeypatch):
    """A client of the unpatched CloudWatch. A test's patches end with the test."""
    backend = models.CloudWatchBackend
    monkeypatch.setattr(backend, "get_metric_data", moto_cloudwatch.moto_data)
    monkeypatch.setattr(backend, "get_metric_statistics", moto_cloudwatch.moto_statistics)
    monkeypatch.setattr(models, "daterange", moto_cloudwatch.moto_periods)
    with mock_aws():
        yield boto3.client("cloudwatch", region_name="eu-west-1")


def metric(name="Orders", namespace="Shop", **dimensions):
    pairs = [{"Name": key, "Value": value} for key, value in dimensions.items()]
    return {"Namespace": namespace, "MetricName": name, "Dimensions": pairs}


def put(client, metric, values_by_second):
    entry = {name: metric[name] for name in ("MetricName", "Dimensions")}
    data = [entry | {"Timestamp": START_S + s, "Value": x} for s, x in values_by_second.items()]
    client.put_metric_data(Namespace=metric["Namespace"], MetricData=data)


def query(name, metric, stat="Sum", **options):
    return {"Id": name, "MetricStat": {"Metric": metric, "Period": 60, "Stat": stat}, **options}


def results(client, *queries, **options):
    return client.get_metric_data(MetricDataQueries=queries, **SPAN | options)["MetricDataResults"]


def sums(client, metric):
    """Returns each period's sum by its first second, and checks that both operations agree."""
    points = client.get_metric_statistics(**metric, **SPAN, Period=60, Statistics=["Sum"])
    by_time = {point["Timestamp"]: point["Sum"] for point in points["Datapoints"]}
    (result,) = results(client, query("m", metric))
    assert dict(zip(result["Timestamps"], result["Values"], strict=True)) == by_time
    return {at.timestamp() - START_S: value for at, value in by_time.items()}


@pytest.mark.parametrize("order", ["TimestampAscending", "TimestampDescending"])
@pytest.mark.parametrize("expressions", [[], [{"Id": "copy", "Expression": "hidden"}]])
def test_get_metric_data_returns_the_results_of_moto(client, order, expressions):
    put(client, metric(a="x"), {-1: 9, 0: 1, 59: 2, 130: 4, 600: 9})
    put(client, metric("Refunds", a="x"), {70: 8})
    queries = [
        query("total", metric(a="x"), Label="orders"),
        query("hidden", metric("Refunds", a="x"), ReturnData=False),
        query("highest", metric(a="x"), "Maximum"),
        query("empty", metric("Never", a="x")),
        *expressions,
    ]
    expected = results(client, *queries, ScanBy=order)
    moto_cloudwatch.install()
    assert results(client, *queries, ScanBy=order) == expected
    assert [sorted(result["Values"]) for result in expected[:3]] == [[3, 4], [2, 4], []]
    with pytest.raises(ClientError, match="EndTime must be greater"):
        results(client, *queries, EndTime=START_S - 60)


def test_get_metric_data_scans_only_the_values_of_each_query(client, monkeypatch):
    moto_cloudwatch.install()
    metrics = [metric(name, function=function) for name in "ABCDE" for function in "fg"]
    for each in metrics:
        put(client, each, dict.fromkeys(range(20), 1))
    monkeypatch.setattr(moto_cloudwatch, "moto_data", spy := Mock(wraps=moto_cloudwatch.moto_data))
    found = results(client, *(query(f"m{at}", metrics[at]) for at in range(3)))
    assert [result["Values"] for result in found] == [[20]] * 3
    assert [len(call.args[0].get_all_metrics()) for call in spy.call_args_list] == [20] * 3


def test_namespace_and_dimensions_must_match_exactly(client):
    moto_cloudwatch.install()
    metrics = [metric(a="x"), metric(a="y"), metric(a="x", b="x"), metric(namespace="Own", a="x")]
    for value, each in enumerate(metrics, 1):
        put(client, each, {0: value})
    assert [sums(client, each) for each in metrics] == [{0: 1}, {0: 2}, {0: 3}, {0: 4}]
    assert sums(client, metric(b="x", a="x")) == {0: 3}
    assert sums(client, metric()) == sums(client, metric(b="x")) == {}


def test_lambda_has_a_total_of_all_functions(client):
    moto_cloudwatch.install()
    for name in "fg":
        put(client, metric("Errors", "AWS/Lambda", FunctionName=name), {0: 2})
    assert sums(client, metric("Errors", "AWS/Lambda")) == {0: 4}


def test_periods_start_at_a_full_minute(client):
    moto_cloudwatch.install()
    put(client, metric(), {50: 1, 70: 2, 115: 4})
    assert sums(client, metric()) == {0: 1, 60: 6}
