"""Readers copy examples, so none may omit a failure policy or the timeout of a client."""

import ast

import pytest

from tests.e2e.docs.blocks import ROOT, blocks_of, pages

SOURCES = {
    block.name: block.text
    for page in pages(ROOT)
    for block in blocks_of(page, ROOT)
    if block.language == "python" and not page.name.endswith("-api.md")
} | {
    str(path.relative_to(ROOT)): path.read_text("utf-8")
    for pattern in ("*/*.py", "*/function/*.py")
    for path in (ROOT / "examples").glob(pattern)
}


def calls_without(keyword, callee, prefix=""):
    """Return the names of the examples that call ``callee`` without this argument."""
    calls = [
        (name, node)
        for name, text in SOURCES.items()
        if name.startswith(prefix) and f"{callee}(" in text
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(callee)
    ]
    assert calls
    return [name for name, call in calls if keyword not in {each.arg for each in call.keywords}]


@pytest.mark.parametrize("processor", ["KeyedBatchProcessor", "KeyedRecordProcessor"])
def test_every_processor_has_a_failure_policy(processor):
    assert calls_without("on_failure", processor) == []


@pytest.mark.parametrize(
    ("client", "keyword"),
    [
        ("aiohttp.ClientSession", "timeout"),
        ("boto3.client", "config"),
        ("boto3.resource", "config"),
        ("create_engine", "connect_args"),
        ("OpenSearch", "timeout"),
    ],
)
def test_every_client_of_a_handler_recipe_has_a_timeout(client, keyword):
    assert calls_without(keyword, client, "docs/guides/lambda.md") == []
