"""A library's warning fails only the regression suite's folders, or every folder under CI."""

import re
import sys

import pytest

from tests.support.nested_pytest import copy_without_tests, run, write
from tests.support.strict_warnings import STRICT_FOLDERS
from tools.shipped_app import ROOT

LONG = pytest.mark.long("it runs pytest in a copy of the app")
FOLDERS = ("cli", "client", "functions", "stacks", "tools", "unit")
TESTS = """
import threading, warnings
import pytest

def test_warning():
    warnings.warn("No application metrics to publish")

def test_ignored_in_pyproject():
    warnings.warn("HandlerInterrupted", pytest.PytestUnraisableExceptionWarning)

def test_ignored_on_the_command_line():
    warnings.warn("old (really)")

@pytest.mark.filterwarnings("ignore:expected")
def test_ignored_by_a_marker():
    warnings.warn("expected")

def test_return():
    return 1 == 2

def test_await():
    async def check(): return False
    assert check()

def test_thread():
    thread = threading.Thread(target=lambda: 1 / 0)
    thread.start()
    thread.join()
"""
WARNS = "import warnings\nwarnings.warn('this library is old', DeprecationWarning)\n"


@pytest.fixture
def app(tmp_path, monkeypatch):
    monkeypatch.delenv("STRICT_WARNINGS", raising=False)
    return copy_without_tests(tmp_path / "app")


def pytest_in(app, *arguments):
    return run([sys.executable, "-m", "pytest", *arguments], app)


@LONG
@pytest.mark.parametrize(("variable", "strict"), [("", ("cli", "tools")), ("1", FOLDERS)])
def test_only_warnings_that_hide_a_failure_are_errors_in_every_folder(
    app, monkeypatch, variable, strict
):
    monkeypatch.setenv("STRICT_WARNINGS", variable)
    write(app, {f"tests/{folder}/test_a.py": TESTS for folder in FOLDERS})
    done = pytest_in(app, "-n", "1", "-W", "ignore:old (really)")
    assert set(re.findall(r"(?:FAILED|ERROR) tests/(\w+)/test_a.py::test_(\w+)", done.stdout)) == {
        *((folder, "warning") for folder in strict),
        *((folder, test) for folder in FOLDERS for test in ("return", "await", "thread")),
    }


@LONG
@pytest.mark.parametrize("file", ["conftest.py", "functions/billing/handler.py"])
def test_a_warning_of_an_import_fails_only_under_ci(app, monkeypatch, file):
    test = {"tests/functions/billing/test_a.py": "import handler\ndef test(): pass"}
    write(app, test | {"functions/billing/handler.py": ""} | {file: WARNS})
    done = pytest_in(app)
    assert done.returncode == 0, done.stdout + done.stderr
    monkeypatch.setenv("STRICT_WARNINGS", "1")
    done = pytest_in(app)
    assert done.returncode != 0
    assert "this library is old" in done.stdout + done.stderr


@LONG
def test_an_owners_unclosed_file_does_not_fail_a_later_strict_test(app):
    files = {
        "tests/billing/test_a.py": "def test(): cycle = [open(__file__)]; cycle.append(cycle)",
        "tests/cli/test_a.py": "import gc\ndef test(): gc.collect()",
    }
    write(app, files)
    done = pytest_in(app)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "2 passed" in done.stdout


def test_the_contributing_guide_names_the_strict_folders():
    guide = (ROOT / "CONTRIBUTING.md").read_text("utf-8")
    (sentence,) = re.findall(r"A warning is an error in [^.]+", guide)
    assert tuple(f"{name}/" for name in re.findall(r"`(.+?)`", sentence)) == STRICT_FOLDERS
