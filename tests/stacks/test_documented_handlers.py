"""Runs each documented handler in the environment that its documented deployment gives it.

Only the deployment's table exists, so a handler that names another one fails.
"""

import json
import re
import runpy
import sys

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import Record
from shardlane.parking.redrive import redrive_event
from shardlane_lab.aws.template import read_assembly
from stacks import constructs
from stacks.synth import ROOT
from tests.e2e.docs.blocks import blocks_of, named, pages
from tests.e2e.docs.quick_start import write_files
from tests.shardlane.consumer.processes.local_services import local_services
from tests.stacks.cloud_assembly import CloudAssembly
from tests.stacks.example_app import synthesize
from tests.stacks.resolved_templates import SAM, deployed, load, resolver_of
from tests.support.entries import Context
from tests.support.permissions import denied, granted, recording
from tools.check_terraform import RECORDING
from tools.template.reference_app import STREAM_ARN

pytestmark = pytest.mark.long("it synthesizes an app for each case")

EXAMPLE = ROOT / "examples/existing_stream"
HANDLERS = {
    str(page.relative_to(ROOT)): found[0]
    for page in pages(ROOT)
    if (
        found := [
            each.text
            for each in blocks_of(page, ROOT)
            if each.language == "python" and "KeyedBatchProcessor(" in each.text
        ]
    )
}
"""The first processor of each page. Later blocks build on it."""


@pytest.fixture(scope="module")
def quick_start(tmp_path_factory):
    """The assembly of the quick start's ``app.py``."""
    from aws_cdk import App

    folder = tmp_path_factory.mktemp("quick-start")
    write_files(folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, "shardlane_cdk", constructs)
        patch.setattr("aws_cdk.App", lambda: App(outdir=str(folder / "out")))
        # Node.js keeps the working directory in which it was started.
        app = (folder / "app.py").read_text("utf-8")
        exec(app.replace('"function"', repr(str(folder / "function"))), {})
    return folder / "out"


@pytest.fixture(scope="module")
def services():
    with local_services() as services:
        yield services


@pytest.fixture
def deploy(services, quick_start, monkeypatch):
    """The handler's requests must be allowed by the policy of the quick start's function."""

    def deploy(environment):
        for name, value in (recorder.in_front_of(services.variables) | environment).items():
            monkeypatch.setenv(name, str(value))
        services.create_parking_table(environment["PARKING_TABLE"])

    with recording() as recorder:
        yield deploy
    (table,) = services.dynamodb.list_tables()["TableNames"]
    services.dynamodb.delete_table(TableName=table)
    app = CloudAssembly(quick_start)
    own = app.resolved({"Ref": app.one("AWS::DynamoDB::Table").logical_id})
    calls = {(action, resource.replace(table, own)) for action, resource in recorder.calls}
    statements = app.one("AWS::IAM::Policy").properties["PolicyDocument"]["Statement"]
    assert denied(calls, granted(app, statements)) == set()


def respond(names, data):
    record = Record(
        stream="orders",
        shard_id="shardId-000000000000",
        sequence_number="1",
        partition_key="alice",
        data=json.dumps(data).encode(),
        arrival_ms=1,
    )
    event = {"Records": [record.to_event()]}
    if "lambda_handler" in names:
        return names["lambda_handler"](event, Context())
    return process_partial_response(event, lambda _: None, names["processor"], Context())


def test_the_quick_start_synthesizes_without_warnings_and_its_alarms_notify(quick_start):
    made = CloudAssembly(quick_start)
    assert "aws:cdk:warning" not in made.annotations
    topic = made.one("AWS::SNS::Subscription").properties["TopicArn"]
    alarms = made.of_type("AWS::CloudWatch::Alarm")
    assert [each.properties["AlarmActions"] for each in alarms] == [[topic]] * 15


def test_a_failed_first_deployment_of_the_quick_start_leaves_no_stream(quick_start):
    """Its fixed name would fail the next deployment. A deployed stream is still retained."""
    stream = CloudAssembly(quick_start).one("AWS::Kinesis::Stream", Name="orders")
    assert stream.body["DeletionPolicy"] == "RetainExceptOnCreate"
    assert stream.body["UpdateReplacePolicy"] == "Retain"


def shown(name):
    return named(f"billing-{name}").text


def test_the_quick_start_shows_its_alarm(quick_start):
    name = re.search(r"`(\S+)`", shown("alarm-name"))[1]
    alarm = CloudAssembly(quick_start).one("AWS::CloudWatch::Alarm", AlarmName=name)
    description = shown("alarm")
    resolver, stack = resolver_of(CloudAssembly(quick_start))
    text = resolver.resolve(stack, alarm.properties["AlarmDescription"])
    assert text.split() == description.split()


def test_the_quick_start_deletes_everything_that_its_stack_retains(quick_start):
    retained = [
        each.type
        for each in CloudAssembly(quick_start).resources
        if each.body.get("DeletionPolicy", "Delete") != "Delete"
    ]
    page = shown("list-retained") + shown("delete-retained")
    assert sorted(re.search(r"contains\('(.*?)'", page)[1].split()) == sorted(retained)
    # A literal name could be that of a resource which the stack did not create.
    deleted = re.findall(r"(?m)^aws (\w+) delete-([\w-]+) --[\w-]+ [A-Z_]+$", page)
    assert sorted(each.lower() for each in retained) == sorted(
        f"aws::{service}::{kind.replace('-', '')}" for service, kind in deleted
    )


def test_the_quick_start_shows_the_real_failure_and_repair(quick_start, deploy, capsys, caplog):
    def billed():
        return "".join(re.findall(r"billed .*\n", capsys.readouterr().out))

    (function,) = read_assembly(quick_start).functions
    deploy(dict(function.environment))
    cdk_json, event, response = (
        json.loads(shown(name)) for name in ("cdk-json", "event", "response")
    )
    failure_log, repair_log = shown("failure-log"), shown("repair-log")
    assert cdk_json == json.loads((EXAMPLE / "cdk.json").read_text("utf-8"))
    source, fix = shown("function"), shown("fix")
    exec(compile(source, quick_start.parent / "function/billing.py", "exec"), names := {})

    assert names["lambda_handler"](event, Context()) == response
    (warning,) = caplog.records
    log = f"{billed()}[{warning.levelname}] TIME REQUEST {warning.getMessage()}"
    assert re.match(".+".join(map(re.escape, failure_log.split("…"))), log), log

    exec(fix, names)
    names["lambda_handler"](redrive_event(), Context())
    assert billed() == repair_log


@pytest.mark.parametrize("page", HANDLERS)
def test_a_pages_handler_works_under_the_construct(page, quick_start, deploy):
    (function,) = read_assembly(quick_start).functions
    deploy(dict(function.environment))
    exec(HANDLERS[page], names := {})
    assert respond(names, {"id": 7, "cents": 100, "data": {"id": 7}}) == {"batchItemFailures": []}


def cdk_environment(folder):
    synthesize(EXAMPLE, folder)
    return dict(read_assembly(folder).function("billing").environment)


def sam_environment(_folder):
    template = load(SAM)
    template["Resources"]["BillingRole"] = {"Type": "AWS::IAM::Role"}  # SAM generates it.
    resources = deployed("app", template, StreamArn=STREAM_ARN)
    return resources["Billing"]["Environment"]["Variables"]


def terraform_environment(_folder):
    return json.loads(RECORDING.read_text("utf-8"))["environments"]["polled"]


@pytest.mark.parametrize("environment", [cdk_environment, sam_environment, terraform_environment])
def test_the_examples_handler_parks_in_the_table_of_each_tool(
    environment, deploy, services, tmp_path
):
    variables = environment(tmp_path)
    deploy(variables)
    names = runpy.run_path(str(EXAMPLE / "function/billing.py"))
    assert respond(names, {"no": "id"}) == {"batchItemFailures": []}
    assert "alice" in str(services.dynamodb.scan(TableName=variables["PARKING_TABLE"])["Items"])
