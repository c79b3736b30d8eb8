"""A pytest plugin that runs ``tests/functions/NAME`` with the modules of ``functions/NAME``.

Two functions can have modules of the same name, and different versions of a package, so each needs
its own process. A run of only one such folder uses pytest's process. In any other run, the folder
is a single test that starts another pytest.

``pyproject.toml`` loads the plugin, because it must run before any ``conftest.py``.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ROOT / "out" / ".test-packages"
_SELF_CONTAINED_LINE = re.compile(rb"\s*(#.*|--(hash|(extra-)?index-url).*|[\w.,\[\]-]+\s*==.*|)")
"""A line of a requirements file that neither reads another file nor leaves the version open."""


def function_of(path):
    """Returns the folder of the function that the tests at ``path`` belong to, or ``None``."""
    path, tests = path.resolve(), ROOT / "tests" / "functions"
    if tests not in path.parents:
        return None
    function = ROOT / "functions" / path.relative_to(tests).parts[0]
    return function if function.is_dir() and function.name != "__pycache__" else None


def _selected_functions(config):
    arguments = config.known_args_namespace.file_or_dir or ["."]
    folder = config.invocation_params.dir
    return {function_of(folder / argument.partition("::")[0]) for argument in arguments}


def install_packages(function):
    """Installs the function's ``requirements.txt``, unless an earlier installation is current."""
    target = PACKAGES / f"{function.name}-{sys.implementation.cache_tag}"
    stamp, text = target / ".installed", (function / "requirements.txt").read_bytes()
    is_current = stamp.is_file() and stamp.read_bytes() == text
    if is_current and all(map(_SELF_CONTAINED_LINE.fullmatch, text.splitlines())):
        return target
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir(parents=True)
    command = [sys.executable, "-P", "-m", "pip", "install", "--quiet", "--no-user", "--no-input"]
    command += [f"--target={target}", "--requirement=requirements.txt"]
    done = subprocess.run(
        command, cwd=function, capture_output=True, text=True, errors="replace", check=False
    )
    if done.returncode != 0:
        raise pytest.UsageError(
            f"pip could not install functions/{function.name}/requirements.txt:\n{done.stderr}"
        )
    stamp.write_bytes(text)
    return target


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config):
    """Puts the function's modules and packages first on the path, if only its tests are run."""
    function, *others = _selected_functions(early_config)
    if function is None or others:
        return
    # tests/conftest.py needs this module, but the function can have its own module named `tools`.
    import tools.shipped_app  # noqa: F401

    del sys.modules["tools"]
    if (function / "requirements.txt").is_file():
        sys.path.insert(0, str(install_packages(function)))
    sys.path.insert(0, str(function))


class FunctionFolder(pytest.File):
    """A function's tests. For a ``Directory``, pytest would import the folder's ``conftest.py``."""

    def collect(self):
        yield FunctionTests.from_parent(self, name="in_its_own_process")


class FunctionTests(pytest.Item):
    def runtest(self):
        option = self.config.option
        command = [
            sys.executable,
            "-m",
            "pytest",
            "-q",
            "-m",
            option.markexpr,
            "-k",
            option.keyword,
        ]
        variables = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("PYTEST_XDIST", "PYTEST_ADDOPTS"))
        }
        done = subprocess.run(
            [*command, self.path.relative_to(ROOT)],
            cwd=ROOT,
            env=variables,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
        if done.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
            pytest.fail(done.stdout + done.stderr, pytrace=False)
        self.user_properties.append(("own_function", done.stdout.strip().rpartition("\n")[2]))

    def reportinfo(self):
        return self.path, 0, f"tests/functions/{self.path.name}"


def pytest_collect_directory(path, parent):
    """Replaces a function's folder with one test, unless the command selects tests inside it."""
    function, config = function_of(path), parent.config
    if function is None or _selected_functions(config) == {function}:
        return None
    folder = config.invocation_params.dir
    selected = ((folder / argument.partition("::")[0]).resolve() for argument in config.args)
    if path.parent.name != "functions" or any(path.resolve() in each.parents for each in selected):
        return None
    return FunctionFolder.from_parent(parent, path=path)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items):
    """Leaves ``-m`` and ``-k`` to the other process, which knows the folder's tests."""
    folders = [item for item in items if isinstance(item, FunctionTests)]
    items[:] = [item for item in items if not isinstance(item, FunctionTests)]
    result = yield
    items[:0] = folders
    return result


def pytest_terminal_summary(terminalreporter):
    for report in terminalreporter.stats.get("passed", ()):
        if summary := dict(report.user_properties).get("own_function"):
            terminalreporter.write_line(f"{report.fspath}: {summary}")
