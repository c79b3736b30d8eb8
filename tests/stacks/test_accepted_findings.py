"""The app accepts a finding of cdk-nag only where the reason for accepting it is true."""

import json
from contextlib import suppress

import pytest

from stacks import acknowledged
from tests.e2e.docs.blocks import named
from tests.stacks.conftest import ECR_IMAGE, KEY
from tests.stacks.edited_app import app_source, run_app

pytestmark = pytest.mark.long("it runs a linter on synthesized templates")

NAG = """
import cdk_nag
cdk.Validations.of(app).add_plugins(cdk_nag.AwsSolutionsChecks(), cdk_nag.ServerlessChecks())
"""
TABLE = """
key = cdk.aws_dynamodb.Attribute(name="pk", type=cdk.aws_dynamodb.AttributeType.STRING)
table = cdk.aws_dynamodb.Table(stack, "Table", partition_key=key)
"""
RESOURCES = """
from aws_cdk.aws_sns_subscriptions import UrlSubscription
cdk.aws_s3.Bucket(stack, "Bucket", enforce_ssl=True)
cdk.aws_kinesis.Stream(stack, "Stream", encryption=cdk.aws_kinesis.StreamEncryption.KMS)
stack.node.find_child("AlarmTopic").add_subscription(UrlSubscription("https://example.com"))
code = cdk.aws_lambda.Code.from_inline("f = print")
old = cdk.aws_lambda.Function(
    stack, "Old", runtime=cdk.aws_lambda.Runtime.PYTHON_3_11, handler="index.f", code=code
)
rule = cdk.aws_events.Rule(stack, "Rule", schedule=cdk.aws_events.Schedule.cron(minute="0"))
rule.add_target(cdk.aws_events_targets.LambdaFunction(old))
"""
FUNCTIONS = """
from stacks.constructs import KeyedConsumer
from stacks.functions import FunctionNames, add_function
from stacks.shared import SharedResources
shared = SharedResources(own := cdk.Stack(app, "own"), stage)
stream = stack.node.find_child("Orders").stream
topic = cdk.aws_sns.Topic.from_topic_arn(own, "Topic", "arn:aws:sns:us-east-1:111122223333:a")
for name in ("Job", "Consumer", "Subscriber", "AliasSubscriber", "Scheduled"):
    names = FunctionNames(name)
    function = add_function(shared, "load", names, memory_mb=256, timeout_s=30).function
    if name != "Job":
        KeyedConsumer(own, f"{name}Mapping", function=function, source=stream, consumer=name)
    if name.endswith("Subscriber"):
        target = function if name == "Subscriber" else function.add_alias("live")
        topic.add_subscription(cdk.aws_sns_subscriptions.LambdaSubscription(target))
cdk.aws_scheduler.Schedule(
    own,
    "Nightly",
    schedule=cdk.aws_scheduler.ScheduleExpression.cron(minute="0", hour="0"),
    target=cdk.aws_scheduler_targets.LambdaInvoke(function),
)
"""


@pytest.fixture
def findings(tmp_path, shipped_app):
    """Returns a function that returns each finding's rule and top-level construct."""

    def find(lines="", scope="app", **context):
        with suppress(SystemExit):  # The CDK writes its report before the app exits.
            run_app(tmp_path, shipped_app, app_source(NAG, scope, lines), **context)
        report = json.loads((tmp_path / "out/validation-report.json").read_text("utf-8"))
        return {
            (construct["constructPath"].split("/")[1], violation["ruleName"].partition("-")[2])
            for plugin in report["pluginReports"]
            for violation in plugin["violations"]
            for construct in violation["violatingConstructs"]
        }

    return find


@pytest.mark.parametrize("stage", ["dev", "prod", "measure"])
def test_no_shipped_stage_has_a_finding(findings, stage):
    assert findings(stage=stage) == set()


def test_a_cdk_stage_has_no_finding(findings):
    assert findings(scope='cdk.Stage(app, "Dev")') == set()


@pytest.mark.parametrize("stage", ["dev", "prod"])
@pytest.mark.parametrize("layout", ["single-stack", "four-stacks"])
def test_the_optional_parts_have_no_finding(findings, stage, layout):
    parts = {"load": True, "alarm_email": "a@example.com", "payload_bucket": True, "key_arn": KEY}
    parts |= {"on_failure": "bucket", "worker": {"image": ECR_IMAGE}}
    assert findings(stage=stage, layout=layout, **parts) == set()


def test_a_built_worker_has_a_finding_only_for_the_owners_variables(findings):
    worker = {"image": "built", "folder": "examples/worker"}
    assert findings(worker=worker) == set()
    lines = """
stack.node.find_child("Worker").task_definition.default_container.add_environment("TABLE", "ledger")
"""
    assert findings(lines, worker=worker) == {("Worker", "ECS2")}


def test_the_owners_resources_keep_their_findings(findings):
    assert findings(TABLE + RESOURCES, alarm_email="a@example.com") >= {
        ("Table", "DDB3"),
        ("Bucket", "S1"),
        ("Stream", "KDS3"),
        ("AlarmTopic", "SNSRedrivePolicy"),
        ("Rule", "EventBusDLQ"),
        *(("Old", rule) for rule in ("L1", "LambdaLatestVersion", "LambdaDLQ", "LambdaTracing")),
    }


def test_a_dead_letter_queue_is_optional_only_if_a_mapping_is_the_only_trigger(findings):
    found = findings(FUNCTIONS)

    def having(rule):
        return {name for name, found_rule in found if found_rule == rule}

    triggered = {"Subscriber", "AliasSubscriber", "Scheduled"}
    assert having("LambdaAsyncFailureDestination") == triggered
    assert having("LambdaDLQ") == {"Job", *triggered}
    assert having("LambdaTracing") == {"Job", "Consumer", *triggered}
    assert having("L1") == having("EventBusDLQ") == set()


def test_a_retained_parking_table_needs_point_in_time_recovery(findings):
    lines = """
table = stack.node.find_child("Lot").table.node.default_child
table.point_in_time_recovery_specification = None
"""
    assert findings(lines, stage="prod") == {("Lot", "DDB3")}


def test_the_printed_lines_accept_a_finding(findings):
    lines = "from aws_cdk import Acknowledgment, Validations\n" + named("accept-finding").text
    assert findings(TABLE + lines) == set()


def test_a_rule_that_the_owner_added_to_everywhere_is_accepted(findings, monkeypatch):
    rule = "AwsSolutions::AwsSolutions-SQS3"
    monkeypatch.setitem(acknowledged.EVERYWHERE, rule, "Our queues are all dead-letter queues.")
    found = findings('cdk.aws_sqs.Queue(stack, "Queue")')
    assert ("Queue", "SQS4") in found
    assert ("Queue", "SQS3") not in found
