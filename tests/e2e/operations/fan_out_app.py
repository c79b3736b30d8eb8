"""The fan-out example of cdk.md, deployed on the local stack."""

import re

import pytest

from shardlane_lab.aws.template import StreamSpec
from tests.e2e.docs.blocks import named
from tests.e2e.operations.changed_consumer import SHARDLANE, Operator
from tests.e2e.operations.updated_stack import running
from tests.stacks.quick_start_app import pasted, synthesized


@pytest.fixture
def operator(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with running((StreamSpec(name="orders"),)) as (stack, run):
        for name, value in stack.variables().items():
            monkeypatch.setenv(name, value)
        yield Operator(stack, run, tmp_path, capsys)


def example_app(start_s, settings=""):
    """Return the app with the guide's example, a start time and further mapping settings."""
    example = re.sub(r"\d{10}", f"{start_s}, {settings}", named("cdk-fan-out").text)
    return pasted(f"from shardlane_cdk import Policy\n{example}")


def deploy(operator, app, release):
    """Deploy the app with a handler that writes to the operator's sink, and return its assembly."""
    folder = operator.build(SHARDLANE, release)
    handler = (folder / "code/billing.py").read_text() + "lambda_handler = handler\n"
    assembly = synthesized(app, folder, handler)
    operator.traffic()
    operator.run(operator.stack.deploy(assembly.folder))
    return assembly
