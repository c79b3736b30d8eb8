"""Edits the app as "Run your own handler" in docs/operations/worker.md shows."""

import json
import re
import shutil
import textwrap
from pathlib import Path

import pytest

from tests.e2e.docs.blocks import ROOT, named
from tests.shipped.stacks import order_latency_stack
from tools.shipped_app import SHIPPED

FOLDER = "functions/ledger"
COPIED = (
    "cli",
    "deploy",
    "examples/worker",
    "layers/dependencies",
    "layers/shardlane",
    "stacks/constructs",
)
IMPORTS = "from aws_cdk import aws_dynamodb, aws_ec2, aws_ecs, aws_rds\n"
CALL = "self._add_worker(shared, orders, alarms)\n"


def write_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(text if isinstance(text, bytes) else text.encode())


def write_example(sources):
    """Writes the page's handler and the files that a stage needs, and returns ``sources``."""
    for name in COPIED:
        shutil.copytree(ROOT / name, sources / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, sources)
    shutil.copytree(SHIPPED / "functions", sources / "functions")
    package, path, *_ = re.findall(r"`(.+?)`", named("worker-own-requirements").text)
    write_files(sources, {f"{FOLDER}/handler.py": named("worker-own-handler").text, path: package})
    return sources


def example_settings(**changes):
    return json.loads(named("worker-own-settings").text)["worker"] | changes


def with_worker_lines(synthesized, sources, lines, **context):
    """Synthesizes the ``dev`` stage with ``lines`` instead of the stack's ``_add_worker`` call."""
    source = Path(order_latency_stack.__file__).read_text("utf-8")
    assert source.count(CALL) == 1
    source = source.replace(CALL, textwrap.indent(lines, " " * 12).lstrip())
    names = {"__name__": "edited_stack"}
    exec(source + IMPORTS, names)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(order_latency_stack, "OrderLatencyStack", names["OrderLatencyStack"])
        return synthesized(sources=sources, **{"worker": example_settings()} | context)
