"""Builds and runs the project that docs/getting-started/lambda.md describes, in any release."""

import re
import shlex

from tests.e2e.docs.blocks import QUICK_START, ROOT, named, story, works

UNTIL_PARKED = """until shardlane parked --function billing --json | grep '"records": 2'; do
  sleep 0.2
done"""
# A scheduled redrive could hold the key at the moment of a repair.
WITH_DASHBOARD_AND_DAILY_REDRIVES = r"""from shardlane_cdk import ConsumerDashboard
ConsumerDashboard(stack, "Dashboard", consumer=\1, redrive_every_min=1440))"""
FILES = {
    "function/billing.py": "billing-function",
    "app.py": "billing-app",
    "cdk.json": "billing-cdk-json",
    "conftest.py": "billing-conftest",
    "pytest.ini": "billing-pytest-ini",
    "test_billing.py": "billing-test",
    "send.py": "billing-send-script",
    "fix.py": "billing-fix",
}


def write_files(folder):
    """Write the files that the current page tells a reader to create."""
    (folder / "function").mkdir()
    for path, block in FILES.items():
        (folder / path).write_text(named(block).text, encoding="utf-8")


def released_files(blocks):
    """Return the text of each file of a released page, whose blocks may have no names."""
    files = {"cdk.json": next(each.text for each in blocks if '{"app"' in each.text)}
    for block in blocks:
        if block.text.startswith("# "):
            files[block.text.split()[1]] = block.text
        elif block.text.startswith("def bill"):
            files["fix.py"] = block.text
    return files


def create_project(folder, blocks):
    """Write the files of a released page, and return their folder."""
    (folder / "function").mkdir()
    (folder / ".venv").symlink_to(ROOT / ".venv")
    for path, text in released_files(blocks).items():
        (folder / path).write_text(text, encoding="utf-8")
    return folder


def replace_consumer(project, replacement):
    app = project / "app.py"
    text, count = re.subn(r"(?ms)^(KeyedConsumer\(.*?),?\s*\)$", replacement, app.read_text())
    assert count == 1
    app.write_text(text)


def run_in_project(project, blocks, *steps):
    """Run the steps while the page's ``up`` command serves the app, and return the output."""
    up = story([block for block in blocks if block.tag == "serve"])
    start = (f"cd {shlex.quote(str(project))}", ". .venv/bin/activate", up)
    return works("\n".join((*start, *steps)), QUICK_START)
