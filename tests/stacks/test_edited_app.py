"""Extends the stack and removes its parts, as docs/getting-started/own-consumer.md shows."""

import re
from functools import partial

import pytest

from shardlane_cli.main import main
from shardlane_lab.dashboard import read_dashboard
from stacks.errors import SettingsError
from tests.e2e.docs.blocks import named
from tests.stacks.conftest import ECR_IMAGE
from tests.stacks.deployment import conflicts, lost, replaced
from tests.stacks.own_consumer import (
    edited_stack,
    with_alarm,
    with_fan_out,
    with_stack,
    without_measuring,
)

pytestmark = pytest.mark.long("it synthesizes an app for each case")

STREAM_CONSUMER = "AWS::Kinesis::StreamConsumer"
BILLING = named("own-consumer").text
WORKER = {"worker": {"image": ECR_IMAGE}}
LAG, CALLS = "Fan-out consumer lag (ms)", "SubscribeToShard calls per minute"


@pytest.fixture
def edited(synthesized, tmp_path_factory):
    def synthesize(stack, **context):
        return with_stack(partial(synthesized, **context), tmp_path_factory.mktemp("app"), stack)

    return synthesize


def without(kind):
    stack = re.sub(rf" +{kind} = add_latency_consumer.*\n", "", edited_stack(""))
    return re.sub(rf'"lambda-{kind}": {kind}.watched(, )?', "", stack)


def graphs_of(app):
    widgets = read_dashboard(app.folder).widgets
    graphs = {widget.title: widget.lines for widget in widgets if widget.kind == "metric"}
    assert [title for title, lines in graphs.items() if not lines] == []
    return graphs


def headings_of(app):
    widgets = read_dashboard(app.folder).widgets
    return [widget.markdown.splitlines()[0][3:] for widget in widgets if widget.kind == "text"]


def stream_consumers_in(lines):
    dimensions = (dict(line.metric.dimensions) for line in lines)
    return [(values["StreamName"], values["ConsumerName"]) for values in dimensions]


@pytest.mark.parametrize(
    ("deleted", "kept", "source"),
    [("standard", "efo", "Enhanced fan-out"), ("efo", "standard", "Polling")],
)
def test_one_measuring_function_has_its_own_heading(edited, deleted, kept, source):
    app = edited(without(deleted))
    assert headings_of(app)[0] == f"{source} on the stream `order-events`"
    median = graphs_of(app)["Arrival to receive (ms): p50"]
    assert [line.label for line in median] == [f"lambda-{kept}"]


def test_the_printed_removal_keeps_what_the_own_consumer_needs(edited):
    before, after = edited(edited_stack(BILLING)), edited(without_measuring(edited_stack(BILLING)))
    assert after.of_type(STREAM_CONSUMER) == []
    assert conflicts(before, after) == conflicts(after, before) == []
    for kind in ("Kinesis::Stream", "DynamoDB::Table", "SQS::Queue", "Lambda::EventSourceMapping"):
        kept = after.one(f"AWS::{kind}")
        assert kept in before.resources
        assert kept not in replaced(before, after)
    alarms = {alarm.properties["AlarmName"] for alarm in after.of_type("AWS::CloudWatch::Alarm")}
    assert "shardlane-dev-billing-on-failure-queue" in alarms
    assert not {LAG, CALLS} & graphs_of(after).keys()
    sections = ["Latency", "Parking lot", "Invocations", "Failures", "Throttles", "Throughput"]
    assert headings_of(after) == sections


def test_the_measure_stage_is_unchanged_by_the_removal(edited):
    before = edited(edited_stack(BILLING), stage="measure")
    after = edited(without_measuring(edited_stack(BILLING)), stage="measure")
    assert len(after.of_type(STREAM_CONSUMER)) == 1
    assert after.templates.keys() == before.templates.keys()
    assert lost(before, after) == replaced(before, after) == []


def test_a_polling_worker_needs_no_function_and_no_stream_consumer(edited, capsys):
    app = edited(without_measuring(edited_stack("")), **WORKER)
    assert app.of_type(STREAM_CONSUMER) == app.of_type("AWS::Lambda::EventSourceMapping") == []
    assert headings_of(app) == ["Failures", "Throttles", "Throughput", "Workers"]
    incoming, _ = graphs_of(app)["Incoming data per minute"]
    assert dict(incoming.metric.dimensions) == {"StreamName": "order-events"}
    assert main(["lint", str(app.folder)]) == 0, capsys.readouterr()


def test_the_table_leaves_the_stack_with_its_last_user(edited):
    assert edited(without_measuring(edited_stack(""))).of_type("AWS::DynamoDB::Table") == []


def test_a_fan_out_worker_names_its_missing_stream_consumer(edited):
    worker = WORKER["worker"] | {"source": "efo"}
    with pytest.raises(SettingsError, match=r'"source": "efo".*with_spare_consumer=False'):
        edited(without_measuring(edited_stack("")), worker=worker)


def test_the_fan_out_function_names_its_missing_stream_consumer(edited):
    stack = edited_stack("").replace("key=shared.key", "key=None, with_lambda_consumer=False")
    with pytest.raises(SettingsError, match=r"for_lambda.*with_lambda_consumer=False"):
        edited(stack)


def test_the_spare_stream_consumer_can_be_dropped_alone(edited):
    app = edited(edited_stack("").replace("key=shared.key", "key=None, with_spare_consumer=False"))
    assert app.one(STREAM_CONSUMER).properties["ConsumerName"] == "shardlane-dev-lambda-efo"
    assert stream_consumers_in(graphs_of(app)[LAG]) == [
        ("order-events", "shardlane-dev-lambda-efo")
    ]


def test_a_dashboard_without_consumers_asks_for_the_streams_name(edited):
    stack = re.sub(r"(?m)^ +stream_name=orders.*,\n", "", without_measuring(edited_stack("")))
    with pytest.raises(SettingsError, match="StageDashboard needs stream_name"):
        edited(stack)


@pytest.mark.parametrize("stream", ["order-events", "refunds"])
def test_an_own_fan_out_consumer_appears_once_in_both_graphs(edited, stream):
    lines = with_fan_out(BILLING)
    if stream == "refunds":
        other = 'aws_kinesis.Stream(self, "Refunds", stream_name="refunds")'
        lines = lines.replace("stream=orders.stream", f"stream={other}")
    graphs = graphs_of(edited(edited_stack(lines)))
    expected = [
        ("order-events", "shardlane-dev-lambda-efo"),
        ("order-events", "shardlane-dev-boto3-efo"),
        (stream, "shardlane-dev-billing"),
    ]
    assert stream_consumers_in(graphs[LAG]) == stream_consumers_in(graphs[CALLS])[::2] == expected


@pytest.mark.parametrize("email", [None, "ops@example.com"])
def test_the_printed_alarm_notifies_the_stages_topic(edited, email):
    app = edited(with_alarm(edited_stack(BILLING)), **({"alarm_email": email} if email else {}))
    alarm = app.one("AWS::CloudWatch::Alarm", ExtendedStatistic="p99", Threshold=10_000)
    topics = [{"Ref": topic.logical_id} for topic in app.of_type("AWS::SNS::Topic")]
    assert alarm.properties.get("AlarmActions", []) == topics
    assert len(topics) == bool(email)
    (line,) = graphs_of(app)["Billing p99 (ms)"]
    assert (line.metric.name, line.metric.stat) == ("Duration", "p99")


@pytest.mark.parametrize("count", [6, 15])
def test_every_alarm_is_in_a_panel_that_cloudwatch_accepts(edited, count):
    lines = (BILLING.replace('"Billing', f'"Billing{n}') for n in range(count))
    lines = (re.sub(r'"billing"(?=[])])', f'"billing{n}"', text) for n, text in enumerate(lines))
    app = edited(edited_stack("".join(lines)))
    panels = [widget.alarm_names for widget in read_dashboard(app.folder).widgets]
    alarms = [alarm.properties["AlarmName"] for alarm in app.of_type("AWS::CloudWatch::Alarm")]
    assert sorted(name for panel in panels for name in panel) == sorted(alarms)
    assert len(alarms) > max(map(len, panels)) == 100
