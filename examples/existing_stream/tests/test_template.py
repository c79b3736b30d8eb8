"""Tests the synthesized CloudFormation template. No AWS account is needed."""

import pytest
from aws_cdk import App
from aws_cdk.assertions import Match, Template

from app import STREAM, build


@pytest.fixture(scope="module")
def template():
    return Template.from_stack(build(App()))


def test_the_mapping_reports_partial_failures_and_never_expires_records(template):
    template.has_resource_properties(
        "AWS::Lambda::EventSourceMapping",
        {
            "EventSourceArn": STREAM,
            "FunctionResponseTypes": ["ReportBatchItemFailures"],
            "MaximumRecordAgeInSeconds": -1,
        },
    )


def test_the_function_has_the_layer_and_parks_failures(template):
    (layer,) = template.find_resources("AWS::Lambda::LayerVersion")
    variables = Match.object_like({"FAILURE_POLICY": "park", "LATENCY_METRIC": "true"})
    template.has_resource_properties(
        "AWS::Lambda::Function",
        {"Layers": [{"Ref": layer}], "Environment": {"Variables": variables}},
    )


def test_the_function_has_memory_for_full_batches(template):
    variables = Match.object_like({"MALLOC_ARENA_MAX": "1"})
    template.has_resource_properties(
        "AWS::Lambda::Function", {"MemorySize": 256, "Environment": {"Variables": variables}}
    )


def test_parked_records_outlive_the_stack(template):
    template.has_resource("AWS::DynamoDB::Table", {"DeletionPolicy": "Retain"})


def test_the_stack_has_a_dashboard(template):
    template.resource_count_is("AWS::CloudWatch::Dashboard", 1)
