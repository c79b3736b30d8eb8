"""Pausing a consumer, and event filters on its mapping."""

import dataclasses
import json
import re

import pytest
from aws_cdk import (
    App,
    CfnOutput,
    Duration,
    Environment,
    NestedStack,
    Stack,
    aws_cloudwatch,
    aws_kinesis,
    aws_lambda,
)
from aws_cdk.aws_lambda_event_sources import KinesisEventSource

from shardlane_lab.aws.assembly import synthesis_warnings
from shardlane_lab.aws.template import read_supported
from shardlane_lab.dashboard import parse_alarm
from shardlane_lab.metric import Datum
from stacks.constructs import AlarmProps, ConsumerDashboard, KeyedConsumer, MappingProps
from stacks.settings import stage_settings
from stacks.synth import SettingsError
from tests.e2e.docs.commands import check
from tests.stacks.cloud_assembly import CloudAssembly, recorded
from tests.stacks.construct_helpers import ALARM, new_function, warnings_of
from tests.stacks.deployment import conflicts, replaced
from tools.template.reference_app import ACCOUNT, FOREIGN_FAN_OUT_ARN, REGION

MAPPING, RULE = "AWS::Lambda::EventSourceMapping", "AWS::Events::Rule"
ORDERS = {"data": {"type": ["order"]}}
EUROPE = {"partitionKey": [{"prefix": "eu-"}]}


def connect(stack, *, function=None, hours=24, original=None, mapping=None, **arguments):
    stream = aws_kinesis.Stream(stack, "Stream", retention_period=Duration.hours(hours))
    if original is not None:
        position = aws_lambda.StartingPosition.LATEST
        arguments["adopts"] = KinesisEventSource(stream, starting_position=position, **original)
    arguments = {"function": function or new_function(stack), "source": stream} | arguments
    return KeyedConsumer(
        stack, "Orders", consumer="billing", mapping=MappingProps(**mapping or {}), **arguments
    )


def add_uses_of_the_dead_alarm(app):
    def alarms(name):
        return connect(Stack(app, name)).alarms.by_name

    def composite(stack, alarm):
        aws_cloudwatch.CompositeAlarm(stack, "Down", alarm_rule=alarm)

    widget = aws_cloudwatch.AlarmStatusWidget(alarms=[alarms("imported")["dead"]])
    aws_cloudwatch.Dashboard(Stack(app, "team"), "Dashboard", widgets=[[widget]])
    nested = connect(NestedStack(Stack(app, "parent"), "Inner")).alarms.by_name["dead"]
    CfnOutput(Stack(app, "reader"), "Name", value=nested.alarm_name)
    composite(Stack.of(dead := alarms("combined")["dead"]), dead)
    alarms("named")
    by_name = aws_cloudwatch.Alarm.from_alarm_name
    composite(stack := Stack(app, "paging"), by_name(stack, "Dead", "named-billing-dead"))
    dead = alarms("exported")["dead"]
    CfnOutput(Stack.of(dead), "Dead", value=dead.alarm_arn, export_name="dead")
    harmless = alarms("harmless")
    CfnOutput(Stack.of(harmless["dead"]), "Dead", value=harmless["dead"].alarm_arn)
    composite(Stack(app, "other-alarm"), harmless["failed"])


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pause")
    app = App(outdir=str(folder), analytics_reporting=False)
    kept = {"enabled": False, "filters": [aws_lambda.FilterCriteria.filter(EUROPE)]}
    for name, arguments in {
        "day": {"paused": True},
        "week": {"paused": True, "hours": 168},
        "year": {"paused": True, "hours": 8_760},
        "aging": {"paused": True, "mapping": {"policy": "stop"}},
        "unwatched": {"paused": True, "alarms": None},
        "resumed": {"paused": False, "alarms": None, "mapping": {"filters": [EUROPE]}},
        "filtered": {"alarms": None, "mapping": {"filters": [EUROPE, {"$or": [ORDERS, EUROPE]}]}},
        "kept": {"paused": False, "alarms": None, "original": kept},
        "latest": {"paused": True, "alarms": None, "original": {}},
        "cleared": {"alarms": None, "original": kept, "mapping": {"filters": []}},
    }.items():
        connect(Stack(app, name), **arguments)
    for name, env in (("foreign", Environment(account=ACCOUNT, region=REGION)), ("anywhere", None)):
        stack = Stack(app, name, env=env)
        source = aws_kinesis.StreamConsumer.from_stream_consumer_arn(
            stack, "Efo", FOREIGN_FAN_OUT_ARN
        )
        connect(stack, source=source, paused=True, alarms=AlarmProps(retention_hours=48))
    watched = connect(Stack(app, "watched"), paused=True)
    ConsumerDashboard(Stack(app, "monitoring"), "Dashboard", consumer=watched)
    function = new_function(stack := Stack(app, "shared"))
    first = connect(stack, function=function, alarms=None, paused=True)
    arguments = {"function": function, "consumer": first.part, "alarms": None}
    KeyedConsumer(stack, "Second", source=aws_kinesis.Stream(stack, "Refunds"), **arguments)
    add_uses_of_the_dead_alarm(app)
    app.synth()
    return CloudAssembly(folder)


def states(stack):
    return (
        [each.properties.get("Enabled") for each in stack.of_type(MAPPING)],
        [each.properties["State"] for each in stack.of_type(RULE)],
    )


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("day", ([False], ["DISABLED"])),
        ("resumed", ([True], ["ENABLED"])),
        ("filtered", ([None], ["ENABLED"])),
        ("kept", ([False], ["ENABLED"])),
        ("shared", ([False, None], ["DISABLED", "DISABLED"])),
    ],
)
def test_a_pause_stops_the_mapping_and_every_redrive_of_the_function(made, name, expected):
    assert states(made.stack(name)) == expected


@pytest.mark.parametrize(
    ("name", "limit", "alarm", "after_min"),
    [
        ("day", "retention period of 24 hours.", "12 hours", 12 * 60),
        ("week", "retention period of 168 hours.", "84 hours", 84 * 60),
        ("year", "retention period of 8760 hours.", "168 hours", 168 * 60),
        ("aging", "maximum record age of 1 hour.", "30 minutes", 30),
        ("foreign", "retention period of 48 hours (taken from", "24 hours", 24 * 60),
        ("anywhere", "retention period of 48 hours (taken from", "24 hours", 24 * 60),
    ],
)
def test_synthesis_states_the_limit_and_an_alarm_fires_at_half_of_it(
    made, name, limit, alarm, after_min
):
    (warning,) = (each for each in warnings_of(made, name) if "paused" in each)
    assert limit in warning
    assert f"The paused alarm fires after {alarm}." in warning
    dead = made.stack(name).one(ALARM, TreatMissingData="breaching")
    assert "Condition" not in dead.body
    assert limit in str(dead.properties["AlarmDescription"])
    period_min = dead.properties["Period"] // 60
    assert period_min == 60 or after_min <= 1_440, "CloudWatch rejects a longer window of minutes"
    last_poll = Datum(
        namespace="AWS/Lambda", name="PolledEventCount", dimensions=(), at_ms=0, value=0
    )
    history = parse_alarm(name, dead.properties | {"Dimensions": []}).history(
        recorded([last_poll], 0, after_min + 120)
    )
    assert history.index("ALARM") * period_min == after_min


def test_pause_without_alarms_gets_a_warning(made):
    (warning,) = warnings_of(made, "unwatched")
    assert "retention period of 24 hours" in warning
    assert "has no alarms" in warning


@pytest.mark.parametrize("layout", ["single-stack", "four-stacks"])
def test_a_stage_pauses_and_filters_one_consumer_in_place(synthesized, layout):
    before = synthesized({"layout": layout})
    changes = {"efo.paused": "true", "standard.mapping.filters": json.dumps([ORDERS])}
    after = synthesized({"layout": layout}, **changes)
    for name in before.templates:
        pair = before.stack(name), after.stack(name)
        assert conflicts(*pair) == conflicts(*reversed(pair)) == []
    # A resume creates `dead` again, so its warm-up covers the empty minutes of the pause.
    (dead,), (paused,) = (
        [
            each.properties
            for name in before.templates
            for each in replaced(old.stack(name), new.stack(name))
        ]
        for old, new in ((before, after), (after, before))
    )
    assert dead["AlarmName"].removesuffix("dead") + "paused" == paused["AlarmName"]
    assert dead["WarmUpConfiguration"] == {"WarmUpPeriodDurationInMinutes": 15}
    assert paused["EvaluationPeriods"] == 12 * 60
    template = read_supported(after.folder)
    names = {each.environment.get("LABEL"): each.name for each in template.functions}
    shipped = [names["lambda-standard"], names["lambda-efo"]]
    (standard,), (efo,) = ([x for x in template.mappings if x.function == name] for name in shipped)
    assert (standard.enabled, efo.enabled) == (True, False)
    assert [x.function for x in template.schedules if x.function in shipped] == [standard.function]
    assert [json.loads(each) for each in standard.config.filters] == [ORDERS]


def test_a_dashboard_in_another_stack_does_not_import_the_alarm_that_a_pause_renames(made):
    imports = json.dumps(made.templates["monitoring"])
    assert "watched-billing-paused" in imports
    assert "Alarmsdead" not in imports
    assert "Alarmsdead" in json.dumps(made.templates["watched"]["Outputs"]), "0.5 imports it"


def test_a_use_of_the_dead_alarm_gets_a_warning_before_any_pause(made):
    found = list(synthesis_warnings(made.folder, "shardlane:dead-alarm-in-use"))
    assert dict(re.match(r"(\w+)/.* is used by (.*?)\. ", each).groups() for each in found) == {
        "imported": "the stack team",
        "parent": "the stack reader",
        "combined": "the composite alarm combined/Down",
        "named": "the composite alarm paging/Down",
        "exported": "the export exported/Dead",
    }
    for command in re.findall("`(aws .*?)`", found[0]):
        check(command)


def test_a_pause_at_latest_gets_a_warning(made):
    assert "can skip the records that arrive" in warnings_of(made, "latest")[-1]
    assert not any("LATEST" in each for each in warnings_of(made, "day"))


def test_paused_must_be_a_boolean():
    with pytest.raises(ValueError, match="paused must be True, False or None, got 'false'"):
        KeyedConsumer(Stack(), "Orders", function=None, source=None, consumer="b", paused="false")


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("resumed", [EUROPE]),
        ("filtered", [EUROPE, {"$or": [ORDERS, EUROPE]}]),
        ("kept", [EUROPE]),
        ("cleared", None),
    ],
)
def test_filters_reach_the_mapping_and_an_adopted_one_keeps_its_own(made, name, expected):
    criteria = made.stack(name).one(MAPPING).properties.get("FilterCriteria")
    assert (criteria and [json.loads(each["Pattern"]) for each in criteria["Filters"]]) == expected


def test_new_and_adopted_patterns_get_warnings(made):
    unsupported, on_data = warnings_of(made, "filtered")
    assert "refers to partitionKey. Lambda supports Kinesis filters only on `data`" in unsupported
    assert "discards every record that is not JSON" in on_data
    assert warnings_of(made, "resumed") == warnings_of(made, "kept") == [unsupported]
    assert warnings_of(made, "cleared") == []


def test_a_pattern_is_a_dictionary_json_or_a_cdk_filter():
    props = MappingProps(
        filters=[ORDERS, json.dumps(ORDERS), aws_lambda.FilterCriteria.filter(ORDERS)]
    )
    assert [json.loads(each) for each in props.filters] == [ORDERS] * 3
    assert hash(dataclasses.replace(props)) == hash(props)


@pytest.mark.parametrize(
    ("filters", "error"),
    [
        (ORDERS, "be a list of at most 5 patterns"),
        (json.dumps([ORDERS]), "be a list of at most 5 patterns"),
        ([ORDERS] * 6, "be a list of at most 5 patterns"),
        ([{}], "contain JSON objects"),
        (["{data"], "contain JSON objects"),
        ([{"data": {"type": "order"}}], "contain JSON objects"),
        ([{"data": {"type": []}}], "contain JSON objects"),
        ([{"data": {"type": {"order"}}}], "contain JSON objects"),
        ([{"$or": ["a"]}], "contain JSON objects"),
        ([{"partitionKey": ["k" * 4_096]}], "have at most 4096 characters"),
        ([{"type": ["order"]}], "refer to fields of a Kinesis record.* got 'type'"),
        ([{"kinesis": ORDERS}], "refer to fields of a Kinesis record.* got 'kinesis'"),
    ],
)
def test_an_invalid_filter_is_rejected(filters, error):
    with pytest.raises(SettingsError, match=f"stages.dev.efo.mapping.filters must {error}"):
        stage_settings("dev", {"dev": {"efo": {"mapping": {"filters": filters}}}})
