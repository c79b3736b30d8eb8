"""Tests of your app, with your edits and your ``cdk.json``. Add your own tests here.

In any test file, the fixtures ``dev`` and ``prod`` are those stages of your app, and
``your_app(stage=NAME)`` returns any stage. For example, with the CDK's assertions::

    def test_prod_retains_its_stream(prod):
        from aws_cdk.assertions import Template

        template = Template.from_json(prod.templates["shardlane-prod"])
        template.has_resource("AWS::Kinesis::Stream", {"DeletionPolicy": "RetainExceptOnCreate"})

The stages' snapshots in ``test_synth.py`` also cover your app. The other fixtures, such as
``synthesized`` and ``assembly``, read the frozen copy in ``tests/shipped``.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from shardlane_cli.main import main
from tests.stacks.your_app import your_stages

STREAM = "AWS::Kinesis::Stream"
STREAM_CONSUMER = "AWS::Kinesis::StreamConsumer"
FUNCTION = "AWS::Lambda::Function"
MAPPING = "AWS::Lambda::EventSourceMapping"
DASHBOARD = "AWS::CloudWatch::Dashboard"
OUTPUTS = {"StreamName", "StreamArn", "StandardMappingId", "EfoMappingId", "Boto3EfoConsumerArn"}


def text_of(value):
    """Returns a template's string, with 0 in place of each reference."""
    match value:
        case str(text) | {"Fn::Sub": str(text) | [str(text), _]}:
            return text
        case {"Fn::Join": [separator, list(parts)]}:
            return separator.join(map(text_of, parts))
    return "0"


def graphs_of(app):
    for dashboard in app.of_type(DASHBOARD):
        for widget in json.loads(text_of(dashboard.properties["DashboardBody"]))["widgets"]:
            if widget.get("type", "metric") == "metric":
                yield widget["properties"]


def allows_every_action(value):
    """Returns whether a part of a template contains a statement that allows the action ``*``."""
    match value:
        case {"Effect": "Allow", "Action": actions}:
            return "*" in (actions if isinstance(actions, list) else [actions])
        case dict():
            return any(map(allows_every_action, value.values()))
    return isinstance(value, list) and any(map(allows_every_action, value))


def administrators_of(app):
    """Yields the stack and the name or reference of each role that is allowed every action."""
    policies = [
        policy
        for kind in ("Policy", "ManagedPolicy", "RolePolicy")
        for policy in app.of_type(f"AWS::IAM::{kind}")
        if allows_every_action(policy.properties)
    ]
    for policy in policies:
        roles = policy.properties.get("Roles") or [policy.properties.get("RoleName")]
        yield from ((policy.stack, role) for role in roles if role)
    for role in app.of_type("AWS::IAM::Role"):
        arns = json.dumps(role.properties.get("ManagedPolicyArns"))
        references = [  # The CDK names a reference to another stack after its output.
            f'"{each.logical_id}"' if each.stack == role.stack else f"OutputRef{each.logical_id}"
            for each in policies
        ]
        is_attached = any(text in arns for text in (':policy/AdministratorAccess"', *references))
        if is_attached or allows_every_action(role.properties.get("Policies")):
            yield role.stack, role.logical_id


# --- rules for every stage ------------------------------------------------------------------------


@pytest.fixture(scope="module", params=your_stages())
def stage(your_app, request):
    return your_app(stage=request.param)


def test_shardlane_lint_passes(stage, capsys):
    assert main(["lint", str(stage.folder)]) == 0, capsys.readouterr().out


def test_no_stream_consumer_is_tagged(stage):
    """CloudFormation also gives a stream consumer the tags of its stack."""
    tagged = [
        consumer.logical_id
        for consumer in stage.of_type(STREAM_CONSUMER)
        if consumer.properties.get("Tags")
        or stage.artifacts.get(consumer.stack, {}).get("properties", {}).get("tags")
    ]
    assert not tagged, (
        f"Changing a tag would replace {tagged}, and a mapping would lose its position. "
        "Pass exclude_resource_types=UNTAGGED, from stacks/stage.py, when you add a tag."
    )


def test_no_graph_is_empty(stage):
    empty = [
        graph.get("title")
        for graph in graphs_of(stage)
        if not graph.get("metrics") and not graph.get("annotations", {}).get("alarms")
    ]
    assert not empty, f"CloudWatch rejects the dashboard, because {empty} have no metric."


def test_no_role_is_an_administrator(stage):
    roles = {
        f"{stack}/{role.get('Ref', role) if isinstance(role, dict) else role}"
        for stack, role in administrators_of(stage)
    }
    assert not roles, (
        f"The roles {sorted(roles)} are allowed the action * or have AdministratorAccess. "
        "Grant only the actions that they need. If this is intended, delete this test."
    )


@pytest.mark.long("it runs a linter on synthesized templates")
def test_cfn_lint_finds_no_error(stage):
    """It accepts warnings, which many of the CDK's own constructs cause."""
    templates = stage.folder.glob("**/*.template.json")
    program = Path(sys.executable).with_name("cfn-lint")
    command = [program, "--non-zero-exit-code=error", "--", *templates]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


# --- the parts of the shipped stack: if you delete a part, also delete its test -------------------


@pytest.fixture(scope="module")
def dev(your_app):
    """The ``OrderLatencyStack`` of your ``dev`` stage, or else of your first stage that has one."""
    for name, settings in sorted(your_stages().items(), key=lambda stage: stage[0] != "dev"):
        if settings.get("layout", "single-stack") == "single-stack":
            app = your_app(stage=name)
            # Recognize it by its outputs, because you can rename it or put it in a CDK Stage.
            stacks = map(app.stack, app.templates)
            stack = max(stacks, key=lambda each: len(OUTPUTS & each.outputs.keys()))
            assert "StreamArn" in stack.outputs, (
                "The app has no OrderLatencyStack. If you removed it, delete its parts' tests."
            )
            return stack
    pytest.skip("no stage of cdk.json has the layout single-stack")


def output(app, name, part):
    assert name in app.outputs, f"The stack has no {part}. If you removed it, delete this test."
    return app.outputs[name]


def check_measuring_consumer(app, kind, part, source):
    mapping = app.follow(output(app, f"{kind}MappingId", part))[0].properties
    assert mapping["EventSourceArn"] == app.outputs.get(source), f"The {part} has another source."
    assert mapping["FunctionResponseTypes"] == ["ReportBatchItemFailures"]
    lines = (line for graph in graphs_of(app) for line in graph.get("metrics", ()))
    label = f"lambda-{kind.lower()}"
    assert any("ArrivalToReceive" in line and label in line for line in lines), (
        f"No dashboard shows the latency of the {part}."
    )


def test_the_standard_function_polls_the_stream(dev):
    check_measuring_consumer(dev, "Standard", "standard measuring function", "StreamArn")


def test_the_fan_out_function_reads_from_its_stream_consumer(dev):
    check_measuring_consumer(dev, "Efo", "fan-out measuring function", "LambdaEfoConsumerArn")


def test_the_spare_stream_consumer_is_registered(dev):
    consumer, _ = dev.follow(output(dev, "Boto3EfoConsumerArn", "spare stream consumer"))
    assert consumer.properties["StreamARN"] == dev.outputs["StreamArn"]
