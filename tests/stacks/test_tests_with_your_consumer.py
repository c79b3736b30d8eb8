"""After an owner adds a consumer and edits ``cdk.json``, only the snapshots fail."""

import json
import os
import re
import shutil
import subprocess
import sys
from xml.etree import ElementTree

import pytest

from tests.e2e.docs.blocks import ROOT, named
from tests.stacks.own_consumer import database_files, with_fan_out, write_consumer
from tools.shipped_app import copy_shipped_app

pytestmark = pytest.mark.long("it runs the app's tests again in an edited copy")

APP_FIXTURE = re.compile(
    r"def \w+\([^)]*\b"
    r"(assembly|stop_assembly|synthesized|dev|dev_stop|prod|distinct|otherwise)\b"
)
SETTINGS_TESTS = ("test_age_limit.py", "test_context.py", "test_settings.py")
"""These modules read the settings without synthesizing the app."""
PLUGIN = f"""
import inspect

def uses_the_app(item):
    return (
        "request" in inspect.signature(item.function).parameters
        or "assembly" in item.fixturenames
        or "stop_assembly" in item.fixturenames
        or "synthesized" in item.fixturenames
        or "snapshot" in item.name
        or item.path.name in {SETTINGS_TESTS}
    )

def pytest_collection_modifyitems(items):
    items[:] = filter(uses_the_app, items)
"""
STORAGE = """
from aws_cdk import CfnOutput, RemovalPolicy, aws_dynamodb, aws_s3, aws_secretsmanager, aws_sqs

key = aws_dynamodb.Attribute(name="id", type=aws_dynamodb.AttributeType.STRING)
table = aws_dynamodb.Table(self, "Invoices", partition_key=key)
table.grant_read_write_data(function)
function.add_environment("INVOICES", table.table_name)
table.grant_write_data(efo.function)
efo.function.add_environment("INVOICES", table.table_name)
CfnOutput(self, "InvoicesTable", value=table.table_name)
bucket = aws_s3.Bucket(
    self, "Receipts", removal_policy=RemovalPolicy.DESTROY, auto_delete_objects=True
)
bucket.grant_read_write(function)
undelivered = aws_sqs.DeadLetterQueue(queue=aws_sqs.Queue(self, "Bounces"), max_receive_count=3)
aws_sqs.Queue(self, "Emails", dead_letter_queue=undelivered).grant_send_messages(function)
aws_dynamodb.Table(self, "NotGrantedYet", partition_key=key)
aws_secretsmanager.Secret(self, "NotReadYet")
"""


def add_printed_consumer(folder):
    """Replaces any consumers that you added with the printed one, its database and more storage."""
    lines = with_fan_out(named("own-database-consumer").text) + STORAGE
    write_consumer(folder, database_files(lines))


def edit_settings(path):
    """Changes the ``dev`` stage, and replaces ``prod`` with a new default stage."""
    config = json.loads(path.read_bytes())
    dev = config["context"]["stages"]["dev"]
    dev.update(policy="stop", shard_count=4, architecture="arm64", stream_name="payments")
    dev["payloads"] = "any"
    dev["tags"] = {"team": "billing"}
    dev["standard"]["memory_mb"] = dev["efo"]["memory_mb"] = 512
    stages = {"dev": dev, "staging": {}}
    config["context"].update(stage="staging", stages=stages, alarm_email="ops@example.com")
    path.write_text(json.dumps(config), "utf-8")


@pytest.fixture
def edited_copy(tmp_path):
    folder = copy_shipped_app(tmp_path / "app")
    for name in ("tests", "tools"):
        (folder / name).unlink()
        shutil.copytree(ROOT / name, folder / name)
    add_printed_consumer(folder)
    edit_settings(folder / "cdk.json")
    # Your snapshots may already contain these changes, or other stages.
    snapshots = folder / "tests/stacks/snapshots"
    shutil.rmtree(snapshots)
    snapshots.mkdir()
    for stage in ("dev", "prod"):
        (snapshots / f"{stage}.txt").touch()
    return folder


def run(command, folder):
    """Runs a command without the variables that would tie its pytest to this one."""
    variables = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PYTEST_", "UPDATE_SNAPSHOTS"))
    }
    variables["PYTEST_DEBUG_TEMPROOT"] = str(folder.parent)
    return subprocess.run(
        command, cwd=folder, env=variables, capture_output=True, text=True, check=False
    )


def run_tests_of_the_app(folder):
    """Runs the app's tests that have no ``long`` marker of their own. Returns the failures."""
    files = [
        path
        for path in sorted(folder.glob("tests/**/test_*.py"))
        if path.name in SETTINGS_TESTS or APP_FIXTURE.search(path.read_text("utf-8"))
    ]
    (folder / "app_tests_only.py").write_text(PLUGIN, "utf-8")
    options = ["-p", "app_tests_only", "-m", "not long or slow", "--junitxml", "results.xml"]
    result = run([sys.executable, "-m", "pytest", *options, *files], folder)
    assert result.returncode == pytest.ExitCode.TESTS_FAILED, result.stdout + result.stderr
    return {
        case.get("name"): outcome.get("message")
        for case in ElementTree.parse(folder / "results.xml").iter("testcase")
        for outcome in case
        if outcome.tag in ("failure", "error")
    }


def test_only_the_snapshots_fail_and_their_command_renews_them(edited_copy):
    failures = run_tests_of_the_app(edited_copy)

    stages, variants = ("dev", "staging"), ("variant-distinct", "variant-otherwise")
    assert set(failures) == {
        *(f"test_stage_matches_its_snapshot[{stage}]" for stage in stages),
        *(f"test_variant_matches_its_snapshot[{name}]" for name in variants),
        "test_every_snapshot_has_a_stage",
    }
    (command,) = {re.search(r"run `(.+?)`", message)[1] for message in failures.values()}
    result = run(["sh", "-c", command], edited_copy)
    assert result.returncode == 0, result.stdout + result.stderr
    paths = (edited_copy / "tests/stacks/snapshots").iterdir()
    snapshots = {path.stem: path.read_text("utf-8") for path in paths}
    assert set(snapshots) == {*stages, *variants}
    assert '"ShardCount":4' in snapshots["dev"]
    for name, text in snapshots.items():
        assert "resource BillingConsumerMapping" in text
        assert ("ops@example.com" in text) == (name in stages)
