"""The constructs cause no cdk-nag finding in a user's app, and hide none of the user's."""

import json

import pytest
from aws_cdk import App, Stack, Validations, aws_iam, aws_kinesis, aws_kms, aws_sqs
from cdk_nag import AwsSolutionsChecks

from stacks import constructs as ours
from tests.stacks.construct_helpers import imported, new_function
from tools.template.reference_app import FAN_OUT_ARN, STREAM_ARN

pytestmark = pytest.mark.long("it runs a linter on synthesized templates")


def connect(stack, **arguments):
    role = aws_iam.Role(stack, "Role", assumed_by=aws_iam.ServicePrincipal("lambda.amazonaws.com"))
    function = new_function(stack, role=role)
    stream = aws_kinesis.Stream.from_stream_arn(stack, "Stream", STREAM_ARN)
    arguments = {"function": function, "source": stream, "consumer": "billing"} | arguments
    ours.ConsumerDashboard(stack, "Dashboard", consumer=ours.KeyedConsumer(stack, "B", **arguments))
    return role


def test_only_the_users_resources_and_the_access_logs_of_buckets_are_reported(tmp_path):
    app = App(outdir=str(tmp_path), analytics_reporting=False)
    connect(Stack(app, "default"))
    key = aws_kms.Key(stack := Stack(app, "options"), "Key", enable_key_rotation=True)
    bucket = ours.OnFailureBucket(stack, "Discarded", key=key)
    connect(
        stack,
        source=aws_kinesis.StreamConsumer.from_stream_consumer_arn(stack, "Efo", FAN_OUT_ARN),
        consumer=ours.ParkingLot(stack, "Lot", key=key, with_bucket="payloads").part("billing"),
        on_failure=bucket,
        alarms=ours.AlarmProps(topic=ours.AlarmTopic(stack, "Alarms", email="a@example.com")),
    )
    role = connect(stack := Stack(app, "careless"), on_failure=bucket)
    role.add_to_policy(aws_iam.PolicyStatement(actions=["s3:GetObject"], resources=["*"]))
    aws_sqs.Queue(stack, "Queue", enforce_ssl=True)
    function = imported(stack := Stack(app, "imported"))
    source = aws_kinesis.Stream.from_stream_arn(stack, "Stream", STREAM_ARN)
    ours.KeyedConsumer(
        stack, "B", function=function, source=source, consumer="b", on_failure=bucket
    )
    Validations.of(app).add_plugins(AwsSolutionsChecks())
    with pytest.raises(RuntimeError, match="ValidationFailed"):
        app.synth()

    (report,) = json.loads((tmp_path / "validation-report.json").read_text("utf-8"))[
        "pluginReports"
    ]
    assert {
        (violation["ruleName"].removeprefix("AwsSolutions-"), each["constructPath"])
        for violation in report["violations"]
        for each in violation["violatingConstructs"]
        if not each["constructPath"].endswith("/Function/Resource")
    } == {
        ("S1", "options/Discarded/Resource"),
        ("IAM5[Resource::*]", "careless/Role/DefaultPolicy/Resource"),
        ("SQS3", "careless/Queue/Resource"),
    }
