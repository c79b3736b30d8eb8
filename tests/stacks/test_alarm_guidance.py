"""Each alarm's description gives the first command to run and names a runbook that exists."""

import json
import re
import shlex
from pathlib import Path

import pytest
from aws_cdk import App, Stack, aws_cloudwatch

from shardlane_cli.lint.template import parse_document
from shardlane_lab.aws.assembly import Stack as ParsedStack
from shardlane_lab.aws.intrinsics import Resolver
from stacks.constructs import AlarmProps, ConsumerAlarms, StreamAlarms, Watched
from stacks.constructs.alarms import WorkerAlarms
from stacks.constructs.pause import Pause
from stacks.synth import ROOT
from tests.e2e.docs.commands import check
from tests.stacks.cloud_assembly import CloudAssembly
from tools.check_terraform import read_recording
from tools.template import reference_app as reference

ENDING = re.compile(r" First command: `([^`]+)`\. Runbook: (\S+)#(\S+) in shardlane\.$")
COUNT_EVENTS = {
    *("failed", "dropped", "on-failure", "destination", "throttled", "table-throttling"),
    *("schedule", "subscribe", "reads-throttled", "writes-throttled", "gaps", "mostly-parked"),
}


def descriptions_in(name, template, **parameters):
    for parameter, value in parameters.items():
        template["Parameters"][parameter]["Default"] = value
    stack = ParsedStack(name=name, template=template, assets={})
    resolver = Resolver([stack], reference.REGION, reference.ACCOUNT)
    alarms = [each for _, _, each in resolver.of("AWS::CloudWatch::Alarm")]
    return [(each["AlarmName"], each["AlarmDescription"]) for each in alarms]


@pytest.fixture(scope="module")
def cdk(otherwise):
    """The app has every alarm, except for those of a pause and a queue."""
    ((name, template),) = otherwise.templates.items()
    return descriptions_in(name, template)


@pytest.fixture(scope="module")
def sam():
    """The template is generated from the construct, and has the remaining alarms."""
    text = (ROOT / "docs/snippet/keyed-consumer.yaml").read_text("utf-8")
    required = {
        "FunctionName": reference.FUNCTION,
        "StreamArn": reference.STREAM_ARN,
        "Consumer": reference.CONSUMER,
    }
    return [
        each
        for options in ({}, {"Paused": "true"}, {"StreamConsumerArn": reference.FAN_OUT_ARN})
        for each in descriptions_in("app", parse_document(text, "sam"), **required, **options)
    ]


@pytest.fixture(scope="module")
def terraform():
    modules = json.loads(read_recording())["modules"].values()
    alarms = [each for module in modules for each in module["aws_cloudwatch_metric_alarm"]]
    return [(each["alarm_name"], each["alarm_description"]) for each in alarms]


@pytest.fixture(params=["cdk", "sam", "terraform"])
def descriptions(request):
    found = request.getfixturevalue(request.param)
    assert len(found) > 30
    return found


def sections_of(page):
    text = (ROOT / page).read_text("utf-8")
    return dict(re.findall(r"(?ms)^###? `([a-z-]+)`\n(.*?)(?=^## |^### `|\Z)", text))


def test_each_alarm_names_its_section_of_the_runbooks(descriptions):
    for name, description in descriptions:
        _, page, section = ENDING.search(description).groups()
        assert name.endswith(f"-{section}")
        assert section in sections_of(page)
        if page.endswith("runbooks.md"):
            for part in ("**Meaning.**", "**Diagnosis.**", "**Resolution.**"):
                assert part in sections_of(page)[section], f"{section} has no {part}"


def test_each_section_of_the_runbooks_has_an_alarm(cdk, sam):
    named = {ENDING.search(description).groups()[1:] for _, description in cdk + sam}
    assert named == {(page, section) for page, _ in named for section in sections_of(page)}


def test_each_first_command_is_valid_and_names_the_region(descriptions):
    for command in {ENDING.search(description)[1] for _, description in descriptions}:
        words = shlex.split(command)
        assert words[-2:] == ["--region", reference.REGION]
        if words[:3] == ["aws", "logs", "tail"]:  # The tests' AWS CLI 1 lacks this command.
            assert words[4:-2] == ["--since", "1h"]
        else:
            check(command)


def test_alarms_that_count_events_say_that_ok_does_not_mean_repaired(descriptions):
    for _, description in descriptions:
        section = ENDING.search(description)[3]
        assert ("OK does not mean repaired" in description) is (section in COUNT_EVENTS), section


def test_alarms_that_ask_for_a_changed_setting_say_to_change_its_definition(descriptions):
    asking = re.compile(r"increase-stream-retention-period|[Rr]aise that limit|add shards")
    found = [description for _, description in descriptions if asking.search(description)]
    assert len(found) >= 3
    assert [each for each in found if "definition" not in each] == []


def synthesized_descriptions(stack):
    template = CloudAssembly(Path(stack.node.root.synth().directory)).templates["app"]
    return dict(descriptions_in("app", template))


@pytest.fixture
def stack(tmp_path):
    return Stack(App(outdir=str(tmp_path)), "app")


def test_an_alarm_that_the_app_adds_names_no_runbook(stack):
    alarms = StreamAlarms(stack, "Alarms", stream_name="orders", props=AlarmProps())
    metric = aws_cloudwatch.Metric(namespace="Orders", metric_name="Sent", statistic="SampleCount")
    alarms.silent("idle", metric, 5, "No order was sent.")
    assert synthesized_descriptions(stack)["app-stream-idle"] == "stream: No order was sent."


def test_worker_alarms_name_the_log_group_and_a_longer_retention_period(stack):
    props = AlarmProps(retention_hours=168)
    WorkerAlarms(stack, "Alarms", stream_name="s", application="a", props=props, log_group="/w")
    found = synthesized_descriptions(stack)
    assert "`aws logs tail /w --since 1h" in found["app-worker-silent"]
    assert "--stream-name s --retention-period-hours 312" in found["app-worker-losing"]


@pytest.mark.parametrize("age_s", [None, 604_799])
def test_descriptions_with_the_longest_names_fit_the_limit_of_cloudwatch(stack, age_s):
    watched = Watched(
        function_name="f" * 64 + ":" + "a" * 128,
        mapping_id="u" * 36,
        max_record_age_s=age_s,
        consumer="c" * 100,
        stream_name="s" * 128,
        stream_consumer_name="efo",
        schedule_name="rule",
        pause=None if age_s else Pause(max_record_age_s=None, retention_hours=None),
        parking_table="table",
        on_failure_queue_arn="arn:aws-us-gov:sqs:us-gov-west-1:123456789012:" + "q" * 80,
    )
    ConsumerAlarms(stack, "Alarms", watched, AlarmProps(retention_hours=8_760))
    assert max(map(len, synthesized_descriptions(stack).values())) <= 1_024
