"""SSM parameters and ``{{resolve:…}}`` references get the app's own values, or one warning."""

import json

import pytest

from shardlane_lab.aws.template import read_assembly, read_supported
from shardlane_lab.cli.local_warnings import report_skipped, report_skipped_dependencies
from shardlane_lab.cli.main import main
from tests.lab.aws.synthesized_app import (
    SynthesizedApp,
    attribute,
    function,
    mapping,
    nested_stack,
    ref,
    stream,
)

ARN = "arn:aws:ssm:us-east-1:{account}:parameter/shop/table"
SECRET = "{{resolve:secretsmanager:login:SecretString:password::}}"


def parameter(name, value, kind="String"):
    return {
        "Type": "AWS::SSM::Parameter",
        "Properties": {"Name": name, "Type": kind, "Value": value},
    }


def lookup(name, kind="String"):
    """Returns the template parameter that ``value_for_string_parameter`` declares."""
    return {"Type": f"AWS::SSM::Parameter::Value<{kind}>", "Default": name}


def join(*parts, separator=""):
    return {"Fn::Join": [separator, list(parts)]}


def billing(**variables):
    return function("billing", Timeout=60, Environment={"Variables": variables})


DATA = {
    "Prefixed": parameter(join(ref("TableName"), "-limit"), 5),
    "Table": parameter("/shop/table", "orders"),
    "Regions": parameter("/shop/regions", "north,south", "StringList"),
    "Copy": parameter("/shop/copy", ref("TableName")),
    "Stream": stream(),
    "StreamArn": parameter("stream-arn", attribute("Stream")),
}
LOOKUPS = {
    "BootstrapVersion": lookup("/cdk-bootstrap/hnb659fds/version"),
    "TableName": lookup("/shop/table"),
    "RegionList": lookup("/shop/regions", "List<String>"),
    "ByArn": lookup(ARN.format(account="0" * 12)),
    "ByToken": lookup(ref("OnlyName")),
    "Shared": lookup(ARN.format(account="1" * 12)),
    "Source": lookup("stream-arn"),
    "Host": lookup("/other/host"),
    "OnlyName": {"Type": "AWS::SSM::Parameter::Name", "Default": "/shop/table"},
}


def write_app(folder, resources, **options):
    """Writes a stack with ``resources``, followed by the stack that creates the parameters."""
    app = SynthesizedApp(folder)
    app.stack("Shop", resources, assets=("code",), Parameters=LOOKUPS, **options)
    app.stack("Data", DATA, Parameters=LOOKUPS)
    return folder


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (ref("TableName"), "orders"),
        (ref("ByArn"), "orders"),
        (ref("ByToken"), "orders"),
        (ref("OnlyName"), "/shop/table"),
        ({"Fn::Select": [1, ref("RegionList")]}, "south"),
        ("{{resolve:ssm:/shop/table}}/{{resolve:ssm:/shop/table:3}}", "orders/orders"),
        (join("{{resolve:ssm:", ref("OnlyName"), "}}"), "orders"),
        ({"Fn::Sub": "{{resolve:ssm:${OnlyName}}}-${TableName}"}, "orders-orders"),
        ("{{resolve:ssm:/shop/regions}}", "north,south"),
        ("{{resolve:ssm:/shop/copy}}", "orders"),
        ("{{resolve:ssm:orders-limit}}", "5"),
    ],
)
def test_own_parameter_gets_its_value(tmp_path, value, expected):
    template = read_assembly(write_app(tmp_path, {"F": billing(VALUE=value)}))
    assert template.function("billing").environment == {"VALUE": expected}
    assert template.skipped == ()


def test_mapping_reads_a_stream_whose_arn_is_in_a_parameter(tmp_path):
    resources = {"F": billing(), "M": mapping(ref("Source"), ref("F"))}
    (found,) = read_assembly(write_app(tmp_path, resources)).mappings
    assert found.stream == "orders"


def test_nested_stack_reads_a_parameter(tmp_path):
    child = {"Parameters": LOOKUPS, "Resources": {"F": billing(TABLE=ref("TableName"))}}
    write_app(tmp_path, {"Child": nested_stack("child")}, nested={"child": child})
    assert read_assembly(tmp_path).function("billing").environment == {"TABLE": "orders"}


def test_export_whose_name_contains_a_parameter_can_be_imported(tmp_path):
    name = join(ref("TableName"), "-url")
    outputs = {"Url": {"Value": "exported", "Export": {"Name": name}}}
    write_app(tmp_path, {"F": billing(URL={"Fn::ImportValue": name})}, outputs=outputs)
    assert read_assembly(tmp_path).function("billing").environment == {"URL": "exported"}


@pytest.mark.parametrize(
    ("value", "name", "placeholder"),
    [
        (ref("Host"), "/other/host", "/other/host"),
        (ref("Shared"), ARN.format(account="1" * 12), ARN.format(account="1" * 12)),
        ("{{resolve:ssm:/other/host:2}}", "/other/host", "{{resolve:ssm:/other/host:2}}"),
        ("{{resolve:ssm-secure:/other/key}}", "/other/key", "{{resolve:ssm-secure:/other/key}}"),
        (SECRET, SECRET, SECRET),
    ],
)
def test_other_value_gets_one_warning_until_it_is_overridden(
    tmp_path, capsys, value, name, placeholder
):
    resources = {"F": billing(A=value, B=join(value)), "M": mapping(ref("Source"), ref("F"))}
    template = read_assembly(write_app(tmp_path, resources))
    assert template.function("billing").environment == {"A": placeholder, "B": placeholder}
    report_skipped(template, tmp_path)
    (warning,) = capsys.readouterr().err.splitlines()
    assert f" {name}: " in warning
    assert "--env A=VALUE --env B=VALUE" in warning

    overrides = {"A": "local", "B": "{{resolve:ssm:/shop/table}}"}
    template = read_supported(tmp_path, variables=overrides)
    assert (template.function("billing").environment, template.skipped) == (overrides, ())


def test_layer_in_an_unknown_parameter_is_reported_only_as_a_missing_layer(tmp_path):
    template = read_assembly(write_app(tmp_path, {"F": function("billing", Layers=[ref("Host")])}))
    assert (template.function("billing").missing_layers, template.skipped) == (("/other/host",), ())


def test_unknown_parameter_outside_a_variable_is_reported(tmp_path, capsys):
    queue = {"Type": "AWS::SQS::Queue", "Properties": {"KmsMasterKeyId": ref("Host")}}
    report_skipped_dependencies(read_assembly(write_app(tmp_path, {"Queue": queue})))
    (warning,) = capsys.readouterr().err.splitlines()
    assert "/other/host" in warning
    assert "--env NAME=VALUE" in warning


@pytest.mark.parametrize(
    "own",
    [
        parameter("/other/host", attribute("Database", "Endpoint.Address")),
        parameter("/other/host", ref("Host")),
        parameter("/other/host", "never created") | {"Condition": "Never"},
    ],
    ids=["deployed", "circular", "absent"],
)
def test_function_still_runs_if_an_own_parameter_has_no_local_value(tmp_path, own):
    database = {"Type": "AWS::RDS::DBInstance"}
    resources = {"F": billing(HOST=ref("Host")), "Own": own, "Database": database}
    write_app(tmp_path, resources, Conditions={"Never": {"Fn::Equals": ["a", "b"]}})
    template = read_assembly(tmp_path)
    assert template.function("billing").environment == {"HOST": "/other/host"}
    (reported,) = (each for each in template.skipped if "--env HOST=VALUE" in each.reason)
    assert reported.where == "the SSM parameter /other/host"


@pytest.mark.long("it runs local services and a function in real time")
def test_invoke_passes_the_value_and_warns_once(tmp_path, monkeypatch, capsys):
    host = "{{resolve:ssm:/other/host:1}}"
    write_app(tmp_path, {"F": billing(TABLE=ref("TableName"), HOST=ref("Host"), FIRST_HOST=host)})
    code = "import os\ndef handler(event, context):\n    return os.environ['TABLE']"
    (tmp_path / "asset.code" / "app.py").write_text(code, encoding="utf-8")
    (tmp_path / "event.json").write_text("{}", encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    assert main(["invoke", "billing", "event.json", "--assembly", "."]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out) == "orders"
    assert [line for line in err.splitlines() if line.startswith("warning")] == [
        "warning: skipped the SSM parameter /other/host: the value is not known locally. "
        "Pass --env HOST=VALUE --env FIRST_HOST=VALUE to `invoke` or `up`."
    ]
