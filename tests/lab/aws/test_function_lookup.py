"""A function is found by its name, or by a construct ID that matches only that function."""

import json

import pytest

from shardlane_lab.aws.function_lookup import find_function
from shardlane_lab.aws.template import read_supported
from shardlane_lab.errors import LabError
from tests.lab.aws.synthesized_app import SynthesizedApp, function, nested_stack

PATHS = {
    "Shop/Billing/Resource": "Billing1",
    "Shop/Refunds/Handler/Resource": "RefundsHandler2",
    "Shop/Audit/Handler/Resource": "AuditHandler3",
    "Shop/Audit/Billing2/Resource": "AuditBilling24",
    "Shop/Api/Resource": "Api5",
    "Shop/Plain": "Plain",
    "Shop/Copy": "Copy",
    "Shop/Child.NestedStack/Child.NestedStackResource": "Child",
    "Shop/Child/Billing/Resource": "Billing1",
}


@pytest.fixture
def find(tmp_path):
    resources = {
        "Billing1": function(None),
        "RefundsHandler2": function("refunds"),
        "AuditHandler3": function("Plain"),
        "AuditBilling24": function("audit-billing"),
        "Api5": function("api", Runtime="nodejs22.x"),
        "Plain": function("plain"),
        "Copy": function("plain"),
        "Child": nested_stack("child"),
    }
    child = {"Resources": {"Billing1": function(None)}}
    SynthesizedApp(tmp_path).stack("Shop", resources, assets=("code",), nested={"child": child})
    manifest = json.loads((tmp_path / "manifest.json").read_text())
    manifest["artifacts"]["Shop"]["metadata"] = {
        f"/{path}": [{"type": "aws:cdk:logicalId", "data": name}] for path, name in PATHS.items()
    }
    (tmp_path / "manifest.json").write_text(json.dumps(manifest))
    return lambda wanted: find_function(read_supported(tmp_path), tmp_path, wanted).name


@pytest.mark.parametrize(
    ("wanted", "name"),
    [
        ("Shop-Billing1", "Shop-Billing1"),
        ("Billing2", "audit-billing"),
        ("Shop/Billing", "Shop-Billing1"),
        ("Child/Billing", "Shop-Child-Billing1"),
        ("Refunds/Handler", "refunds"),
        ("Refunds", "refunds"),
        ("Shop/Plain", "plain"),
        ("Plain", "Plain"),  # A function's name takes precedence over another function's ID.
    ],
)
def test_a_name_or_a_unique_construct_id_selects_a_function(find, wanted, name):
    assert find(wanted) == name


@pytest.mark.parametrize(
    ("wanted", "message"),
    [
        ("Billing", "'Billing' matches 2 functions; choose from: Shop/Billing, Shop/Child/Billing"),
        ("Audit", "matches 2 functions; choose from: Shop/Audit/Billing2, Shop/Audit/Handler"),
        ("illing", "no function named 'illing' in the template; choose from: Plain, "),
        ("", "no function named ''"),
        ("Api", "Shop/Api5 cannot run locally: only Python functions"),
        ("Copy", "Shop/Plain has the same function name 'plain'"),
    ],
)
def test_any_other_argument_is_an_error_that_names_the_cause(find, wanted, message):
    with pytest.raises(LabError, match=message):
        find(wanted)
