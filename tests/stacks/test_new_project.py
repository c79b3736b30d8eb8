"""An app of several stacks works with the feature flags that ``cdk init`` writes."""

import asyncio
import json
import os
import subprocess
import sys
import tarfile
from importlib import resources

import pytest

from shardlane_cli.main import main as shardlane
from shardlane_lab.aws.assembly import synthesis_warnings
from shardlane_lab.aws.services import local_client
from shardlane_lab.aws.stack import LocalStack
from shardlane_lab.aws.template import read_supported
from shardlane_lab.cli.main import main as shardlane_lab

pytestmark = pytest.mark.long("it synthesizes an app of its own")


def recommended_flags():
    (path,) = (resources.files("aws_cdk") / "_jsii").glob("aws-cdk-lib*.tgz")
    with tarfile.open(path) as archive:
        member = next(x for x in archive if x.name == "package/recommended-feature-flags.json")
        return json.load(archive.extractfile(member))


@pytest.fixture(scope="module")
def assembly(tmp_path_factory, pytestconfig):
    """Synthesis fails if cdk-nag or the CDK's own validation has a finding."""
    folder, code = tmp_path_factory.mktemp("assembly"), tmp_path_factory.mktemp("code")
    variables = {
        "CDK_OUTDIR": str(folder),
        "CDK_CONTEXT_JSON": json.dumps(recommended_flags()),
        "CDK_VALIDATION": "true",
    }
    done = subprocess.run(
        [sys.executable, "-m", "tests.stacks.new_project_app", code],
        cwd=pytestconfig.rootpath,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return folder


def test_the_app_passes_cdk_nag_with_weak_references(assembly):
    template = (assembly / "Shop.template.json").read_text("utf-8")
    assert "Fn::GetStackOutput" in template
    assert "Fn::ImportValue" not in template


def test_a_record_reaches_a_function_in_another_stack(assembly):
    template = read_supported(assembly)
    (skipped,) = template.skipped
    assert skipped.where.startswith("Changes/Customers")  # It reads a DynamoDB stream.
    assert len(template.schedules) == 2

    def send_and_receive(stack):
        kinesis, sqs = local_client("kinesis", stack.kinesis_endpoint), stack.aws_client("sqs")
        kinesis.put_record(StreamName="orders", PartitionKey="bob", Data=b"order 1")
        url = sqs.get_queue_url(QueueName="results")["QueueUrl"]
        polls = (sqs.receive_message(QueueUrl=url, WaitTimeSeconds=1) for _ in range(300))
        return next((each["Messages"][0]["Body"] for each in polls if each.get("Messages")), None)

    async def run():
        async with LocalStack(template) as stack:
            return await asyncio.to_thread(send_and_receive, stack)

    assert asyncio.run(run()) == "order 1"


def invoke(assembly, function, folder):
    (payload := folder / "order.txt").write_text("order 1")
    arguments = [function, str(payload), "--key", "bob", "--assembly", str(assembly)]
    return shardlane_lab(["invoke", *arguments])


def test_invoke_runs_a_function_by_its_construct_id(assembly, tmp_path, capsys):
    assert invoke(assembly, "Billing", tmp_path) == 0
    assert json.loads(capsys.readouterr().out) == {"batchItemFailures": []}


def test_invoke_lists_the_paths_of_an_ambiguous_construct_id(assembly, tmp_path, capsys):
    assert invoke(assembly, "Report", tmp_path) == 2
    assert "choose from: Shop/Monthly/Report, Shop/Report" in capsys.readouterr().err


def test_lint_follows_references_between_stacks(assembly, capsys):
    shardlane(["lint", str(assembly), "--json"])
    notes = " ".join(capsys.readouterr().err.split())
    assert "its source ARN belongs to the dynamodb service" in notes
    assert notes.count("the function is in another stack") == 1
    assert "assumed to be Kinesis" not in notes


def test_synthesis_and_lint_warn_only_about_the_durable_function(assembly, capsys):
    (warning,) = synthesis_warnings(assembly, "shardlane:durable-function")
    assert warning.startswith("Flows/Refunds: The function is a durable function")
    shardlane(["lint", str(assembly), "--json", "--strict"])
    findings = json.loads(capsys.readouterr().out)
    (where,) = (each["where"] for each in findings if each["rule"] == "durable-function")
    assert where.startswith("Flows.template.json: RefundsMapping")


def test_a_weak_reference_to_the_dead_alarm_matters_only_in_a_composite_alarm(assembly):
    (warning,) = synthesis_warnings(assembly, "shardlane:dead-alarm-in-use")
    assert "is used by the composite alarm Paging/Down. " in warning
