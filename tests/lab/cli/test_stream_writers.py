"""``up`` warns once about each resource that writes to a stream on AWS, but not locally."""

import json

import pytest

from shardlane_lab.aws.template import read_supported
from shardlane_lab.cli.local_warnings import report_skipped
from tests.lab.aws.synthesized_app import SynthesizedApp, attribute, function, mapping, ref, stream

ARN, ROLE, IMPORTED = attribute("Orders"), attribute("Role"), {"Fn::ImportValue": "OfAnotherApp"}
RATE = {"ScheduleExpression": "rate(1 minute)"}


def resource(kind, **properties):
    return {"Type": f"AWS::{kind}", "Properties": properties}


def policy(role, action, effect="Allow"):
    statement = {"Effect": effect, "Action": action, "Resource": ARN}
    return resource("IAM::Policy", Roles=[ref(role)], PolicyDocument={"Statement": [statement]})


def document(name):
    return {"Fn::Sub": json.dumps({name: "${Orders.Arn}"})}


APP = {
    "Orders": stream(),
    "Local": function(Role=ROLE),
    "Mapping": mapping(ARN, ref("Local")),
    "Role": resource("IAM::Role"),
    "Writes": policy("Role", ["kinesis:ListShards", "kinesis:PutRecord*"]),
    "Reader": resource("IAM::Role"),
    "Reads": policy("Reader", "kinesis:GetRecords"),
    "Denies": policy("Reader", "kinesis:*", "Deny"),
}
WRITERS = [
    resource("DynamoDB::Table", KinesisStreamSpecification={"StreamArn": ARN}),
    resource("DynamoDB::Table", KinesisStreamSpecification={"StreamArn": IMPORTED}),
    resource(
        "DynamoDB::GlobalTable", Replicas=[{"KinesisStreamSpecification": {"StreamArn": ARN}}]
    ),
    resource("Events::Rule", Targets=[{"Arn": ARN}, {"Arn": ARN}], **RATE),
    resource("Events::Rule", Targets=[{"Arn": IMPORTED, "RoleArn": ROLE}], EventPattern={}),
    resource("Scheduler::Schedule", Target={"Arn": ARN, "RoleArn": IMPORTED}),
    resource("Pipes::Pipe", Target=ARN),
    resource("Logs::SubscriptionFilter", DestinationArn=ARN),
    resource("Logs::AccountPolicy", PolicyDocument=document("DestinationArn")),
    resource("IoT::TopicRule", TopicRulePayload={"Actions": [{"Kinesis": {"StreamName": "a"}}]}),
    resource("ApiGateway::Method", Integration={"Uri": "arn:aws:a:b:kinesis:action/PutRecord"}),
    resource("ApiGatewayV2::Integration", IntegrationSubtype="Kinesis-PutRecord"),
    resource("StepFunctions::StateMachine", DefinitionString="aws-sdk:kinesis:putRecords"),
    resource("ECS::TaskDefinition", TaskRoleArn=ROLE),
    function("node", Runtime="nodejs22.x", Role=ROLE),
]
OTHERS = [
    resource("DynamoDB::Table"),
    resource("DynamoDB::Table", KinesisStreamSpecification=ref("AWS::NoValue")),
    resource("Events::Rule", Targets=[{"Arn": attribute("Local"), "Input": document("a")}], **RATE),
    resource("Events::Rule", Targets=[{"Arn": ARN}], State="DISABLED", **RATE),
    resource("Pipes::Pipe", Source=ARN, SourceParameters={"KinesisStreamParameters": {}}),
    resource("Pipes::Pipe", Target=ARN) | {"Condition": "Never"},
    resource("ECS::TaskDefinition", TaskRoleArn=attribute("Reader"), Command=[ARN]),
    resource("KMS::Key", KeyPolicy={"Principal": ROLE}),
    resource("EC2::Subnet", AvailabilityZone={"Fn::Select": ["first", []]}),
    {"Type": "AWS::ECS::Cluster"},
]


@pytest.fixture
def warnings_for(tmp_path, capsys):
    def report(resources):
        added = {f"R{number:02}": resource for number, resource in enumerate(resources)}
        SynthesizedApp(tmp_path).stack(
            "S", APP | added, assets=("code",), Conditions={"Never": {"Fn::Equals": [0, 1]}}
        )
        report_skipped(read_supported(tmp_path), tmp_path)
        return [line for line in capsys.readouterr().err.splitlines() if line.startswith("warning")]

    return report


def test_each_writer_has_one_warning(warnings_for):
    warnings = warnings_for(WRITERS)
    assert [warning.partition(" can write to a stream on AWS")[0] for warning in warnings] == [
        f"warning: S/R{number:02} ({writer['Type']})" for number, writer in enumerate(WRITERS)
    ]
    assert "It was skipped: only Python functions" in warnings[-1]


def test_readers_local_functions_and_inactive_writers_have_none(warnings_for):
    assert warnings_for(OTHERS) == []
