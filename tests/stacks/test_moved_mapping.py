"""Follows steps 2 and 3 of "Move a mapping from another stack" in cdk.md.

``cdk import`` sends CloudFormation the deployed template with the imported resources added, so
whatever they refer to must be in one of the two. It cannot import an ``AWS::IAM::Policy``. Without
``--force``, it also refuses a template that changes a deployed resource.
"""

import re

import pytest
from aws_cdk import App, Stack, aws_kinesis

from stacks.constructs import KeyedConsumer, OnFailureQueue, ParkingLot
from tests.e2e.docs.blocks import ROOT
from tests.stacks.cloud_assembly import CloudAssembly
from tests.stacks.construct_helpers import imported, new_function
from tools.template.reference_app import STREAM_ARN

pytestmark = pytest.mark.long("it synthesizes two apps for each case")

IMPORTED = ("AWS::Lambda::EventSourceMapping", "AWS::Kinesis::StreamConsumer")


def printed_steps():
    guide = (ROOT / "docs/guides/cdk.md").read_text("utf-8")
    return guide.partition("### Move a mapping from another stack")[2].partition("\n#")[0]


def printed_grant():
    return re.search(r"`(lot\.grant.+?)`", printed_steps())[1]


def synthesize_step(
    step, folder, grant, *, function_in, stream_in, fan_out=False, table=None, consumer_in="new"
):
    """Synthesize the app with the stack ``new``. A resource in ``None`` is outside the app."""
    app = App(outdir=str(folder / str(step)), analytics_reporting=False)
    new = Stack(app, "new")
    stacks = {"new": new, "other": Stack(app, "other")}
    function = new_function(stacks[function_in]) if function_in else imported(new)
    if stream_in:
        source = aws_kinesis.Stream(stacks[stream_in], "Orders")
    else:
        source = aws_kinesis.Stream.from_stream_arn(new, "Orders", STREAM_ARN)
    # The guide puts these two into the stack of the function's role.
    lot = ParkingLot(Stack.of(function), "Lot", existing_table=table)
    queue = OnFailureQueue(Stack.of(function), "OnFailure")
    exec(grant, {"lot": lot, "function": function})
    if step == 3:
        if fan_out:
            source = aws_kinesis.StreamConsumer(
                stacks[consumer_in], "FanOut", stream=source, stream_consumer_name="billing"
            )
        arguments = {"consumer": lot.part("billing"), "on_failure": queue, "paused": True}
        KeyedConsumer(new, "Billing", function=function, source=source, **arguments)
    app.synth()
    return CloudAssembly(folder / str(step))


def targets(value, *keys):
    """Yield the name to which each occurrence of one of ``keys`` refers."""
    if isinstance(value, list):
        for item in value:
            yield from targets(item, *keys)
    elif isinstance(value, dict):
        for key, item in value.items():
            if key not in keys:
                yield from targets(item, *keys)
            elif key == "DependsOn":
                yield from item
            else:
                yield item[0] if key == "Fn::GetAtt" else item


def imported_resources(made):
    return {each.logical_id: each.body for each in made.resources if each.type in IMPORTED}


def missing_types(before, after):
    """Return the types of the resources that the import refers to, but that its template lacks."""
    added = imported_resources(after)
    names = set(targets(added, "Ref", "Fn::GetAtt", "DependsOn"))
    names -= {*added, *before.templates["new"].get("Resources", {})}
    resources = after.templates["new"]["Resources"]
    return [resources[name]["Type"] for name in names if not name.startswith("AWS::")]


def missing_exports(made, deployed):
    outputs = deployed.templates["other"].get("Outputs", {}).values()
    exports = {output["Export"]["Name"] for output in outputs}
    return set(targets(imported_resources(made), "Fn::ImportValue")) - exports


@pytest.mark.parametrize(
    "app",
    [
        {"function_in": "new", "stream_in": "new"},
        {"function_in": "new", "stream_in": None, "table": "parked"},
        {"function_in": None, "stream_in": None},
        {"function_in": None, "stream_in": None, "fan_out": True, "table": "parked"},
        {"function_in": "new", "stream_in": "other", "fan_out": True},
        {"function_in": "other", "stream_in": "other"},
    ],
    ids=lambda app: "-".join(map(str, app.values())),
)
def test_the_import_refers_only_to_what_is_deployed_or_imported(app, tmp_path):
    before, after = (synthesize_step(step, tmp_path, printed_grant(), **app) for step in (2, 3))
    assert len(imported_resources(after)) == 1 + app.get("fan_out", False)
    assert missing_types(before, after) == []
    assert missing_exports(after, deployed=after) == set()
    if "other" in app.values():  # Step 3 must deploy that stack before the import.
        assert missing_exports(after, deployed=before)
        assert "other" in after.artifacts["new"]["dependencies"]


@pytest.mark.parametrize("function_in", ["new", None])
def test_without_the_grant_the_mapping_depends_on_a_missing_policy(function_in, tmp_path):
    app = {"function_in": function_in, "stream_in": None}
    before, after = (synthesize_step(step, tmp_path, "", **app) for step in (2, 3))
    assert missing_types(before, after) == ["AWS::IAM::Policy"]


@pytest.mark.parametrize("consumer_in", ["other", "new"])
def test_stream_consumer_must_stay_with_a_function_that_stays(consumer_in, tmp_path):
    app = {"function_in": "other", "stream_in": "other", "fan_out": True}
    if consumer_in == "new":
        with pytest.raises(RuntimeError, match="DependencyCycle"):
            synthesize_step(3, tmp_path, printed_grant(), **app)
    else:
        made = synthesize_step(3, tmp_path, printed_grant(), consumer_in=consumer_in, **app)
        moved = {each["Type"] for each in made.templates["new"]["Resources"].values()}
        assert moved & set(IMPORTED) == {"AWS::Lambda::EventSourceMapping"}
    assert "`DependencyCycle`" in printed_steps().partition("\n1. ")[0]


def test_the_import_needs_force_and_precedes_every_alarm(tmp_path):
    app = {"function_in": None, "stream_in": None}
    before, after = (synthesize_step(step, tmp_path, printed_grant(), **app) for step in (2, 3))
    assert before.one("AWS::IAM::Policy").body != after.one("AWS::IAM::Policy").body
    assert "`cdk import --force`" in printed_steps()
    assert before.of_type("AWS::CloudWatch::Alarm") == []
    after.one("AWS::CloudWatch::Alarm", AlarmName="new-billing-paused")
