"""The handler beside that of 0.16, which had all of its code in one file."""

import ast
import json
import os
import re
import subprocess
import sys

import pytest

from shardlane_cli.redrive.on_failure import mark_unordered
from tests.functions.order_latency import ENVIRON, HANDLER, Function, event
from tests.support.entries import entry
from tests.support.releases import checkout
from tools.shipped_app import ROOT, SHIPPED

pytestmark = pytest.mark.long("it needs the Git history")

RELEASE = "4e41067"
LIBRARY = "layers/shardlane/python"
ADDED_LINE = """    metrics.add_metric(
        name="Billed", unit=MetricUnit.Count, value=len(processor.success_messages) + len(samples)
    )
    return response
"""
INVOKE = """
import json, sys, types
import handler
from tests.support.entries import Context
handler.clock = types.SimpleNamespace(wall_ms=lambda: 1_780_000_000_500.0)
for event in json.load(sys.stdin):
    print(json.dumps(handler.lambda_handler(event, Context())))
"""
VARYING = re.compile(r'"timestamp":"[^"]+"|"Timestamp":\d+|File \\".+?\\", line \d+')
NEWER_METRIC = re.compile(r',\{"Name":"ReceivedRecords","Unit":"Count"\}|,"ReceivedRecords":\d+')
"""The only output that the released layer lacks."""
LOAD = b'{"seq": 0, "sent_ms": 1780000000000}'
EVENTS = [
    *map(event, ("standard", "efo", "efo-aggregate", "bad-record", "empty")),
    {"Records": [entry(position, data=LOAD) for position in range(650)]},
    {"Records": [entry(0, data=b'{"seq": 0, "sent_ms": 1780000000}')]},
    {"Records": [mark_unordered(entry(0, data=LOAD))]},
]


def output_of(code, layer, payloads, folder):
    """Returns the responses, logs and metrics of a deployed handler with an added metric."""
    folder.mkdir()
    for path in (code / HANDLER).parent.glob("*.py"):
        text = path.read_text("utf-8").replace("    return response\n", ADDED_LINE)
        (folder / path.name).write_text(text, "utf-8")
    variables = {"PAYLOADS": payloads, "AWS_LAMBDA_FUNCTION_NAME": "f", "PYTHONHASHSEED": "0"}
    variables["PYTHONPATH"] = os.pathsep.join([str(layer / LIBRARY), str(ROOT)])
    result = subprocess.run(
        [sys.executable, "-c", INVOKE],
        cwd=folder,
        env=os.environ | ENVIRON | variables,
        input=json.dumps(EVENTS),
        capture_output=True,
        text=True,
        check=True,
    )
    return VARYING.sub("", NEWER_METRIC.sub("", result.stdout)).splitlines()


@pytest.mark.parametrize("payloads", ["test-load", "any"])
def test_each_handler_gives_the_same_output_on_each_layer(payloads, tmp_path):
    """An update or a rollback briefly runs the code of one release on the other's layer."""
    old = checkout(RELEASE)
    expected = output_of(old, old, payloads, tmp_path / "released")
    assert "Billed" in str(expected)
    for number, (code, layer) in enumerate([(SHIPPED, ROOT), (SHIPPED, old), (old, ROOT)]):
        assert output_of(code, layer, payloads, tmp_path / str(number)) == expected


def test_the_handler_keeps_every_name_that_it_defined(monkeypatch):
    body = ast.parse((checkout(RELEASE) / HANDLER).read_text("utf-8")).body
    functions = {node.name for node in body if isinstance(node, ast.FunctionDef)}
    targets = (node.targets[0] for node in body if isinstance(node, ast.Assign))
    names = functions | {target.id for target in targets if isinstance(target, ast.Name)}
    assert "flush_metrics" in names
    assert names - vars(Function(monkeypatch, SHIPPED).module).keys() == set()
