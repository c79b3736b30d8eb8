"""Builds CloudFormation templates and runs ``shardlane lint`` on them."""

import json

import pytest

from shardlane_cli.main import main

SOUND = {
    "EventSourceArn": {"Fn::GetAtt": "Stream.Arn"},
    "StartingPosition": "TRIM_HORIZON",
    "MaximumRetryAttempts": 3,
    "FunctionResponseTypes": ["ReportBatchItemFailures"],
    "DestinationConfig": {"OnFailure": {"Destination": "queue"}},
}
INCLUDE = {"Fn::Transform": {"Name": "AWS::Include"}}


def resource(kind, **properties):
    return {"Type": f"AWS::{kind}", "Properties": properties}


def mapping(**properties):
    """Return an event source mapping that has no findings unless ``properties`` cause them."""
    return resource("Lambda::EventSourceMapping", **SOUND | properties)


def sam(**properties):
    """Return a SAM function whose Kinesis event has the same properties as ``mapping``."""
    event = {"Type": "Kinesis", "Properties": SOUND | properties}
    return resource("Serverless::Function", Events={"E": event})


@pytest.fixture
def lint(tmp_path, capsys):
    """Return a function that lints resources.

    It returns the exit code, the findings as ``where rule``, and standard error.
    """

    def run(resources, *options, **sections):
        path = tmp_path / "app.template.json"
        resources = {"Stream": resource("Kinesis::Stream")} | resources
        path.write_text(json.dumps({"Resources": resources, **sections}, indent=1), "utf-16")
        status = main(["lint", str(path), "--json", *options])
        output = capsys.readouterr()
        findings = [f"{each['where']} {each['rule']}" for each in json.loads(output.out or "[]")]
        return status, findings, " ".join(output.err.split())

    return run
