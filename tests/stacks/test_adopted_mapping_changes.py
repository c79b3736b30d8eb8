"""Changes a consumer that has ``adopts``, as "Update a deployed consumer" in cdk.md describes."""

import re
import textwrap
from functools import cache

import pytest

from tests.e2e.docs.blocks import named
from tests.stacks.deployment import conflicts, lost
from tests.stacks.quick_start_app import pasted, synthesized

pytestmark = pytest.mark.long("it synthesizes several apps for each case")

MAPPING = "AWS::Lambda::EventSourceMapping"
FILTERS = 'filters=[aws_lambda.FilterCriteria.filter({"data": {"type": ["order"]}})]'
STREAM_ARN = "arn:aws:kinesis:us-east-1:111122223333:stream/orders"


@pytest.fixture(scope="module", params=["stream", "fan_out"])
def synthesize(request, tmp_path_factory):
    """Synthesizes an example with a filtered source, and with the app's text after ``edits``."""

    @cache
    def run(example, *edits):
        example = example.replace(".LATEST", f".LATEST, {FILTERS}")
        if request.param == "fan_out":
            example = re.sub(r"(source=|EventSource\()stream", r"\1fan_out", example)
            example = example.replace("KinesisEventSource", "KinesisConsumerEventSource")
            example = named("cdk-fan-out").text.partition("\nconsumer =")[0] + "\n" + example
        source = pasted(example)
        for pattern, replacement in edits:
            source, count = re.subn(pattern, replacement, source)
            assert count
        return synthesized(source, tmp_path_factory.mktemp("app"))

    return run


def pin(deployed):
    line = named("cdk-keep-mapping").text.splitlines(keepends=True)[-1]
    return line.replace("MappingLogicalId", deployed.one(MAPPING).logical_id)


def alias_with_adopts():
    event_source = named("cdk-adopt").text.partition("# Remove")[0]
    return event_source + named("cdk-alias").text.replace("alarms=", "adopts=original, alarms=")


def changed_properties(before, after):
    old, new = before.one(MAPPING).properties, after.one(MAPPING).properties
    return {name for name in old | new if old.get(name) != new.get(name)}


@pytest.mark.parametrize("target", ["alias", "canary", "version"])
def test_pinned_mapping_changes_only_its_function(synthesize, target):
    before, example = synthesize(named("cdk-adopt").text), alias_with_adopts()
    if target == "canary":
        example += named("cdk-canary").text
    elif target == "version":
        example = example.replace('add_alias("live")', "current_version")
    assert lost(before, synthesize(example)) == [MAPPING]
    after = synthesize(example + pin(before))
    assert (lost(before, after), conflicts(before, after)) == ([], [])
    assert changed_properties(before, after) == {"FunctionName"}


def test_pinned_mapping_without_adopts_loses_its_position_and_filters(synthesize):
    before = synthesize(named("cdk-adopt").text)
    after = synthesize(named("cdk-alias").text + pin(before))
    assert lost(before, after) == [MAPPING]
    assert changed_properties(before, after) >= {"StartingPosition", "FilterCriteria"}


@pytest.mark.parametrize(
    "edit",
    [
        (r'"Function",\s+function_name="billing"', '"Renamed"'),
        ('"Orders"', '"Renamed"'),
        ('"shop"', '"Renamed", stack_name="shop"'),
    ],
    ids=["function", "source", "stack"],
)
def test_pinned_mapping_survives_a_new_construct_id(synthesize, edit):
    imported = r"Stream\(stack.*\n.*", f'Stream.from_stream_arn(stack, "Orders", "{STREAM_ARN}")'
    before = synthesize(named("cdk-adopt").text, imported)
    after = synthesize(named("cdk-adopt").text + pin(before), imported, edit)
    assert MAPPING not in lost(before, after)
    assert conflicts(before, after) == []
    assert changed_properties(before, after) <= {"FunctionName"}


def test_printed_condition_keeps_the_pinned_id_from_another_stage(synthesize):
    original, in_dev = named("cdk-adopt").text, ('"shop"', '"shop-dev"')
    changed = alias_with_adopts() + pin(synthesize(original))
    branches = (textwrap.indent(lines, "    ") for lines in (changed, original))
    lines = re.sub(r" +\.\.\..*\n", lambda _: next(branches), named("one-stage").text)
    dev = synthesize(original, in_dev)
    assert lost(dev, synthesize(changed, in_dev)) == [MAPPING]
    assert synthesize(lines, in_dev, (r"stage\.name", '"dev"')).templates == dev.templates
