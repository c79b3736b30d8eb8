"""``invoke`` and ``up`` run what they can of a team's own app, and name the rest."""

import json

import pytest

from shardlane_lab.aws.template import read_assembly, read_supported
from shardlane_lab.cli.local_warnings import report, report_skipped
from shardlane_lab.cli.main import main
from shardlane_lab.cli.services import skip_invalid_filters
from tests.lab.aws.synthesized_app import SynthesizedApp, function, mapping, nested_stack, ref
from tests.support.binaries import write_files

STREAM_ARN = "arn:aws:kinesis:eu-west-1:111122223333:stream/orders"
POWERTOOLS = "arn:aws:lambda:us-east-1:017000801446:layer:AWSLambdaPowertoolsPythonV3:18"
IMPORTED = {"Fn::ImportValue": "OfAnotherApp"}
HANDLER = b"import aws_lambda_powertools\ndef handler(event, context):\n    return 'handled'"
OTHERS = {
    "Api": function("api", Layers=[POWERTOOLS]),
    "Node": function("node", Runtime="nodejs22.x"),
    "Report": function("report", Environment={"Variables": {"HOST": IMPORTED}}),
    "Jobs": mapping("arn:aws:sqs:eu-west-1:111122223333:jobs", ref("Api")),
    "Nightly": {"Type": "AWS::Events::Rule", "Properties": {"ScheduleExpression": "cron(0 1)"}},
    "Remote": nested_stack("remote"),
    "Rest": {"Type": "AWS::ApiGateway::RestApi"},
    "Role": {"Type": "AWS::IAM::Role"},
}


def layer(asset):
    return {"Type": "AWS::Lambda::LayerVersion", "Properties": {"Content": {"S3Key": asset}}}


@pytest.fixture
def app(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "event.json").write_text("{}")
    return SynthesizedApp(tmp_path)


def invoke(name):
    return main(["invoke", name, "event.json", "--assembly", "."])


def test_a_function_runs_with_the_installed_packages_instead_of_a_public_layer(app, capsys):
    billing = function(
        "billing", Timeout=60, Layers=[POWERTOOLS], VpcConfig=IMPORTED, Role=IMPORTED
    )
    app.stack("S", {"Billing": billing, **OTHERS}, assets=("code",))
    write_files(app.folder / "asset.code", {"app.py": HANDLER})
    assert invoke("billing") == 0
    out, err = capsys.readouterr()
    assert json.loads(out) == "handled"
    missing_layer, remote = (each for each in err.splitlines() if each.startswith("warning"))
    assert f"billing runs without {POWERTOOLS}" in missing_layer
    assert "imports aws_lambda_powertools from this Python environment" in missing_layer
    assert "skipped S/Remote" in remote


def test_the_resources_of_a_nested_stack_do_not_stop_a_function(app, capsys, caplog):
    def resource(kind, **properties):
        return {"Type": f"AWS::{kind}", "Properties": properties}

    resources = {
        "Rejected": resource("SQS::Queue", QueueName="not valid"),
        "Incomplete": resource("DynamoDB::Table", TableName="incomplete"),
        "Named": resource("SNS::Topic", TopicName="named.fifo", FifoTopic=True),
        "Unnamed": resource("SNS::Topic", FifoTopic="true"),
        "Audit" * 40: resource("Kinesis::Stream"),
    }
    parent = {"Billing": function("billing", Timeout=60), "Shared": nested_stack("shared")}
    app.stack("S", parent, assets=("code",), nested={"shared": {"Resources": resources}})
    code = b"""import boto3
def handler(event, context):
    return [each["TopicArn"].split(":")[-1] for each in boto3.client("sns").list_topics()["Topics"]]
"""
    write_files(app.folder / "asset.code", {"app.py": code})
    assert invoke("billing") == 0
    assert json.loads(capsys.readouterr().out) == ["named.fifo", "S-Shared-Unnamed.fifo"]
    queue, table = caplog.messages
    assert queue.startswith("warning: skipped the AWS::SQS::Queue not valid: ")
    assert table.startswith("warning: skipped the AWS::DynamoDB::Table incomplete: ")


@pytest.mark.parametrize(
    ("name", "cause"), [("node", "only Python functions"), ("report", "'OfAnotherApp'")]
)
def test_invoking_a_skipped_function_gives_the_reason(app, capsys, name, cause):
    app.stack("S", OTHERS, assets=("code",))
    assert invoke(name) == 2
    assert cause in " ".join(capsys.readouterr().err.split())


def test_each_kind_of_external_layer_is_left_out(app):
    by_region = {"Fn::FindInMap": ["Insights", ref("AWS::Region"), "Arn"]}
    layers = [POWERTOOLS, ref("Own"), IMPORTED, by_region, ref("InS3")]
    resources = {"F": function(Layers=layers), "Own": layer("own.zip"), "InS3": layer("x.zip")}
    insights = {"Insights": {"us-east-1": {"Arn": "insights"}}}
    app.stack("S", resources, assets=("code", "own"), Mappings=insights)
    (found,) = read_assembly(app.folder).functions
    assert found.layer_folders == (app.folder / "asset.own",)
    assert found.missing_layers[:3] == (POWERTOOLS, json.dumps(IMPORTED), "insights")
    assert "layer:S-InS3" in found.missing_layers[3]


def test_up_names_what_it_skips_and_the_lack_of_a_mapping(app, capsys):
    app.stack("S", OTHERS, assets=("code",))
    manifest = json.loads((app.folder / "manifest.json").read_text())
    stage = {"type": "cdk:cloud-assembly", "properties": {"directoryName": "assembly-Prod"}}
    manifest["artifacts"]["Prod"] = stage
    (app.folder / "manifest.json").write_text(json.dumps(manifest))
    report_skipped(read_supported(app.folder), app.folder)
    text = capsys.readouterr().err
    for name in ("Node", "Report", "Jobs", "Nightly", "Remote"):
        assert f"warning: skipped S/{name}: " in text
    assert "do not run locally: AWS::ApiGateway::RestApi.\n" in text
    assert "assembly-Prod" in text
    assert "the app has no event source mapping" in text


def test_up_skips_a_mapping_with_an_invalid_filter(app, capsys):
    filters = {"Filters": [{"Pattern": '{"eventName": ["INSERT"]}'}]}
    mappings = {
        "Invalid": mapping(STREAM_ARN, ref("F"), FilterCriteria=filters),
        "Sound": mapping(STREAM_ARN, ref("F")),
    }
    app.stack("S", {"F": function(), **mappings}, assets=("code",))
    template = skip_invalid_filters(read_supported(app.folder))
    report_skipped(template, app.folder)
    assert [each.logical_id for each in template.mappings] == ["Sound"]
    assert "skipped the mapping of handle-orders on orders: the filter" in capsys.readouterr().err


def test_up_reports_a_disabled_mapping_and_creates_its_external_destination(app, capsys):
    destination = {"OnFailure": {"Destination": "arn:aws:sqs:eu-west-1:111122223333:failed"}}
    disabled = mapping(STREAM_ARN, ref("F"), Enabled="false", DestinationConfig=destination)
    app.stack("S", {"F": function(), "M": disabled}, assets=("code",))
    template = read_supported(app.folder)
    report_skipped(template, app.folder)
    (warning,) = capsys.readouterr().err.splitlines()
    assert "the mapping of handle-orders on orders is disabled" in warning
    assert [(each.type, each.name) for each in template.others] == [("AWS::SQS::Queue", "failed")]


@pytest.mark.parametrize(("order", "is_old"), [(("New", "Old"), True), (("Old", "New"), False)])
def test_a_later_layer_with_an_old_powertools_gets_a_warning(app, capsys, order, is_old):
    layers = {"New": layer("new.zip"), "Old": layer("old.zip")}
    resources = {"F": function(Layers=[ref(each) for each in order]), **layers}
    app.stack("S", resources, assets=("code", "new", "old"))
    version = "python/aws_lambda_powertools/shared/version.py"
    new = {version: b'VERSION = "3.100.0"', "python/shardlane/__init__.py": b""}
    write_files(app.folder / "asset.new", new)
    write_files(app.folder / "asset.old", {version: b'VERSION = "2.43.1"'})
    report(read_assembly(app.folder).functions, app.folder)
    assert ("Powertools 2.43.1, but shardlane requires 3." in capsys.readouterr().err) == is_old
