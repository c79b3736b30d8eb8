"""Creates copies of the app that have a function's tests, and runs pytest in them."""

import sys

from tests.stacks.package_index import clear_pip_configuration
from tests.support.nested_pytest import copy_without_tests, run, write

BILLING = "tests/functions/billing"


def offline_app(tmp_path, monkeypatch):
    clear_pip_configuration(monkeypatch)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    return copy_without_tests(tmp_path / "app")


def pytest_in(app, *arguments):
    """Returns the process, and the lines that the functions' tests wrote."""
    (app / "ran").write_text("")
    done = run([sys.executable, "-m", "pytest", *arguments], app)
    return done, set((app / "ran").read_text().splitlines())


def recording_test(name):
    """Returns a test that records its run, and fails while the file ``NAME.broken`` exists."""
    return f"""
def test_{name}(pytestconfig):
    with (pytestconfig.rootpath / "ran").open("a") as file:
        print("{name}", file=file)
    assert not (pytestconfig.rootpath / "{name}.broken").exists()
"""


def with_mixed_tests(app):
    """Adds a function's tests, and another test that must not see the function."""
    unit = "import handler, pytest" + recording_test("one") + recording_test("two")
    isolated = "from importlib.util import find_spec\nassert not find_spec('handler')"
    files = {
        "functions/billing/handler.py": "",
        f"{BILLING}/conftest.py": "import handler",
        f"{BILLING}/test_unit.py": unit + "@pytest.mark.long('slow')" + recording_test("long"),
        f"{BILLING}/live/test_live.py": recording_test("live"),
        "tests/test_other.py": isolated + recording_test("other"),
    }
    write(app, files)
    return app
