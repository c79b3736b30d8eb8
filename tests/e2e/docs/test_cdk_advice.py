"""Follows the CDK guide's advice on adopted limits, asynchronous retries and disposable lots."""

import re

import pytest

from tests.e2e.docs.blocks import named
from tests.stacks.quick_start_app import pasted, synthesized

pytestmark = pytest.mark.long("it synthesizes an app for each case")

TABLE, QUEUE = "AWS::DynamoDB::Table", "AWS::SQS::Queue"
OWN_STORAGE = """
from aws_cdk import RemovalPolicy
from shardlane_cdk import OnFailureQueue, ParkingLot

consumer = KeyedConsumer(
    stack,
    "Billing",
    function=function,
    source=stream,
    consumer=ParkingLot(stack, "Lot", {0}).part("billing"),
    on_failure=OnFailureQueue(stack, "OnFailure", {0}),
)
"""


def limits(example, folder):
    mapping = synthesized(pasted(example), folder).one("AWS::Lambda::EventSourceMapping")
    return [mapping.properties[x] for x in ("MaximumRetryAttempts", "MaximumRecordAgeInSeconds")]


def test_an_omitted_limit_gets_the_default_of_the_policy(tmp_path):
    assert limits(named("cdk-adopt").text, tmp_path) == [2_000, -1]


@pytest.mark.parametrize("policy", ["", 'policy="stop", '])
def test_an_adopted_mapping_can_stay_unlimited(policy, tmp_path):
    props = named("cdk-adopt-unlimited").text.replace("MappingProps(", f"MappingProps({policy}")
    adoption = named("cdk-adopt").text.replace("adopts=", "mapping=mapping, adopts=")
    assert limits(props + adoption, tmp_path) == [-1, -1]


@pytest.mark.parametrize(
    ("qualifier", "configured", "expected"),
    [
        ("$LATEST", "function", (2, None)),
        ("live", "live", (2, None)),
        ("live", "function", (0, 60)),
    ],
)
def test_asynchronous_retries_return_only_to_the_configured_target(
    qualifier, configured, expected, tmp_path
):
    alias = named("cdk-alias").text if qualifier == "live" else ""
    call = named("cdk-async-retries").text.replace("function", configured)
    made = synthesized(pasted(alias + call), tmp_path)
    (config,) = (
        each.properties
        for each in made.of_type("AWS::Lambda::EventInvokeConfig")
        if (each.properties["Qualifier"] == "$LATEST") == (qualifier == "$LATEST")
    )
    assert (config["MaximumRetryAttempts"], config.get("MaximumEventAgeInSeconds")) == expected


def test_a_removal_policy_makes_your_own_lot_and_queue_disposable(tmp_path):
    argument = re.search(r"`(removal_policy=.+?)`", named("cdk-disposable-own").text)[1]
    made = synthesized(pasted(OWN_STORAGE.format(argument)), tmp_path)
    assert [made.one(each).body["DeletionPolicy"] for each in (TABLE, QUEUE)] == ["Delete"] * 2
    assert made.one(TABLE).properties["DeletionProtectionEnabled"] is False


def test_the_lines_for_the_default_table_only_unprotect_your_own(tmp_path):
    made = synthesized(pasted(OWN_STORAGE.format("") + named("cdk-disposable").text), tmp_path)
    assert all("Retain" in made.one(each).body["DeletionPolicy"] for each in (TABLE, QUEUE))
    assert made.one(TABLE).properties["DeletionProtectionEnabled"] is False
