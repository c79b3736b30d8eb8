"""Compiles and synthesizes the guide's TypeScript block. It installs the CDK from npm."""

import shutil
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

from tests.e2e.docs.blocks import ROOT, blocks_of
from tests.stacks.cloud_assembly import CloudAssembly

SETUP = """
import * as cdk from 'aws-cdk-lib';
const app = new cdk.App({ outdir: 'out' });
const stack = new cdk.Stack(app, 'orders');
const stream = new cdk.aws_kinesis.Stream(stack, 'Stream');
const topic = new cdk.aws_sns.Topic(stack, 'Topic');
const fn = new cdk.aws_lambda.Function(stack, 'Function', {
  runtime: cdk.aws_lambda.Runtime.PYTHON_3_13,
  handler: 'index.handler',
  code: cdk.aws_lambda.Code.fromInline('handler = print'),
});
"""


def test_the_typescript_block_synthesizes_valid_templates(tmp_path):
    def run(*command):
        subprocess.run(command, cwd=tmp_path, check=True)

    blocks = blocks_of(ROOT / "docs/guides/sam-and-terraform.md", ROOT)
    (block,) = (each for each in blocks if each.language == "typescript")
    (tmp_path / "app.ts").write_text(f"{SETUP}{block.text}\napp.synth();\n", "utf-8")
    (tmp_path / "package.json").write_text("{}", "utf-8")
    shutil.copy(ROOT / "docs/snippet/keyed-consumer.yaml", tmp_path)
    packages = (f"aws-cdk-lib@{version('aws-cdk-lib')}", "constructs@10", "typescript@5")
    run("npm", "install", "--no-audit", "--no-fund", "--no-update-notifier", *packages)
    run("node_modules/.bin/tsc", "--strict", "--skipLibCheck", "--module", "node16", "app.ts")
    run("node", "app.js")

    made = CloudAssembly(tmp_path / "out")
    # The CDK causes W3005, a redundant DependsOn, for every function.
    run(
        Path(sys.executable).with_name("cfn-lint"),
        *made.folder.glob("*.template.json"),
        "-i",
        "W3005",
    )
    passed = made.one("AWS::CloudFormation::Stack").properties["Parameters"]
    declared = made.templates[made.one("AWS::Lambda::EventSourceMapping").stack]["Parameters"]
    required = {name for name, each in declared.items() if "Default" not in each}
    assert required <= set(passed) <= set(declared)
    variables = made.one("AWS::Lambda::Function").properties["Environment"]["Variables"]
    assert variables["PARKING_TABLE"] == passed["ParkingTableName"]
