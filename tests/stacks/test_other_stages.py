"""Applies procedures to an added consumer, inside the condition of changing-a-consumer.md."""

import re
import shutil
import textwrap

import pytest

from tests.e2e.docs.blocks import named
from tests.stacks.deployment import conflicts, lost
from tests.stacks.edited_app import app_source, run_app
from tests.stacks.own_consumer import with_lines

pytestmark = pytest.mark.long("it synthesizes two stages for each procedure")

MAPPING = "AWS::Lambda::EventSourceMapping"
NAMES = """
from stacks.constructs import MappingProps, ParkingLot
stack, function, stream, topic = self, billing.function, orders.stream, alarms.topic
"""
"""What the procedures' examples call the parts of this app."""


@pytest.fixture(scope="module")
def synthesize(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sources")  # The templates contain its path.

    def stage_with(stage, lines):
        def run(sources):
            return run_app(tmp_path_factory.mktemp("app"), sources, app_source(), stage=stage)

        shutil.rmtree(folder)
        return with_lines(run, folder, lines)

    return stage_with


@pytest.fixture(scope="module")
def deployed(synthesize):
    return {stage: synthesize(stage, named("own-consumer").text) for stage in ("dev", "prod")}


def billing_mapping(made):
    (mapping,) = (each for each in made.of_type(MAPPING) if each.logical_id.startswith("Billing"))
    return mapping


def renamed(consumer, before):
    lines = named("keep-table").text + named("rename-construct").text
    lines = lines.replace("LOGICAL_ID", billing_mapping(before).logical_id)
    return lines + 'consumers["billing"] = consumer.watched\n'


def switched_to_fan_out(consumer, before):
    start = re.search(r"mapping=MappingProps\(.+\)", named("cdk-fan-out").text)[0]
    return named("own-fan-out").text + consumer.replace("orders.stream", f"fan_out, {start}")


@pytest.mark.parametrize(("change", "replaced"), [(renamed, []), (switched_to_fan_out, [MAPPING])])
def test_printed_condition_changes_only_its_stage(synthesize, deployed, change, replaced):
    original = named("own-consumer").text
    function, consumer = re.split(r"(?m)^(?=consumers)", original)
    changed = function + NAMES + change(consumer, deployed["prod"])
    branches = (textwrap.indent(lines, "    ") for lines in (changed, original))
    lines = re.sub(r" +\.\.\..*\n", lambda _: next(branches), named("one-stage").text)

    assert synthesize("dev", lines).templates == deployed["dev"].templates
    assert synthesize("dev", changed).templates != deployed["dev"].templates
    after = synthesize("prod", lines)
    assert after.templates != deployed["prod"].templates
    assert (lost(deployed["prod"], after), conflicts(deployed["prod"], after)) == (replaced, [])
