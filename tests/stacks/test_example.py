"""The example, copied out of the repository."""

import importlib
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from shardlane import is_redrive
from shardlane_lab.aws.cloudwatch import embedded_data
from shardlane_lab.aws.template import read_assembly
from shardlane_lab.dashboard import read_dashboard
from stacks.synth import ROOT
from tests.stacks.cloud_assembly import CloudAssembly
from tests.stacks.example_app import synthesize
from tools.template.reference_app import KEY_ARN, STREAM_ARN

pytestmark = pytest.mark.long("it synthesizes an app for each case")

BOTO3 = ("boto3", "botocore", "dateutil", "jmespath", "s3transfer", "six", "urllib3")
INVOKE = """
import json, sys, types
sys.path[:0] = sys.argv[1:]
import billing
import shardlane.parking.dynamodb_store
from shardlane.testing import without_tables

context = types.SimpleNamespace(get_remaining_time_in_millis=lambda: 30_000)
with without_tables():
    print(json.dumps(billing.lambda_handler(json.load(sys.stdin), context)))
"""


@pytest.fixture(scope="module")
def copy(tmp_path_factory):
    folder = tmp_path_factory.mktemp("example") / "billing"
    shutil.copytree(ROOT / "examples" / "existing_stream", folder)
    synthesize(folder, folder / "out")
    return folder


def invoke(copy, runtime, *, with_layers):
    """Runs without site-packages. ``runtime`` receives what Lambda provides, which is boto3."""
    for name in BOTO3:
        source = Path(importlib.import_module(name).__file__)
        source = source.parent if source.stem == "__init__" else source
        (runtime / source.name).symlink_to(source)
    function = read_assembly(copy / "out").function("billing")
    layers = [each / "python" for each in function.layer_folders if with_layers]
    return subprocess.run(
        [sys.executable, "-I", "-S", "-B", "-c", INVOKE, function.code_folder, *layers, runtime],
        input=(copy / "events" / "orders.json").read_text("utf-8"),
        env={
            **function.environment,
            "AWS_LAMBDA_FUNCTION_NAME": function.name,
            "AWS_DEFAULT_REGION": "eu-west-1",
            "AWS_ACCESS_KEY_ID": "local",
            "AWS_SECRET_ACCESS_KEY": "local",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ENDPOINT_URL": "http://127.0.0.1:9",
        },
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.fixture(scope="module")
def log(copy, tmp_path_factory):
    done = invoke(copy, tmp_path_factory.mktemp("runtime"), with_layers=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_the_handler_runs_with_only_its_assets_and_boto3(log):
    assert json.loads(log[-1]) == {"batchItemFailures": []}
    assert sum("billed order" in line for line in log) == 3


def test_the_handler_cannot_be_imported_without_the_layer(copy, tmp_path):
    assert "ModuleNotFoundError" in invoke(copy, tmp_path, with_layers=False).stderr


def test_the_dashboard_shows_the_metrics_that_the_handler_publishes(copy, log):
    published = {(each.name, each.dimensions) for line in log for each in embedded_data(line)}
    metrics = read_dashboard(copy / "out").metrics
    shown = {(each.name, each.dimensions) for each in metrics if each.namespace == "Shardlane"}
    assert {name for name, _ in shown - published} == {"RestingKeys"}  # published by redrives
    required = {
        "ArrivalToHandlerLatency",
        "IteratorAge",
        "Throttles",
        "FailedRecords",
        "ParkedKeys",
    }
    assert required <= {each.name for each in metrics}


def test_the_layer_has_licenses_and_nothing_specific_to_this_machine(copy):
    (layer,) = read_assembly(copy / "out").function("billing").layer_folders
    top = {path.name.partition("-")[0] for path in (layer / "python").iterdir()}
    assert {name.removesuffix(".py") for name in top} == {
        "aws_lambda_powertools",
        "jmespath",
        "shardlane",
        "typing_extensions",
    }
    assert len(list(layer.glob("python/*.dist-info/**/LICENSE*"))) == 3
    assert [*layer.rglob("*.pyc"), *layer.rglob("RECORD"), *layer.rglob("INSTALLER")] == []


def test_every_scheduled_event_is_a_distinct_redrive_request(copy):
    (schedule,) = read_assembly(copy / "out").schedules
    events = [schedule.event_at(minute * 60_000) for minute in range(3)]
    assert all(is_redrive(each) for each in events)
    assert len({each["Records"][0]["eventID"] for each in events}) == 3
    # Release 1c19683 rejects any other field in the request.
    assert events[0]["Records"][0]["shardlane"] == {"redrive": {"keys": "due"}}


def test_example_without_settings_has_no_warning_and_cannot_be_deployed(copy):
    made = CloudAssembly(copy / "out")
    assert "aws:cdk:warning" not in made.annotations
    assert made.manifest["artifacts"]["billing"]["environment"].endswith("/unknown-region")
    (rule,) = made.templates["billing"]["Rules"]["StreamIsGiven"]["Assertions"]
    assert rule["Assert"] == {"Fn::Equals": [{"Ref": "AWS::AccountId"}, "111122223333"]}
    assert "-c stream_arn" in rule["AssertDescription"]


def test_log_group_has_a_retention_period_and_is_deleted_with_the_stack(copy):
    made = CloudAssembly(copy / "out")
    group, _ = made.follow(
        made.one("AWS::Lambda::Function").properties["LoggingConfig"]["LogGroup"]
    )
    assert (group.properties, group.body["DeletionPolicy"]) == ({"RetentionInDays": 30}, "Delete")


def test_settings_select_the_region_the_key_and_the_subscriber(copy, tmp_path):
    settings = {"stream_arn": STREAM_ARN, "stream_key_arn": KEY_ARN, "alarm_email": "a@example.com"}
    made = synthesize(copy, tmp_path, **settings)
    assert "aws:cdk:warning" not in made.annotations
    assert made.manifest["artifacts"]["billing"]["environment"].endswith("/us-east-1")
    assert "StreamIsGiven" not in made.templates["billing"]["Rules"]
    statements = made.one("AWS::IAM::Policy").properties["PolicyDocument"]["Statement"]
    assert {"Action": "kms:Decrypt", "Effect": "Allow", "Resource": KEY_ARN} in statements
    topic = made.one("AWS::SNS::Subscription", Endpoint="a@example.com").properties["TopicArn"]
    for alarm in made.of_type("AWS::CloudWatch::Alarm"):
        assert alarm.properties["AlarmActions"] == [topic]
