"""The local commands find the stacks in a CDK ``Stage``."""

import json
import re
import shlex
from argparse import Namespace

import pytest

from shardlane_lab.cli.main import main
from shardlane_lab.cli.options import assembly_folder, template
from tests.e2e.docs.blocks import ROOT
from tests.stacks.edited_app import PIPELINE, app_source, run_app

pytestmark = pytest.mark.long("it synthesizes an app for each case")

WARNING = (
    'cdk.Annotations.of(stack).add_warning_v2("shardlane:function-size", "It is too large.")\n'
)
NOTIFIER = """
code = cdk.aws_lambda.Code.from_inline("f = print")
cdk.aws_lambda.Function(
    delivery, "Notifier", runtime=cdk.aws_lambda.Runtime.PYTHON_3_13, handler="index.f", code=code
)
"""
SECOND_STAGE = 'OrderLatencyStack(cdk.Stage(app, "Prod"), "orders", stage=stage)\n'


@pytest.fixture
def synthesize(tmp_path, shipped_app):
    def synthesize(end="", scope='cdk.Stage(app, "Dev")'):
        return run_app(tmp_path / "my app", shipped_app, app_source(scope=scope, end=end)).folder

    return synthesize


def invoke(*options, function="order-latency-efo"):
    event = ROOT / "tests/events/bad-key.json"
    return main(["invoke", function, str(event), "--now", *map(str, options)])


def given(command, folder, **options):
    return Namespace(command=command, assembly=folder, context=None, **options)


@pytest.mark.parametrize(
    ("end", "scope"),
    [
        ("", 'cdk.Stage(app, "Dev")'),
        (PIPELINE + NOTIFIER, 'cdk.Stage(app, "Dev")'),
        ("", 'cdk.Stage(cdk.Stage(app, "Europe"), "Dev")'),
    ],
    ids=["alone", "pipeline", "nested"],
)
def test_the_only_stage_runs_and_its_warnings_are_reported(synthesize, capsys, end, scope):
    folder = synthesize(WARNING + end, scope)
    assert invoke("--assembly", folder) == 0
    out, err = capsys.readouterr()
    assert json.loads(out) == {"batchItemFailures": []}
    assert err.count("It is too large.") == 1
    assert ("without the stacks outside it: Delivery." in err) == (PIPELINE in end)
    assert len(template(given("demo", folder)).mappings) == 2
    assert assembly_folder(given("up", folder)).name.endswith("Dev")
    page = folder / "dashboard.html"
    assert main(["dashboard", "--assembly", str(folder), "--out", str(page)]) == 0
    assert "lambda-efo" in page.read_text("utf-8")
    assert invoke("--assembly", folder, function="misspelled") != 0
    assert "order-latency-standard" in capsys.readouterr().err


def test_a_function_and_a_stream_outside_the_stage_still_run(synthesize):
    folder = synthesize(PIPELINE + NOTIFIER + 'cdk.aws_kinesis.Stream(delivery, "Builds")')
    assert assembly_folder(given("up", folder)) == folder
    assert assembly_folder(given("invoke", folder, function="Notifier")) == folder


def test_consumers_outside_the_stage_take_precedence(synthesize):
    folder = synthesize(SECOND_STAGE, scope="app")
    for command in ("invoke", "up", "demo", "run", "dashboard"):
        assert assembly_folder(given(command, folder, function="order-latency-efo")) == folder


@pytest.mark.parametrize("pipeline", ["", PIPELINE], ids=["alone", "pipeline"])
def test_with_several_stages_the_message_says_how_to_choose(synthesize, capsys, pipeline):
    folder = synthesize(SECOND_STAGE + pipeline)
    assert invoke("--assembly", folder) != 0
    choices = re.findall(r"--assembly '.+?'", capsys.readouterr().err)
    assert len(choices) == 2
    assert invoke(*shlex.split(choices[1])) == 0
    assert json.loads(capsys.readouterr().out) == {"batchItemFailures": []}
    if pipeline:  # `up` runs the top-level stacks, and names the stages that it skips.
        assert assembly_folder(given("up", folder)) == folder
