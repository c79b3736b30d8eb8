"""``.ci/same-app`` compares the app's files with their copies in ``tests/shipped``."""

import os
import re
import shutil
import subprocess

import pytest

from tools.shipped_app import ROOT, SHIPPED

COPIES = sorted(
    path.relative_to(SHIPPED).as_posix()
    for path in SHIPPED.rglob("*")
    if path.suffix in (".py", ".json") and path.name != "template_tests.py"
)
OWNERS_TESTS = "tests/stacks/test_order_latency_stack.py"


@pytest.fixture
def clone(tmp_path):
    """An unedited app, in which ``make`` only prints its target."""
    shutil.copytree(ROOT / ".ci", tmp_path / ".ci")
    shutil.copytree(SHIPPED, tmp_path, dirs_exist_ok=True)
    shutil.copytree(SHIPPED, tmp_path / "tests/shipped")
    (tmp_path / ".ci/newest-python").write_text("")
    (tmp_path / OWNERS_TESTS).parent.mkdir()
    shutil.copy(SHIPPED / "template_tests.py", tmp_path / OWNERS_TESTS)
    recipe = "@echo ran $@ $${STRICT_WARNINGS:+strictly}"
    (tmp_path / "Makefile").write_text(f"check test test-deploy test-long:\n\t{recipe}\n")
    return tmp_path


def run(command, folder, **variables):
    variables["PATH"] = os.environ["PATH"]
    return subprocess.run(
        ["bash", "-c", command],
        cwd=folder,
        env=variables,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("name", [*COPIES, OWNERS_TESTS, "functions/order_latency/new.py"])
def test_ci_stops_first_and_prints_the_command_that_renews_the_copy(clone, name):
    (clone / name).write_text("edited\n")
    result = run("bash .ci/run", clone)
    assert result.returncode == 1
    assert "ran check" not in result.stdout
    assert "A fork need not do this" in result.stderr
    (command,) = re.findall(r"cp .+", result.stderr)
    assert "ran test-long strictly" in run(f"{command} && bash .ci/run", clone).stdout


def test_a_forks_workflow_accepts_an_edited_app_and_is_strict_until_then(clone):
    assert "ran test-long strictly" in run("bash .ci/run", clone, GITHUB_ACTIONS="true").stdout
    (clone / "app.py").write_text("edited\n")
    result = run("bash .ci/run", clone, GITHUB_ACTIONS="true")
    assert (result.returncode, result.stdout.splitlines()[-1]) == (0, "ran test-long")
    assert run("bash .ci/same-app", clone, GITHUB_ACTIONS="true").returncode == 1


def test_a_new_regression_module_must_use_the_copy_and_be_listed(clone):
    module = clone / "tests/stacks/test_new.py"
    module.write_text("def test(\n    tmp_path: Path, prod\n): ...")
    assert "test_new.py, use shipped_dev and shipped_prod" in run("bash .ci/run", clone).stderr
    module.write_text("def test(shipped_prod): ...")
    (command,) = re.findall(r"echo .+", run("bash .ci/run", clone).stderr)
    assert "ran test-long" in run(f"{command} && bash .ci/run", clone).stdout
