"""The short form of the verification on the local stack.

``test_checks.py`` judges other evidence, and ``soak_verification.py`` breaks the assumptions in the
running stack.
"""

import json
from dataclasses import replace

import pytest

from shardlane_lab.aws.assembly import read_stacks
from shardlane_lab.aws.template import read_assembly
from shardlane_lab.verify.checks import ASSUMPTIONS, ONLY_AWS, ONLY_FULL
from shardlane_lab.verify.plan import Plan
from shardlane_lab.verify.report import PASSED, report, statuses
from tests.lab.verify.runs import NAME, run, synthesized

pytestmark = pytest.mark.long("four functions run into real timeouts and retry delays")


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return synthesized(tmp_path_factory.mktemp("verification"))


@pytest.fixture(scope="module")
def observed(folder):
    """The functions import the installed packages, which unlike the layer have bytecode."""
    template = read_assembly(folder)
    functions = tuple(replace(each, layer_folders=()) for each in template.functions)
    return run(folder, template=replace(template, functions=functions))


def test_every_locally_checkable_assumption_passes(observed):
    findings = [each for assumption in ASSUMPTIONS for each in assumption.findings(observed)]
    # The local mapping splits a failing batch, so no response advances after a retry.
    (restoring,) = (each for each in findings if "restores" in each.claim)
    assert restoring.holds is None
    others = {each.observed for each in findings if not each.holds and each != restoring}
    assert others == {ONLY_AWS, ONLY_FULL}, report("", observed, [], "")
    passed = {name for name, status in statuses(observed).items() if status == PASSED}
    assert passed == {
        *("schedule", "parking", "timeout", "environment", "on-failure", "resume"),
        "aggregate",
    }


def test_the_failing_part_is_inside_a_later_batch_of_the_deployed_mapping(observed):
    assert "part 140 failed in parts 100 to 199" in " ".join(report("", observed, [], "").split())


def test_the_only_stack_retains_nothing_and_has_its_own_assets(folder):
    (stack,) = read_stacks(folder)
    assert stack.name == NAME
    assert {each.get("DeletionPolicy", "Delete") for each in stack.resources.values()} == {"Delete"}
    assert all(key.startswith(f"{NAME}/") for key in stack.assets)
    text = json.dumps(stack.template)
    # A function that may create its log group can recreate it after the stack is deleted.
    for outlives in ("CreateLogGroup", "BasicExecutionRole", 'RecoveryEnabled": true', "Export"):
        assert outlives not in text
    assert 'DeletionProtectionEnabled": true' not in text


def test_no_function_of_the_full_plan_exceeds_the_memory_limit_of_a_new_account(tmp_path):
    (stack,) = read_stacks(synthesized(tmp_path, Plan()))
    sizes_mb = [
        resource["Properties"]["MemorySize"]
        for resource in stack.resources.values()
        if resource["Type"] == "AWS::Lambda::Function"
    ]
    assert max(sizes_mb) <= 512
