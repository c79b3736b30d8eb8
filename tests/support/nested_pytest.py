"""Runs pytest from a test."""

import os
import re
import shutil
import subprocess

from tests.support.binaries import write_files
from tools.shipped_app import ROOT, copy_shipped_app


def copy_without_tests(folder):
    """Returns a copy of the shipped app that has the test support, but no tests."""
    copy_shipped_app(folder)
    # The other links and the owner's `testpaths` can lead to the owner's tests.
    for path in folder.iterdir():
        if path.is_symlink() and path.name not in (".venv", "cli", "layers", "tools"):
            path.unlink()
    settings = (ROOT / "pyproject.toml").read_text("utf-8")
    settings = re.sub(r"(?ms)^testpaths = \[.*?\]", 'testpaths = ["tests"]', settings)
    write(folder, {"pyproject.toml": settings})
    for name in ("", "support", "stacks", "shipped"):
        (folder / "tests" / name).mkdir()
        for path in (ROOT / "tests" / name).glob("*.*"):
            if path.is_file() and not (path.match("test_*") or path.match("*_test.py")):
                shutil.copy(path, folder / "tests" / name)
    return folder


def write(folder, files):
    write_files(folder, {name: text.encode() for name, text in files.items()})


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
