"""``lint`` opens nested stacks whose templates are local files."""

import json

import pytest

from shardlane_cli.lint.nested import MAX_NESTED_STACKS
from shardlane_cli.main import main
from tests.cli.lint.templates import INCLUDE, lint, mapping, resource

__all__ = ["lint"]


@pytest.fixture
def write(tmp_path):
    def write_template(name, resources, **defaults):
        parameters = {each: {"Type": "String", "Default": defaults[each]} for each in defaults}
        (path := tmp_path / name).parent.mkdir(exist_ok=True)
        path.write_text(json.dumps({"Parameters": parameters, "Resources": resources}))

    return write_template


def stack(url, **parameters):
    return resource("CloudFormation::Stack", TemplateURL=url, Parameters=parameters)


def test_the_sam_example_has_one_sound_mapping(pytestconfig, capsys):
    example = pytestconfig.rootpath / "examples/sam/template.yaml"
    assert main(["lint", "--strict", str(example)]) == 0
    assert "0 findings in 1 Kinesis mapping" in capsys.readouterr().out


@pytest.mark.parametrize(
    "nested", [stack("./child.json"), resource("Serverless::Application", Location="child.json")]
)
def test_a_nested_finding_fails_only_a_strict_check(nested, write, lint):
    write("child.json", {"M": mapping(StartingPosition="LATEST")})
    status, findings, remarks = lint({"Child": nested})
    assert (status, findings) == (0, [])
    assert "warning: Child/M: StartingPosition is LATEST" in remarks
    assert "not opened" not in remarks
    assert lint({"Child": nested}, "--strict")[:2] == (1, ["Child/M latest"])
    accepted = nested | {"Metadata": {"shardlane": {"acknowledged": {"latest": "Live data"}}}}
    assert lint({"Child": accepted}, "--strict")[0] == 0


@pytest.mark.parametrize(
    ("parameters", "is_latest"),
    [
        ({}, True),
        ({"Start": {"Ref": "AWS::NoValue"}}, True),
        ({"Start": "TRIM_HORIZON"}, False),
        ({"Start": {"Fn::ImportValue": "Start"}}, False),
        (INCLUDE, False),
    ],
    ids=str,
)
def test_passed_parameters_replace_the_defaults(parameters, is_latest, write, lint):
    write("child.json", {"M": mapping(StartingPosition={"Ref": "Start"})}, Start="LATEST")
    findings = lint({"Child": stack("child.json", **parameters)}, "--strict")[1]
    assert findings == ["Child/M latest"] * is_latest


def test_the_function_and_the_source_are_found_two_levels_up(write, lint):
    passed = {"Name": {"Ref": "Name"}, "Source": {"Ref": "Source"}}
    name = {"Fn::If": ["HasAlias", {"Fn::Sub": "${Name}:live"}, {"Ref": "Name"}]}
    inner = {"M": mapping(FunctionName=name, EventSourceArn={"Ref": "Source"})}
    write("stacks/inner.json", inner, Name="", Source="")
    write("stacks/outer.json", {"Inner": stack("inner.json", **passed)}, Name="", Source="")
    resources = {
        "Stream": resource("Kinesis::Stream", MaxRecordSizeInKiB=10240),
        "Queue": resource("SQS::Queue"),
        "F": resource("Lambda::Function"),
        "A": stack("stacks/outer.json", Name={"Ref": "F"}, Source={"Fn::GetAtt": "Stream.Arn"}),
        "B": stack("stacks/outer.json", Name={"Ref": "F"}, Source={"Fn::GetAtt": "Queue.Arn"}),
    }
    _, findings, notes = lint(resources, "--strict")
    assert findings == ["A/Inner/M small-function", "A/Inner/M large-records"]
    assert "B/Inner/M: skipped because its source ARN belongs to the sqs service" in notes


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("missing.json", "there is no such file"),
        (".", "there is no such file"),
        ("app.template.json", "contains itself"),
        ("notes.txt", "not a CloudFormation template"),
        ("invalid.json", "BatchSize of M must be an integer"),
    ],
)
def test_a_nested_template_that_cannot_be_read_is_reported(url, cause, write, lint, tmp_path):
    (tmp_path / "notes.txt").write_text("notes")
    write("invalid.json", {"M": mapping(BatchSize="many")})
    status, _, remarks = lint({"Child": stack(url)})
    assert (status, cause in remarks) == (0, True)
    assert lint({"Child": stack(url)}, "--strict")[:2] == (1, ["Child/Resources not-checked"])


@pytest.mark.parametrize(
    "nested",
    [
        stack("https://bucket.s3.amazonaws.com/child.json"),
        stack({"Fn::Sub": "${Folder}/child.json"}),
        resource("Serverless::Application", Location={"ApplicationId": "arn"}),
    ],
)
def test_a_remote_template_is_only_noted(nested, lint):
    status, _, notes = lint({"Child": nested}, "--strict")
    assert (status, "Child: nested stack not opened" in notes) == (0, True)


def test_the_sam_example_passes_its_parameters(pytestconfig, tmp_path, capsys):
    text = (pytestconfig.rootpath / "examples/sam/template.yaml").read_text("utf-8")
    text = text.replace("../../docs", str(pytestconfig.rootpath / "docs"))
    text = text.replace("Default: TRIM_HORIZON", "Default: LATEST")
    text = text.replace("!Ref FilterPattern", """'{"eventName": ["INSERT"]}'""")
    (tmp_path / "template.yaml").write_text(text, "utf-8")
    assert main(["lint", "--strict", "--json", str(tmp_path / "template.yaml")]) == 1
    out, err = capsys.readouterr()
    assert [each["rule"] for each in json.loads(out)] == ["latest", "unsupported-filter"]
    assert "known only at deployment" not in err


IS_ON = {"Fn::Equals": [{"Ref": "Switch"}, True]}
IS_UNKNOWN = {"Fn::Equals": [{"Ref": "AWS::Region"}, "eu-west-1"]}


@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        (IS_ON, True),
        ({"Fn::Not": [IS_ON]}, False),
        ({"Fn::Or": [IS_UNKNOWN, IS_ON]}, True),
        ({"Fn::And": [IS_UNKNOWN, {"Fn::Not": [IS_ON]}]}, False),
        ({"Fn::And": [IS_ON, IS_ON]}, True),
        ({"Fn::And": [IS_UNKNOWN, IS_ON]}, None),
        ({"Fn::Not": [{"Condition": "C"}]}, None),
        ({"Fn::Equals": [{"Ref": "AWS::NoValue"}, "text"]}, None),
    ],
    ids=str,
)
def test_passed_parameters_decide_conditions(condition, holds, lint, tmp_path):
    child = {
        "Parameters": {"Switch": {"Type": "String", "Default": "false"}},
        "Conditions": {"C": condition},
        "Resources": {"M": mapping(StartingPosition={"Fn::If": ["C", "LATEST", "TRIM_HORIZON"]})},
    }
    (tmp_path / "child.json").write_text(json.dumps(child))
    _, findings, notes = lint({"Child": stack("child.json", Switch="true")}, "--strict")
    assert findings == (["Child/M latest"] if holds else [])
    assert ("known only at deployment" in notes) == (holds is None)


def test_the_number_of_nested_stacks_is_limited(write, lint):
    for level in range(40):
        write(f"{level}.json", dict.fromkeys("AB", stack(f"{level + 1}.json")))
    status, _, remarks = lint({"Child": stack("0.json")})
    assert (status, f"more than {MAX_NESTED_STACKS} nested stacks" in remarks) == (0, True)
