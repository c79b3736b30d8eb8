"""Each function's tests run with its own modules and packages, in every kind of pytest run."""

import shlex
import shutil
import subprocess
import sys

import pytest

from tests.e2e.docs.blocks import ROOT, named
from tests.stacks.package_index import clear_pip_configuration, write_wheel
from tests.support.binaries import write_files
from tests.support.nested_pytest import run
from tools.shipped_app import copy_shipped_app

pytestmark = pytest.mark.long("it runs pytest in a copy of the app")

TEST = """
import pytest
from handler import rates, tools

def record(result):
    with open("ran", "a") as file:
        file.write(f"{tools.NAME} {result}\\n")

def test_short():
    record(rates.VERSION)

@pytest.mark.long("the owner says so")
def test_long():
    record("long")
"""


@pytest.fixture
def app(tmp_path, monkeypatch):
    """A copy of the app that has the test support, but no tests."""
    clear_pip_configuration(monkeypatch)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    folder = copy_shipped_app(tmp_path / "app")
    for name in ("tests", "pyproject.toml"):
        (folder / name).unlink()
    shutil.copy(ROOT / "pyproject.toml", folder)
    for name in ("", "support", "stacks", "shipped"):
        (folder / "tests" / name).mkdir()
        for path in (ROOT / "tests" / name).glob("*.*"):
            if path.is_file() and not path.name.startswith("test_"):
                shutil.copy(path, folder / "tests" / name)
    return folder


def write(app, files):
    write_files(app, {name: text.encode() for name, text in files.items()})


def add_function(app, name, version):
    wheel = write_wheel(app / "functions" / name, "rates", version)
    files = {
        f"functions/{name}/requirements.txt": f"./{wheel.name}\n",
        f"functions/{name}/handler.py": "import rates, tools\n",
        f"functions/{name}/tools.py": f"NAME = {name!r}\n",
        f"tests/functions/{name}/conftest.py": "import handler\n",
        f"tests/functions/{name}/unit/test_handler.py": TEST,
    }
    write(app, files)


def pytest_in(app, *arguments):
    """Returns the process, and the lines that the functions' tests wrote."""
    (app / "ran").write_text("")
    done = run([sys.executable, "-m", "pytest", *arguments], app)
    return done, set((app / "ran").read_text().splitlines())


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("-m 'not long' -n 2 --dist loadscope", {"billing 1", "shipping 2"}),
        ("-m long", {"billing long", "shipping long"}),
        ("", {"billing 1", "shipping 2", "billing long", "shipping long"}),
        ("tests/functions -k short", {"billing 1", "shipping 2"}),
        ("tests/functions/shipping/unit/test_handler.py::test_short", {"shipping 2"}),
    ],
    ids=["make test", "make test-long", "plain", "keyword", "one test"],
)
def test_two_functions_have_their_own_modules_and_packages(app, arguments, expected):
    add_function(app, "billing", "1")
    add_function(app, "shipping", "2")
    done, ran = pytest_in(app, *shlex.split(arguments))
    assert done.returncode == 0, done.stdout + done.stderr
    assert ran == expected


def test_a_failure_fails_the_run_and_shows_its_cause(app):
    files = {
        "functions/billing/handler.py": "CENTS = 1\n",
        "tests/functions/billing/test_a.py": "from handler import *\ndef test(): assert CENTS == 2",
        "functions/shipping/requirements.txt": "no-such-package==1\n",
        "tests/functions/shipping/test_a.py": "def test(): pass",
    }
    write(app, files)
    done, _ = pytest_in(app)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    assert "assert 1 == 2" in done.stdout
    assert "pip could not install functions/shipping/requirements.txt" in done.stdout


def test_tests_that_import_their_handler_by_its_path_still_run(app):
    test = "from functions.billing.handler import CENTS\ndef test(): assert CENTS == 1"
    files = {f"tests/functions/{name}/test_a.py": test for name in ("billing", "shared")}
    write(app, files | {"functions/billing/handler.py": "CENTS = 1\n"})
    done, _ = pytest_in(app, "-v")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "tests/functions/billing: 1 passed" in done.stdout
    assert "tests/functions/shared/test_a.py::test PASSED" in done.stdout


def test_packages_are_installed_again_only_if_they_can_have_changed(app, monkeypatch):
    def version_with(requirements):
        write(app, {"functions/billing/requirements.txt": requirements})
        done, ran = pytest_in(app, "tests/functions/billing", "-m", "not long")
        assert done.returncode == 0, done.stdout + done.stderr
        return ran

    add_function(app, "billing", "1")
    wheel = write_wheel(app / "functions/billing", "rates", "2")
    monkeypatch.setenv("PIP_FIND_LINKS", wheel.parent.as_uri())
    for version in "12":
        write(app, {"functions/billing/pins.txt": f"rates=={version}\n"})
        assert version_with("-r pins.txt\n") == {f"billing {version}"}
    assert version_with("rates==2\n") == {"billing 2"}
    wheel.unlink()
    assert version_with("rates==2\n") == {"billing 2"}
    assert version_with("rates==1\n") == {"billing 1"}


def test_the_printed_test_passes_alone_and_is_formatted(app):
    test = "tests/functions/billing/test_billing.py"
    write(app, {"functions/billing/handler.py": named("own-handler").text})
    write(app, {test: named("own-test").text})
    done = run([sys.executable, *shlex.split(named("own-test-command").text)[1:]], app)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 passed" in done.stdout
    for command in (["check"], ["format", "--check"]):
        subprocess.run([sys.executable, "-m", "ruff", *command, test], cwd=app, check=True)
