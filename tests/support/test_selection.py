"""Which tests pytest skips, with and without ``make setup``."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.full_setup import ROOT
from tests.support.selection import SLOW_TESTS, sample

LENGTHS = """
import pytest

def test_short(): pass

@pytest.mark.long("it is an example")
def test_long(): pass
"""
CASES = """
import pytest
from tests.support.selection import SLOW_TESTS

SLOW_TESTS.update(sampled=["test_cases.py::test_sampled"], moved=["test_cases.py::test_moved"])

@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.long), *range(1, 10)])
def test_sampled(seed): pass

def test_moved(): pass

@pytest.mark.parametrize("seed", range(3))
def test_unlisted(seed): pass
"""
NEEDS = {
    "test_module.py": "import django",
    "test_function.py": "def test_it(): import django",
    "test_child_process.py": "from tests.support.full_setup import require_library\n"
    "def test_it(): require_library('django')",
    "test_program.py": "from tests.support.full_setup import ROOT, require_path\n"
    "def test_it(): require_path(ROOT / '.venv/no-such-program')",
    "test_typo.py": "def test_it(): import no_such_module",
}


def run_pytest(folder, files, *options, **variables):
    """Run pytest as if Django were not installed, and return its output and its counts."""
    (folder / "pytest.ini").write_text("[pytest]\nmarkers =\n long\n slow")
    (folder / "conftest.py").write_text("import sys\nsys.modules['django'] = None")
    for name, source in files.items():
        (folder / name).write_text(source)
    plugins = ["-p", "tests.support.full_setup", "-p", "tests.support.selection"]
    isolated = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = subprocess.run(
        [sys.executable, "-m", "pytest", "-qra", "--color=no", *plugins, *options],
        cwd=folder,
        env=os.environ | isolated | variables,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    ).stdout
    return output, re.sub(r" in \d.*", "", output.splitlines()[-1])


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ([], "1 passed, 1 skipped"),
        (["-m", "long"], "1 passed, 1 deselected"),
        (["test_lengths.py"], "2 passed"),
    ],
)
def test_only_a_bare_pytest_skips_the_long_tests(tmp_path, options, expected):
    output, counts = run_pytest(tmp_path, {"test_lengths.py": LENGTHS}, *options)
    assert counts == expected
    assert ("make test-long" in output) == (not options)


@pytest.mark.parametrize(
    ("markers", "expected"),
    [
        ("not long", "5 passed, 9 deselected"),
        ("long", "9 passed, 5 deselected"),
        ("not long or slow", "13 passed, 1 deselected"),
    ],
)
def test_listed_tests_move_to_the_long_tests(tmp_path, markers, expected):
    _, counts = run_pytest(tmp_path, {"test_cases.py": CASES}, "-m", markers)
    assert counts == expected


@pytest.mark.parametrize("values", [("polling", "fan-out"), ("lambda", "worker", "kcl")])
@pytest.mark.parametrize("name", ["test_all.py::test_{}", "test_{}.py::test_one"])
def test_the_sample_keeps_every_test_and_favors_no_value(name, values):
    tests = [name.format(number) for number in range(300)]
    kept = sample([f"{test}[{v}-{size}]" for test in tests for v in values for size in (1, 10)])
    assert sorted(case.partition("[")[0] for case in kept) == sorted(tests)
    for value in values:
        assert sum(value in case for case in kept) == pytest.approx(300 / len(values), rel=0.25)


def test_the_sample_of_a_module_does_not_depend_on_other_modules():
    one, other = ([f"{module}::test_it[{seed}]" for seed in range(50)] for module in "ab")
    assert sample(one + other) == sample(one) | sample(other)


def test_a_long_module_is_imported_only_if_its_tests_can_be_selected(tmp_path):
    broken = "import pytest\npytestmark = pytest.mark.long('it is an example')\n1 / 0"
    files = {"test_broken.py": broken, "test_short.py": "def test_it(): pass"}
    assert run_pytest(tmp_path, files, "-m", "not long")[1] == "1 passed"
    assert "1 error" in run_pytest(tmp_path, files, "-m", "long")[1]


def test_every_listed_path_exists():
    paths = [entry.partition("::")[0] for entries in SLOW_TESTS.values() for entry in entries]
    assert [path for path in paths if not (ROOT / path).exists()] == [], "edit tests/slow.toml"


def test_only_what_make_setup_installs_is_a_reason_to_skip(tmp_path):
    output, counts = run_pytest(tmp_path, NEEDS, REQUIRE_FULL_SETUP="")
    assert counts == "1 failed, 4 skipped"
    assert "FAILED test_typo.py" in output
    assert "needs django, which `make setup` installs" in output


def test_a_missing_dependency_fails_when_the_full_setup_is_required(tmp_path):
    option = "--continue-on-collection-errors"
    _, counts = run_pytest(tmp_path, NEEDS, option, REQUIRE_FULL_SETUP="1")
    assert counts == "4 failed, 1 error"
