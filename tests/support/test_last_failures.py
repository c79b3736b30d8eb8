"""``--lf`` remembers a crash of a function's tests, and forgets a test that is gone."""

import pytest

from tests.support.function_apps import (
    BILLING,
    offline_app,
    pytest_in,
    recording_test,
    with_mixed_tests,
)
from tests.support.nested_pytest import write

pytestmark = pytest.mark.long("it runs pytest in a copy of the app")


@pytest.fixture
def mixed(tmp_path, monkeypatch):
    return with_mixed_tests(offline_app(tmp_path, monkeypatch))


def last_failures_in(app):
    """Returns the tests that ``--lf`` runs, and its exit status."""
    done, ran = pytest_in(app, "--lf", "--lfnf=none")
    return ran, done.returncode


@pytest.mark.parametrize(
    ("new_file", "arguments"),
    [
        ("test_old.py", ""),
        ("test_old.py", "--lf"),
        ("test_old.py", BILLING),
        ("test_old.py", f"{BILLING} -n 2"),
        ("test_new.py", ""),
        (None, ""),
    ],
)
def test_a_renamed_or_deleted_test_is_forgotten(mixed, new_file, arguments):
    write(mixed, {f"{BILLING}/test_old.py": recording_test("old"), "old.broken": ""})
    pytest_in(mixed, BILLING)
    (mixed / BILLING / "test_old.py").unlink()
    if new_file:
        write(mixed, {f"{BILLING}/{new_file}": recording_test("new")})
    assert pytest_in(mixed, *arguments.split())[0].returncode == pytest.ExitCode.OK
    assert "other" in pytest_in(mixed, "--lf")[1]


def test_a_folder_is_forgotten_with_its_last_test(mixed):
    test = mixed / "tests/functions/shipping/test_a.py"
    write(mixed, {"functions/shipping/handler.py": "", test: "def test(): assert False"})
    pytest_in(mixed, test)
    test.write_text("")
    pytest_in(mixed, "--lf")
    assert "other" in pytest_in(mixed, "--lf")[1]


PARTIAL_RUNS = [
    "--collect-only @",
    "--setup-plan @",
    "@/mistyped.py",
    "@ -k test_one",
    "@ -m long",
    "@ --deselect @/test_bad.py::test_bad",
    "@ --ignore @/test_bad.py",
    "@/test_bad.py::test_good",
    "-k test_other",
    "@/test_unit.py tests/test_other.py",
]


@pytest.mark.parametrize(
    ("failure", "runs"),
    [("os._exit(3)", PARTIAL_RUNS), ("pytest.exit('stop', 3)", ["@ -k test_one"])],
    ids=["crash", "exit"],
)
def test_a_crash_is_remembered_until_its_test_runs_again(mixed, failure, runs):
    source = "import os, pytest\ndef test_good(): pass\ndef test_bad(): "
    write(mixed, {f"{BILLING}/test_bad.py": source + failure})
    pytest_in(mixed)
    for arguments in runs:
        pytest_in(mixed, *arguments.replace("@", BILLING).split())
    assert last_failures_in(mixed)[1] == pytest.ExitCode.TESTS_FAILED

    write(mixed, {f"{BILLING}/test_bad.py": source + "pass"})
    assert last_failures_in(mixed)[1] == pytest.ExitCode.OK
    assert last_failures_in(mixed) == (set(), pytest.ExitCode.NO_TESTS_COLLECTED)


def test_a_crash_during_an_import_is_remembered_after_another_file_passes(mixed):
    write(mixed, {f"{BILLING}/test_bad.py": "import os\nos._exit(3)"})
    pytest_in(mixed)
    pytest_in(mixed, f"{BILLING}/test_unit.py")
    assert last_failures_in(mixed)[1] == pytest.ExitCode.TESTS_FAILED


def test_a_folder_that_could_not_start_is_remembered_until_a_test_runs(mixed):
    write(mixed, {f"{BILLING}/conftest.py": "import no_such_module"})
    pytest_in(mixed)
    write(mixed, {f"{BILLING}/conftest.py": ""})
    for option in ("--collect-only", "--setup-only", "--fixtures"):
        pytest_in(mixed, BILLING, option)
    assert last_failures_in(mixed) == ({"one", "two", "live"}, pytest.ExitCode.OK)
