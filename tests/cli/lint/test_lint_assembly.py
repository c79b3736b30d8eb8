"""``lint`` passes a CDK stack's parameters to the nested templates in its cloud assembly."""

import json

import pytest

from shardlane_cli.lint.template import parse_document
from shardlane_cli.main import main
from tests.cli.lint.templates import mapping, resource
from tests.lab.aws.synthesized_app import SynthesizedApp, attribute, nested_stack, ref

BILLING = "BillingNestedStackBillingNestedStackResource1A2B3C4D"


@pytest.fixture
def lint(tmp_path, capsys):
    def run(*options, path=""):
        status = main(["lint", str(tmp_path / path), *options])
        lines = capsys.readouterr().out.splitlines()
        return status, [each for each in lines if not each.startswith(" ")]

    return run


@pytest.mark.parametrize(
    ("folder", "path", "prefix"),
    [
        ("", "", "S.template.json: "),
        ("assembly-Prod", "", "assembly-Prod/S.template.json: "),
        ("", "S.template.json", ""),
    ],
)
def test_risky_parameters_of_the_published_template_are_warnings(
    folder, path, prefix, lint, tmp_path, pytestconfig
):
    text = (pytestconfig.rootpath / "docs/snippet/keyed-consumer.yaml").read_text("utf-8")
    variables = {"FAILURE_POLICY": "park", "PARKING_TABLE": "t", "PARKING_CONSUMER": "c"}
    resources = {
        "Stream": resource("Kinesis::Stream"),
        "F": resource("Lambda::Function", Environment={"Variables": variables}),
        BILLING: nested_stack(
            "consumer",
            FunctionName=ref("F"),
            StreamArn=attribute("Stream"),
            StartingPosition="LATEST",
            MaximumRetryAttempts="100",
            FilterPattern1='{"eventName": ["INSERT"]}',
        ),
    }
    (tmp_path / folder).mkdir(exist_ok=True)
    nested = {"consumer": parse_document(text, "template")}
    SynthesizedApp(tmp_path / folder).stack("S", resources, nested=nested)

    status, (*findings, summary) = lint("--strict", path=path)

    assert (status, summary) == (1, "4 findings in 1 Kinesis mapping")
    assert all(each.startswith(f"{prefix}Billing/Mapping: ") for each in findings)
    rules = [each.rpartition(" ")[2] for each in findings]
    assert rules == ["[latest]", "[policy-limits]", "[unsupported-filter]", "[small-function]"]
    assert lint(path=path)[0] == 0


def test_a_finding_of_the_nested_template_itself_fails_the_check(lint, tmp_path):
    child = {"Resources": {"M": mapping(StartingPosition="LATEST")}}
    SynthesizedApp(tmp_path).stack("S", {"Child": nested_stack("child")}, nested={"child": child})
    status, lines = lint()
    assert (status, lines[-1]) == (1, "1 finding in 1 Kinesis mapping")


@pytest.mark.parametrize(
    "function",
    [
        {"Fn::GetAtt": ["Functions", "Outputs.Name"]},
        {"Fn::ImportValue": "billing"},
        {"Fn::GetStackOutput": {"StackName": "Billing", "OutputName": "Name"}},
    ],
)
def test_a_function_of_another_stack_is_reported_as_not_checked(function, lint, tmp_path):
    child = {
        "Parameters": {"Function": {"Type": "String"}},
        "Resources": {"M": mapping(FunctionName=ref("Function"))},
    }
    functions = {"Resources": {"F": resource("Lambda::Function")}}
    stacks = {"Functions": nested_stack("f"), "Child": nested_stack("child", Function=function)}
    SynthesizedApp(tmp_path).stack("S", stacks, nested={"f": functions, "child": child})
    status, lines = lint("--strict")
    assert status == 0
    assert lines[1].startswith("note: S.template.json: Child/M: the function is in another stack")


def mapping_on_output(folder, stack_name):
    """The stack ``Data`` is deployed as ``shop-data``. Both producers have an output ``Arn``."""
    source = {"Fn::GetStackOutput": {"StackName": stack_name, "OutputName": "Arn"}}
    app = SynthesizedApp(folder).stack("S", {"M": mapping(EventSourceArn=source)})
    for name, kind in (("Data", "DynamoDB::Table"), ("Streams", "Kinesis::Stream")):
        app.stack(name, {"R": resource(kind)}, outputs={"Arn": {"Value": attribute("R")}})
    manifest = json.loads((folder / "manifest.json").read_text())
    manifest["artifacts"]["Data"]["properties"]["stackName"] = "shop-data"
    (folder / "manifest.json").write_text(json.dumps(manifest))


@pytest.mark.parametrize("folder", ["", "assembly-Prod"])
@pytest.mark.parametrize(
    ("stack_name", "note"),
    [
        ("Streams", "0 findings in 1 Kinesis mapping"),
        ("shop-data", "skipped because its source ARN"),
        ("Data", "the source is defined elsewhere"),
    ],
)
def test_a_stack_output_is_resolved_by_the_deployed_name(folder, stack_name, note, lint, tmp_path):
    (tmp_path / folder).mkdir(exist_ok=True)
    mapping_on_output(tmp_path / folder, stack_name)
    assert note in lint()[1][0]


@pytest.mark.parametrize("manifest", [None, "{", "[]", '{"artifacts": {"Data": 1}}'])
def test_a_damaged_manifest_leaves_a_stack_output_unresolved(manifest, lint, tmp_path):
    mapping_on_output(tmp_path, "shop-data")
    (tmp_path / "manifest.json").unlink()
    if manifest:
        (tmp_path / "manifest.json").write_text(manifest)
    status, lines = lint()
    assert (status, lines[-1]) == (0, "0 findings in 1 Kinesis mapping")


def test_each_mapping_is_counted_once(lint, tmp_path):
    """The CDK writes a file for each of two equal templates, but publishes only one."""
    child, unused = {"Resources": {"M": mapping()}}, {"Resources": {"N": mapping()}}
    stacks = {"A": nested_stack("a"), "B": nested_stack("a")}
    SynthesizedApp(tmp_path).stack("S", stacks, nested={"a": child, "b": child, "c": unused})
    assert lint()[1][-1] == "0 findings in 3 Kinesis mappings"


@pytest.mark.parametrize("manifest", ["{", "[]", json.dumps({"files": {"a": {"source": 1}}})])
def test_a_damaged_asset_manifest_leaves_the_stack_unopened(manifest, lint, tmp_path):
    child = {"Resources": {"M": mapping()}}
    SynthesizedApp(tmp_path).stack("S", {"Child": nested_stack("child")}, nested={"child": child})
    (tmp_path / "S.assets.json").write_text(manifest)
    status, lines = lint()
    assert (status, lines[-1]) == (0, "0 findings in 1 Kinesis mapping")
    assert "Child: nested stack not opened" in lines[0]
