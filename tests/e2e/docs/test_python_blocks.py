"""Executes the Python blocks of each page in order, as one module."""

import inspect
import os
import sys
from types import ModuleType

import pytest

from shardlane.testing import without_tables
from stacks.synth import prepare_node
from tests.e2e.docs.blocks import NO_ACCOUNT, ROOT, blocks_of, pages

PYTHON = {
    str(page.relative_to(ROOT)): blocks
    for page in pages(ROOT)
    if (blocks := [each for each in blocks_of(page, ROOT) if each.language == "python"])
}
ENVIRONMENT = NO_ACCOUNT | {
    # KeyedConsumer sets these.
    "FAILURE_POLICY": "park",
    "PARKING_TABLE": "parked-orders",
    "PARKING_CONSUMER": "billing",
}


def cdk_names():
    """The resources that CDK examples assume to exist."""
    prepare_node()
    from aws_cdk import App, Stack, aws_kinesis, aws_lambda

    stack = Stack(App(), "Docs")
    function = aws_lambda.Function(
        stack,
        "ExistingFunction",
        runtime=aws_lambda.Runtime.PYTHON_3_13,
        handler="index.handler",
        code=aws_lambda.Code.from_inline("handler = print"),
    )
    return {"stack": stack, "stream": aws_kinesis.Stream(stack, "Existing"), "function": function}


@pytest.fixture(autouse=True)
def tables_in_memory():
    with without_tables():
        yield


@pytest.mark.parametrize("page", PYTHON)
def test_python_blocks_run(page, tmp_path, monkeypatch, request):
    for name in [each for each in os.environ if each.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in ENVIRONMENT.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    module = ModuleType("documentation")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    names = vars(module)
    for block in PYTHON[page]:
        if "_cdk" in block.text and "stack" not in names:
            names |= cdk_names()
        exec(compile("\n" * block.line + block.text, ROOT / page, "exec"), names)
        for test in [names.pop(name) for name in list(names) if name.startswith("test_")]:
            test(*map(request.getfixturevalue, inspect.signature(test).parameters))
