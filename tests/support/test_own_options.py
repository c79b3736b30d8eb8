"""A function's tests receive the options that a ``conftest.py`` adds."""

import pytest

from tests.support.function_apps import (
    BILLING,
    offline_app,
    pytest_in,
    with_mixed_tests,
)
from tests.support.nested_pytest import write

pytestmark = pytest.mark.long("it runs pytest in a copy of the app")


@pytest.fixture
def mixed(tmp_path, monkeypatch):
    return with_mixed_tests(offline_app(tmp_path, monkeypatch))


OWN_OPTIONS = """
def pytest_addoption(parser):
    parser.addoption("--stage", default="dev")
    parser.addoption("--regions", nargs=2)
    parser.addoption("--live", action="store_true")
"""
STAGE_TEST = """
import handler, pytest

@pytest.mark.parametrize("case", ["a::b/c", "d"])
def test(pytestconfig, case):
    with (pytestconfig.rootpath / "ran").open("a") as file:
        print(pytestconfig.getoption("stage"), file=file)
"""


@pytest.fixture
def with_options(mixed):
    files = {
        "conftest.py": OWN_OPTIONS,
        f"{BILLING}/test_stage.py": STAGE_TEST,
        f"{BILLING}/data/event.json": "{}",
        "functions/shipping/shipping.py": "",
        "tests/functions/shipping/conftest.py": "import shipping",
        "tests/functions/shipping/event.json": "{}",
    }
    write(mixed, files)
    return mixed


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("@/test_stage.py --stage prod", "prod"),
        ("@/test_stage.py --stage stacks -n 2", "stacks"),
        ("@/test_stage.py --stage tests/functions/shipping/event.json", "tests/*/event.json"),
        ("--stage prod --regions a b @/test_stage.py::test[a::b/c]", "prod"),
        ("-o testpaths=@/test_stage.py --stage prod", "prod"),
        ("--stage=prod --live @/test_stage.py::test", "prod"),
        ("@/test_stage.py --live tests/test_other.py", "dev other"),
        ("-k other --stage @/data", "other"),
    ],
)
def test_the_value_of_an_own_option_is_not_taken_for_a_path(with_options, arguments, expected):
    done, ran = pytest_in(with_options, *arguments.replace("@", BILLING).split())
    assert done.returncode == 0, done.stdout + done.stderr
    assert ran == set(expected.replace("*", "functions/shipping").split())


def test_a_functions_conftest_can_add_an_option(with_options):
    (with_options / "conftest.py").unlink()
    write(with_options, {f"{BILLING}/conftest.py": "import handler" + OWN_OPTIONS})
    done, ran = pytest_in(with_options, f"{BILLING}/test_stage.py", "--stage", "prod")
    assert (done.returncode, ran) == (pytest.ExitCode.OK, {"prod"})


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("@/test_stage.py --stage tests/test_other.py", "--option=VALUE"),
        ("--stage @/test_stage.py", "--option=VALUE"),
        ("@/test_stage.py --live stacks", "--option=VALUE"),
        ("@/test_stage.py --live tests/mistyped", "not found: tests/mistyped"),
        ("@/test_stage.py tests/mistyped.py --stage prod", "not found: tests/mistyped.py"),
        ("@/mistyped.py --stage prod", f"not found: {BILLING}/mistyped.py"),
    ],
)
def test_an_ambiguous_or_mistyped_path_is_an_error(with_options, arguments, message):
    done, ran = pytest_in(with_options, *arguments.replace("@", BILLING).split())
    assert (done.returncode, ran) == (pytest.ExitCode.USAGE_ERROR, set())
    assert message in done.stderr
