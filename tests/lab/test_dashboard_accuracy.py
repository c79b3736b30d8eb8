"""Each line and tile of the dashboard preview is right, or says why it is not drawn."""

import asyncio
import html
import json
import re
import time
from dataclasses import replace

import pytest

from shardlane_lab.aws.cloudwatch import CloudWatchFeed
from shardlane_lab.aws.functions import LocalFunction
from shardlane_lab.aws.sandbox import FunctionConfig
from shardlane_lab.cli.experiments import play
from shardlane_lab.dashboard import drawn_lines, local_metrics, read_dashboard, run_metrics
from shardlane_lab.experiment import file as experiment_file
from shardlane_lab.experiment.record import Journal, write_run
from shardlane_lab.experiment.virtual import SimulatedRun
from shardlane_lab.predict.fast_run import fast_run
from shardlane_lab.predict.model import CALIBRATIONS
from tests.lab.aws.conftest import local_aws
from tests.lab.aws.synthesized_app import SynthesizedApp, nested_stack
from tests.lab.dashboard_builders import AGE, MOST, alarm, dashboard, graph, recorded, rendered
from tests.lab.experiment.skewed_account import finished_run

__all__ = ["local_aws"]

TILE = {"type": "alarm", "properties": {"alarms": ["arn:aws:cloudwatch:r:1:alarm:late"]}}
SILENCE = {"ComparisonOperator": "LessThanThreshold", "TreatMissingData": "breaching"}
NOT_RECORDED = "the lab did not record this metric"
NOW_S = time.time() // 60 * 60 + 86_400
"""A time range that ends here excludes the logs of the tests' real invocations."""


@pytest.fixture
def text(tmp_path):
    """Returns the text of a dashboard's page, without that of its plots."""

    def render(shown, metrics):
        page = re.sub(r"(?s)<(svg|style).*?</\1>|<[^>]+>", " ", rendered(tmp_path, shown, metrics))
        return " ".join(html.unescape(page).split())

    return render


def arithmetic(expression):
    hidden = {"visible": False, "period": 60}
    return graph(
        [{"expression": expression, "id": "own"}],
        [{"expression": "m1 / 2", "id": "half"} | hidden],
        [{"expression": "own", "id": "back"} | hidden],
        [*AGE, MOST | hidden],
        ["Own", "Never", {"id": "never"} | hidden],
    )


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("m1 + never", {0: 8, 2: 4}),
        ("100 * never / m1", {0: 0, 2: 0}),
        ("m1 / never", {}),
        ("m1 / never + m1", {0: 8, 2: 4}),
        ("half + half * (3 - 1)", {0: 12, 2: 6}),
    ],
)
def test_arithmetic_counts_a_gap_as_zero_and_can_use_other_expressions(expression, expected):
    (widget,) = dashboard(arithmetic(expression)).widgets
    assert [points for _, points in drawn_lines(widget, recorded([8], [], [4]))] == [expected]


@pytest.mark.parametrize(
    ("widget", "reason"),
    [
        *[
            (arithmetic(expression), "the expression")
            for expression in ("own + 1", "back", "absent", "5", "m1 + 1 / 0", "m1 ^ 2", "m1 +")
        ],
        (graph(AGE, [".", "Other", ".", "."]), '"." and "..." are not supported'),
        (graph(AGE, ["...", {"stat": "Sum"}]), '"." and "..." are not supported'),
        (graph([*AGE, {"region": "eu-west-1"}]), "another account or Region"),
        (graph([*AGE, {"accountId": "111122223333"}]), "another account or Region"),
        (
            {
                "type": "metric",
                "properties": {"metrics": [AGE], "setPeriodToTimeRange": True, "start": "-PT3M"},
            },
            "a widget's own time range",
        ),
        (graph(AGE[:3]), "a metric needs a namespace"),
        (graph([*AGE, {"stat": "p0"}]), "the statistic p0"),
        (graph([*AGE, {"period": 10}]), "a period below a minute"),
        (
            {"type": "metric", "properties": {"annotations": TILE["properties"]}},
            "a widget of type alarm graph",
        ),
        (
            {"type": "explorer", "properties": {"metrics": [{"metricName": "Errors"}]}},
            "a widget of type explorer",
        ),
    ],
)
def test_unsupported_widget_gives_a_reason_and_the_others_are_drawn(text, widget, reason):
    page = text(dashboard(widget, graph([*AGE, MOST])), recorded([8]))
    assert f"not drawn: {reason}" in page
    assert "age 8" in page
    assert "no data" not in page


@pytest.mark.parametrize(
    "line",
    [
        [*AGE, {"period": 30}],
        *([{"expression": value}] for value in ("5", "-5", "2 ^ 3", "1 / 0", "TIME_SERIES(5)")),
    ],
)
def test_short_period_or_constant_hides_only_its_own_line(text, line):
    page = text(dashboard(graph([*AGE, MOST], line)), recorded([8]))
    assert "age 8" in page
    assert page.count("is not supported in the preview") == 1


def dashboard_resource(*widgets):
    body = {"Fn::Sub": json.dumps({"widgets": widgets})}
    return {"Type": "AWS::CloudWatch::Dashboard", "Properties": {"DashboardBody": body}}


@pytest.mark.parametrize(
    ("location", "is_drawn"),
    [
        ({"accountId": "${AWS::AccountId}", "region": "${AWS::Region}"}, True),
        ({"accountId": "111122223333"}, True),
        ({"region": "eu-west-1"}, True),
        ({"accountId": "444455556666", "region": "eu-west-1"}, False),
        ({"accountId": "111122223333", "region": "ap-south-1"}, False),
    ],
)
def test_line_can_name_only_its_own_stacks_account_and_region(text, tmp_path, location, is_drawn):
    widget = graph([*AGE, MOST | location])
    widget["properties"]["region"] = "${AWS::Region}"
    app = SynthesizedApp(tmp_path)
    app.stack("shop", {"D": dashboard_resource(widget)}, environment="aws://111122223333/eu-west-1")
    app.stack("replica", {}, environment="aws://444455556666/ap-south-1")
    page = text(read_dashboard(tmp_path), recorded([8]))
    assert ("age 8" if is_drawn else "age not drawn: another account or Region") in page


def test_stack_without_an_environment_has_the_local_region(text, tmp_path):
    widget = graph([*AGE, MOST | {"region": "${AWS::Region}"}])
    widget["properties"]["region"] = "ap-south-1"
    SynthesizedApp(tmp_path).stack("shop", {"D": dashboard_resource(widget)})
    assert "age 8" in text(read_dashboard(tmp_path), recorded([8]))


@pytest.mark.parametrize("dimensions", [[], ["level"]])
@pytest.mark.parametrize("place", ["same stack", "other stack", "nested stack", "conditional"])
def test_lines_and_tiles_of_a_metric_filter_are_refused(text, tmp_path, place, dimensions):
    published = {"MetricNamespace": "Own", "MetricName": "Age", "MetricValue": "1"}
    if dimensions:
        published["Dimensions"] = [{"Key": name, "Value": f"$.{name}"} for name in dimensions]
    properties = {"LogGroupName": {"Fn::ImportValue": "logs"}, "MetricTransformations": [published]}
    filters = {"Filter": {"Type": "AWS::Logs::MetricFilter", "Properties": properties}}
    rule = {"AlarmName": "late", "Namespace": "Own", "MetricName": "Age", "Statistic": "Sum"}
    rule |= {"Period": 60, "EvaluationPeriods": 1, "Threshold": 1, **SILENCE}
    rule["Dimensions"] = [{"Name": name, "Value": "ERROR"} for name in dimensions]
    line = ["Own", "Age", *dimensions, *["ERROR"] * len(dimensions), {"id": "f"}]
    resources = {
        "Alarm": {"Type": "AWS::CloudWatch::Alarm", "Properties": rule},
        "D": dashboard_resource(graph(line, [{"expression": "f + m1"}], [*AGE, MOST]), TILE),
    }
    resources |= {
        "same stack": filters,
        "nested stack": {"Logs": nested_stack("logs")},
        "conditional": {"Filter": filters["Filter"] | {"Condition": "OnAws"}},
    }.get(place, {})
    conditions = {"OnAws": {"Fn::Equals": [{"Fn::ImportValue": "stage"}, "prod"]}}
    app = SynthesizedApp(tmp_path).stack("other", filters if place == "other stack" else {})
    app.stack("shop", resources, nested={"logs": {"Resources": filters}}, Conditions=conditions)
    page = text(read_dashboard(tmp_path), recorded([8]))
    reason = "the lab does not run log metric filters"
    assert f"Age not drawn: {reason} f + m1 not drawn: {reason} age 8" in page
    assert f"late Not evaluated locally {reason}" in page


def metric_filter(group="logs", name="Errors", value="1"):
    published = {"MetricNamespace": "Own", "MetricName": name, "MetricValue": value}
    properties = {"LogGroupName": group, "MetricTransformations": [published]}
    return {"Type": "AWS::Logs::MetricFilter", "Properties": properties}


@pytest.mark.parametrize("place", ["group", "name", "value"])
@pytest.mark.parametrize("index", [{"Ref": "Index"}, "{{resolve:ssm:index}}"])
def test_metric_filter_can_select_by_an_index_that_only_aws_knows(text, tmp_path, place, index):
    resources = {
        "Filter": metric_filter(**{place: {"Fn::Select": [index, ["1", "2"]]}}),
        "D": dashboard_resource(graph([*AGE, MOST], ["Own", "Errors"])),
    }
    SynthesizedApp(tmp_path).stack("shop", resources, Parameters={"Index": {"Type": "Number"}})
    page = text(read_dashboard(tmp_path), recorded([8]))
    assert "age 8" in page
    assert ("does not run log metric filters" in page) == (place != "name")


@pytest.mark.parametrize("name", ["LogGroupName", "FilterPattern"])
def test_other_properties_of_a_metric_filter_are_ignored(text, tmp_path, name):
    resources = {"Filter": metric_filter(), "D": dashboard_resource(graph(["Own", "Errors"]))}
    # Only AWS can expand the macro, and the lab cannot evaluate the function without it.
    resources["Filter"]["Properties"][name] = {"Fn::Join": {"Fn::Transform": {"Name": "Parts"}}}
    SynthesizedApp(tmp_path).stack("shop", resources)
    page = text(read_dashboard(tmp_path), recorded([8]))
    assert "Errors not drawn: the lab does not run log metric filters" in page


@pytest.mark.parametrize(
    ("section", "value"),
    [
        ("Outputs", "1"),
        ("Parameters", {"Ref": "Inner"}),
        ("Conditions", {"Fn::If": ["Missing", "1", "2"]}),
        ("Mappings", {"Fn::FindInMap": ["Missing", "a", "b"]}),
        ("Metadata", {"Fn::GetAtt": ["Inner", "Outputs.Value"]}),
    ],
)
def test_nested_yaml_template_can_have_an_empty_section(text, tmp_path, section, value):
    resources = {"Filter": metric_filter(value=value), "Inner": nested_stack("inner")}
    resources["Inner"]["Properties"]["Parameters"] = None
    inner = {
        "Parameters": {"Value": {"Type": "String", "Default": "1"}},
        "Resources": {},
        "Outputs": {"Value": {"Value": {"Ref": "Value"}}},
    }
    board = dashboard_resource(graph([*AGE, MOST], ["Own", "Errors"]))
    SynthesizedApp(tmp_path).stack(
        "shop", {"Logs": nested_stack("logs"), "D": board}, nested={"logs": {}, "inner": inner}
    )
    yaml = f"{section}:\nResources: {json.dumps(resources)}\n"
    (tmp_path / "logs.nested.template.json").write_text(yaml)
    page = text(read_dashboard(tmp_path), recorded([8]))
    assert "age 8 Errors not drawn: the lab does not run log metric filters" in page


@pytest.mark.parametrize("view", ["gauge", "bar", "pie", "table"])
def test_chart_of_the_time_range_covers_all_minutes(text, view):
    widget = graph([*AGE, MOST])
    widget["properties"] |= {"view": view, "setPeriodToTimeRange": True}
    assert "age 8" in text(dashboard(widget), recorded([8], [4]))


def test_threshold_is_drawn_on_the_axis_of_its_line(tmp_path):
    shown = dashboard(graph([*AGE, MOST | {"yAxis": "right"}]), alarms=(alarm(100),))
    assert "stroke: var(--alarm)" in rendered(tmp_path, shown, recorded([150]))


@pytest.mark.parametrize(
    ("alarms", "values", "reason"),
    [
        ((), [1], "it uses a metric query"),
        ((alarm(Statistic="tm99"),), [1], "the statistic tm99"),
        ((alarm(),), [], "there are no metrics"),
    ],
)
def test_tile_without_a_state_gives_a_reason(text, alarms, values, reason):
    page = text(dashboard(TILE, alarms=alarms), recorded(values))
    assert f"late Not evaluated locally {reason}" in page


@pytest.mark.parametrize(
    ("rule", "values", "unfinished", "finished"),
    [
        ({}, [[5], []], "ALARM", "OK"),
        ({}, [[5], [0]], "ALARM", "OK"),
        ({}, [[0], [5]], "ALARM", "ALARM"),
        (SILENCE, [[5], []], "OK", "ALARM"),
        (SILENCE, [[5], [0]], "OK", "ALARM"),
        (SILENCE, [[0], [5]], "OK", "OK"),
    ],
)
def test_unfinished_minute_changes_an_alarm_only_once_its_count_is_decisive(
    rule, values, unfinished, finished
):
    rule = {"Statistic": "Sum", "TreatMissingData": "notBreaching"} | rule
    counting = alarm(1, EvaluationPeriods=1, DatapointsToAlarm=1, **rule)
    assert counting.history(replace(recorded(*values), partial_minutes=1))[-1] == unfinished
    assert counting.history(recorded(*values))[-1] == finished


@pytest.mark.parametrize("kind", ["full", "fast", "aws"])
def test_saved_run_refuses_unsaved_metrics_and_says_if_it_is_simulated(
    text, assembly, tmp_path, kind
):
    experiment = experiment_file.load(experiment_file.find("round-1")).shortened(20.0)
    if kind == "full":
        play(Journal(tmp_path), experiment, SimulatedRun)
    elif kind == "fast":
        write_run(tmp_path, fast_run(experiment, CALIBRATIONS["H1"]))
    else:
        write_run(tmp_path, finished_run(start_s=0, seconds=420))
    shown = read_dashboard(assembly)
    tiles = replace(shown, widgets=[widget for widget in shown.widgets if widget.kind == "alarm"])
    page = text(tiles, run_metrics(assembly, tmp_path, shown.metrics))
    state = "OK" if kind == "full" else f"Not evaluated locally {NOT_RECORDED}"
    assert f"lambda-standard-dead {state}" in page
    assert "lambda-standard-mostly-parked Not evaluated locally" in page
    assert ("This run is simulated" in page) == (kind != "aws")


# --- the local stack --------------------------------------------------------------------------


@pytest.fixture
def live_text(text, local_aws):
    def render(shown, **options):
        now_ms = NOW_S * 1000 + 500
        return text(shown, local_metrics(shown.metrics, local_aws.client, now_ms=now_ms, **options))

    return render


def publish(local_aws, line, values_by_age_s):
    namespace, name, dimension, value = line
    entry = {"MetricName": name, "Dimensions": [{"Name": dimension, "Value": value}]}
    data = [entry | {"Timestamp": NOW_S - s, "Value": x} for s, x in values_by_age_s.items()]
    local_aws.client("cloudwatch").put_metric_data(Namespace=namespace, MetricData=data)


def test_live_lines_have_exact_dimensions_full_minutes_and_no_guessed_percentile(
    local_aws, live_text
):
    line = ["Shop", "Orders", "service", "billing"]
    publish(local_aws, line, {70: 1, 50: 2, 5: 4})
    lines = [[*line, {"stat": stat, "label": stat, "period": 60}] for stat in ("Sum", "p99")]
    page = live_text(dashboard(graph(*lines, line[:2])))
    assert f"Sum 6 p99 not drawn: {NOT_RECORDED}'s percentiles Orders no data" in page


@pytest.mark.parametrize(
    ("line", "is_published"),
    [
        ("AWS/Lambda DroppedEventCount EventSourceMappingUUID u", True),
        ("AWS/Kinesis WriteProvisionedThroughputExceeded StreamName s", True),
        ("AWS/Lambda ConcurrentExecutions FunctionName f", False),
        ("AWS/Lambda Invocations FunctionName f Resource f:live", False),
        ("AWS/Kinesis IncomingRecords StreamName s ShardId 0", False),
        ("AWS/DynamoDB ConsumedReadCapacityUnits TableName t", False),
        ("Shardlane Lag StreamName s Application billing", False),
    ],
)
def test_only_a_published_metric_can_have_no_data(live_text, line, is_published):
    page = live_text(dashboard(graph([*line.split(), {"id": "m"}], [{"expression": "m * 2"}])))
    expected = "no data" if is_published else f"not drawn: {NOT_RECORDED}"
    assert f"{line.split()[1]} {expected} m * 2 {expected}" in page


@pytest.mark.parametrize(
    "reference",
    [
        {"Fn::GetAtt": ["Service", "Name"]},
        {"Fn::Select": [6, {"Fn::Split": [":", {"Fn::ImportValue": "another-app"}]}]},
    ],
)
@pytest.mark.parametrize("line", [["Shop", "Load", "Name", "@"], ["@", "Load"], ["Shop", "@Load"]])
def test_line_on_a_name_without_a_local_value_is_refused(live_text, tmp_path, reference, line):
    start, end = json.dumps({"widgets": [graph(line)]}).split("@")
    body = {"DashboardBody": {"Fn::Join": ["", [start, reference, end]]}}
    resources = {
        "Service": {"Type": "AWS::ECS::Service"},
        "Dashboard": {"Type": "AWS::CloudWatch::Dashboard", "Properties": body},
    }
    SynthesizedApp(tmp_path).stack("shop", resources)
    assert f"Load not drawn: {NOT_RECORDED}" in live_text(read_dashboard(tmp_path))


def test_number_without_a_local_value_affects_only_its_alarm(text, tmp_path):
    limit, widget = {"Fn::ImportValue": "limit"}, graph([*AGE, MOST])
    widget["properties"]["annotations"] = {"horizontal": [{"value": "@"}]}
    start, end = json.dumps({"widgets": [widget, TILE]}).split(' "@"')
    body = {"DashboardBody": {"Fn::Join": ["", [start, limit, end]]}}
    rule = {"AlarmName": "late", "Namespace": "Own", "MetricName": "Age", "Statistic": "Sum"}
    rule |= {"Period": 60, "EvaluationPeriods": 1, "Threshold": limit, **SILENCE}
    resources = {
        "Alarm": {"Type": "AWS::CloudWatch::Alarm", "Properties": rule},
        "Dashboard": {"Type": "AWS::CloudWatch::Dashboard", "Properties": body},
    }
    SynthesizedApp(tmp_path).stack("shop", resources)
    page = text(read_dashboard(tmp_path), recorded([8]))
    assert "age 8" in page
    assert "late Not evaluated locally" in page


@pytest.mark.parametrize("busy_minutes", [1, 20])
@pytest.mark.parametrize(
    ("minutes", "tile"),
    [(180, "In alarm"), (5, "In alarm"), (2, "Not evaluated locally the time range is too short")],
)
def test_short_time_range_does_not_hide_a_stopped_consumer(
    local_aws, live_text, busy_minutes, minutes, tile
):
    traffic = ["Shop", "Traffic", "minutes", str(busy_minutes)]
    publish(local_aws, traffic, {60 * minute: 1 for minute in range(busy_minutes)})
    publish(local_aws, AGE, {1_200: 1})
    dead = alarm(1, EvaluationPeriods=5, DatapointsToAlarm=5, **SILENCE)
    shown = dashboard(TILE, graph(traffic), alarms=(dead,))
    assert f"late {tile}" in live_text(shown, minutes=minutes)


@pytest.mark.long("it runs functions in real processes, and waits for a timeout")
def test_duration_percentiles_include_timeouts_and_crashes_of_each_function(local_aws, tmp_path):
    source = "import os, time\ndef handler(event, context):\n    exec(event['code'])\n"
    (tmp_path / "app.py").write_text(source, encoding="utf-8")
    calls = {
        "first": ("/aws/lambda/first", ["", "time.sleep(0.1)", "time.sleep(0.3)"]),
        "second": ("/aws/lambda/first", ["", "os._exit(1)", "time.sleep(600)"]),
        "alone": (None, ["", "print(end='REPORT', flush=True)", "1 / 0"]),
    }
    places, durations = {}, {}
    feed = CloudWatchFeed(local_aws.client, places)

    async def invoke_all():
        for name, (group, codes) in calls.items():
            config = FunctionConfig(
                name=name, handler="app.handler", code_folder=tmp_path, log_group=group, timeout_s=2
            )
            function = LocalFunction(config, on_log=feed.log, observer=feed.observe)
            places[name] = (config.log_group_name, function.log_stream)
            try:
                results = [await function.invoke({"code": code}) for code in codes]
            finally:
                await function.stop()
            durations[name] = sorted(result.duration_ms for result in results)
        await feed.publish()

    asyncio.run(invoke_all())
    for name in calls:
        line = ["AWS/Lambda", "Duration", "FunctionName", name]
        stats = ("p10", "p50", "p99", "SampleCount")
        shown = dashboard(graph(*([*line, {"stat": stat, "period": 86_400}] for stat in stats)))
        metrics = local_metrics(shown.metrics, local_aws.client, now_ms=time.time() * 1000)
        values = [points[0] for _, points in drawn_lines(shown.widgets[0], metrics)]
        assert values == pytest.approx([*durations[name], 3], abs=0.01)
