"""A nested stack runs with the parameters that its parent passes."""

import pytest

from shardlane_cli.lint.template import parse_document
from shardlane_lab.aws.template import read_assembly
from tests.lab.aws.synthesized_app import (
    SynthesizedApp,
    attribute,
    function,
    mapping,
    nested_stack,
    ref,
    stream,
)

STREAM_ARN = "arn:aws:kinesis:eu-west-1:111122223333:stream/orders"
TEXT = {"Type": "String"}


@pytest.fixture
def read(tmp_path):
    def read_app(resources, nested, **sections):
        app = SynthesizedApp(tmp_path)
        app.stack("S", resources, assets=("code",), nested=nested, **sections)
        return read_assembly(tmp_path)

    return read_app


@pytest.fixture(scope="module")
def published(pytestconfig):
    text = (pytestconfig.rootpath / "docs/snippet/keyed-consumer.yaml").read_text("utf-8")
    return {"consumer": parse_document(text, "template")}


def with_consumer(**parameters):
    required = {"FunctionName": ref("F"), "StreamArn": STREAM_ARN, "Consumer": "billing"}
    required["FunctionRoleName"] = "role"
    return {
        "F": function(),
        "BillingNestedStackBillingNestedStackResource1A2B3C4D": nested_stack(
            "consumer", **required | parameters
        ),
    }


def test_the_published_template_runs_with_its_parameters(read, published):
    pattern = '{"data": {"type": ["order"]}}'
    resources = with_consumer(
        BatchSize="7",
        FilterPattern2=pattern,
        StartingPosition="AT_TIMESTAMP",
        StartingPositionTimestamp="1780000000",
        StreamConsumerArn=f"{STREAM_ARN}/consumer/reader:1",
    )
    template = read(resources, published)
    assert (template.skipped, template.unsupported_types) == ((), ())
    (found,), (schedule,) = template.mappings, template.schedules
    assert (found.function, found.stream, found.consumer) == ("handle-orders", "orders", "reader")
    assert (found.config.batch_size, found.config.filters) == (7, (pattern,))
    assert (found.config.starting_timestamp_s, found.enabled) == (1780000000, True)
    assert [(each.name, each.stream) for each in template.consumers] == [("reader", "orders")]
    assert schedule.function == "handle-orders"
    assert {each.name for each in template.others} == {"S-Billing-LotTable", "S-Billing-OnFailure"}


def test_a_paused_consumer_has_no_active_mapping_or_schedule(read, published):
    template = read(with_consumer(Paused="true", ParkingTableName="parked"), published)
    assert (template.mappings[0].enabled, template.schedules) == (False, ())
    assert [each.name for each in template.others] == ["S-Billing-OnFailure"]


def test_parameters_and_outputs_pass_through_several_levels(read):
    inner = {
        "Parameters": {"Names": {"Type": "CommaDelimitedList"}},
        "Resources": {"F": function({"Fn::Select": [1, ref("Names")]})},
        "Outputs": {"Name": {"Value": ref("F")}},
    }
    outer = {
        "Parameters": {"Names": TEXT},
        "Resources": {"Inner": nested_stack("inner", Names=ref("Names"))},
        "Outputs": {"Name": {"Value": attribute("Inner", "Outputs.Name")}},
    }
    resources = {
        "A": nested_stack("outer", Names="x, a"),
        "B": nested_stack("outer", Names="x, b"),
        "M": mapping(STREAM_ARN, attribute("B", "Outputs.Name")),
    }
    template = read(resources, {"outer": outer, "inner": inner})
    assert [each.name for each in template.functions] == ["a", "b"]
    assert template.mappings[0].function == "b"


def test_a_stack_whose_condition_does_not_hold_has_no_resources(read):
    resources = {"Child": nested_stack("child") | {"Condition": "No"}}
    nested = {"child": {"Resources": {"A": stream()}}}
    assert read(resources, nested, Conditions={"No": {"Fn::Equals": [1, "2"]}}).streams == ()


def test_unsupported_resources_of_a_nested_stack_are_listed_as_skipped(read):
    resources = {
        "Queue": mapping("arn:aws:sqs:eu-west-1:1:q", "handle-orders"),
        "Size": mapping(STREAM_ARN, "handle-orders", BatchSize="many"),
        "Sound": mapping(STREAM_ARN, "handle-orders"),
    }
    stacks = {"F": function(), "Child": nested_stack("child"), "Remote": nested_stack("remote")}
    template = read(stacks, {"child": {"Resources": resources}})
    assert [each.logical_id for each in template.mappings] == ["Sound"]
    assert [each.where for each in template.skipped] == [
        "S/Remote",
        "S-Child/Queue",
        "S-Child/Size",
    ]
    assert template.skipped[2].reason == "BatchSize must be a number, got 'many'"


def test_a_template_that_contains_itself_is_cut_off(read):
    resources = {"Again": nested_stack("child")}
    (skipped,) = read(resources, {"child": {"Resources": resources}}).skipped
    assert "more than 200 nested stacks" in skipped.reason


def test_generated_names_are_valid_for_their_services(read):
    resources = {
        "Q" * 90: {"Type": "AWS::SQS::Queue", "Properties": {"FifoQueue": "true"}},
        "B" * 90: {"Type": "AWS::S3::Bucket"},
    }
    template = read({"Child": nested_stack("child")}, {"child": {"Resources": resources}})
    assert [each.name for each in template.others] == ["Q" * 75 + ".fifo", "b" * 63]
