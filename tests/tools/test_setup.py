"""``make setup`` and ``make test`` on other machines. Scripts stand in for the slow programs."""

import itertools
import os
import re
import shlex
import shutil
import stat
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.e2e.docs.blocks import ROOT
from tests.stacks.package_index import write_wheel
from tests.support.binaries import write_files
from tests.support.full_setup import require_path
from tools import check_machine, install

# Like venv, this keeps an existing interpreter unless it receives --clear.
PYTHON = """#!/bin/sh
case "$*" in
  -c*) echo {name} ;;
  "-m venv"*)
    [ "$3" = --clear ] && rm -rf .venv
    [ -e .venv/bin/python ] || {{ mkdir -p .venv/bin && cp "$0" .venv/bin/python; }} ;;
  *) echo "{name} $*" >> calls; [ -z "$FAILS" ] || ! echo "$*" | grep -q -e "$FAILS" ;;
esac
"""
MAKEFILE = ROOT / "Makefile"
INPUTS = [
    "requirements.txt",
    "requirements-dev.txt",
    "tests/lab/kinesis/contract/requirements-clients.txt",
    "pyproject.toml",
    "lab/pyproject.toml",
    "layers/shardlane/python/shardlane/__init__.py",
]


def add_program(folder, name, text):
    folder.mkdir(exist_ok=True)
    (folder / name).write_text(text)
    (folder / name).chmod(0o755)


class Clone:
    def __init__(self, folder):
        self.folder, self._programs = folder / "a clone", folder / "bin"
        for name in INPUTS:
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).touch()
        shutil.copy(MAKEFILE, self.folder)
        for name in ("python3", "other"):
            add_program(self._programs, name, PYTHON.format(name=name))

    def make(self, *arguments, fails=""):
        """Return whether it succeeded. Calls whose arguments match ``fails`` fail."""
        (self.folder / "calls").write_text("")
        environment = {"PATH": f"{self._programs}{os.pathsep}{os.environ['PATH']}", "FAILS": fails}
        done = subprocess.run(["make", *arguments], cwd=self.folder, env=environment, check=False)
        return done.returncode == 0

    def callers_of(self, argument):
        calls = (self.folder / "calls").read_text().splitlines()
        return [each.split()[0] for each in calls if argument in each.split()]


@pytest.fixture
def clone(tmp_path):
    return Clone(tmp_path)


@pytest.mark.parametrize("fails", ["", "install.py"], ids=["finished", "unfinished"])
def test_setup_changes_to_the_interpreter_that_is_named(clone, fails):
    assert clone.make("setup", fails=fails) == (not fails)
    assert clone.make("setup", "PYTHON=other")
    assert clone.callers_of("tools/install.py") == ["other"]


def test_a_finished_setup_keeps_its_interpreter(clone):
    assert clone.make("setup", "PYTHON=other")
    assert clone.make("setup")
    assert clone.callers_of("tools/install.py") == []
    os.utime(clone.folder / ".venv/.installed", (0, 0))
    assert clone.make("setup")
    assert clone.callers_of("tools/check_machine.py") == ["other"]
    assert clone.callers_of("tools/install.py") == ["other"]


def test_an_unsuitable_interpreter_does_not_remove_the_environment(clone):
    assert clone.make("setup")
    assert not clone.make("setup", "PYTHON=other", fails="check_machine")
    assert not clone.make("setup", "PYTHON=missing")
    assert clone.make("test")
    assert (clone.callers_of("tools/install.py"), clone.callers_of("pytest")) == (
        [],
        ["python3"],
    )


def test_make_test_fails_if_pytest_does(clone):
    assert not clone.make("test", fails="pytest")
    assert len(clone.callers_of("pytest")) == 1


def test_make_lock_writes_the_lock_and_leaves_the_short_requirements_alone(clone):
    assert clone.make("setup")
    for folder in ("tools", "layers/dependencies"):
        (clone.folder / folder).mkdir()
    uv = '#!/bin/sh\nfor output; do :; done\necho boto3==1 > "$output"\n'
    add_program(clone.folder / ".venv/bin", "uv", uv)
    assert clone.make("lock")
    assert (clone.folder / "requirements-dev.txt").read_text() == "boto3==1\n"
    assert (clone.folder / "requirements.txt").read_text() == ""


def test_make_lock_upgrades_only_a_named_package_in_the_project_and_the_layer(clone, capfd):
    """The real uv resolves a folder of wheels."""
    uv = require_path(Path(sys.executable).with_name("uv"))
    wheels = clone.folder / "wheels"
    for name, version in itertools.product(("aws-lambda-powertools", "boto3"), "123"):
        write_wheel(wheels, name, version)
    write_wheel(wheels, "ministack", re.search(r"ministack==(\S+)", MAKEFILE.read_text("utf-8"))[1])
    pins = ("requirements-dev.txt", "layers/dependencies/requirements.txt")
    project = '[project]\nname = "{}"\nversion = "1"\ndependencies = {}\n'
    extras = "[project.optional-dependencies]\nlab = []\nprometheus = []\n"
    files = {
        "pyproject.toml": project.format("a", '["aws-lambda-powertools"]')
        + f'{extras}[dependency-groups]\ndev = ["boto3"]\n',
        "lab/pyproject.toml": project.format("b", "[]"),
        "layers/dependencies/requirements.in": (ROOT / pins[1]).with_suffix(".in").read_text(),
        "tests/lab/kinesis/contract/requirements-clients.in": "boto3\n",
        "tools/emulator_requirements.txt": "",
        pins[0]: "aws-lambda-powertools==1\nboto3==1\n",
        pins[1]: "aws-lambda-powertools==2\n",
    }
    write_files(clone.folder, {name: text.encode() for name, text in files.items()})
    assert clone.make("setup")
    options = f"--no-index --no-cache --find-links wheels --python {shlex.quote(sys.executable)}"
    add_program(clone.folder / ".venv/bin", "uv", f'#!/bin/sh\n{shlex.quote(uv)} "$@" {options}\n')

    def versions_after(*arguments):
        assert clone.make("lock", *arguments)
        return [re.findall(r"(?m)^\S+==(\d)", (clone.folder / name).read_text()) for name in pins]

    assert versions_after() == [["1", "1"], ["1"]]
    assert versions_after("UPGRADE=aws_lambda_powertools<3") == [["2", "1"], ["2"]]
    assert versions_after("UPGRADE=aws-lambda-powertools boto3") == [["3", "3"], ["3"]]
    assert not clone.make("lock", "UPGRADE=powertools")
    assert "pins powertools\n" in capfd.readouterr().err


def test_make_requires_the_full_setup_of_the_tests(clone):
    assert clone.make("setup")
    python = '#!/bin/sh\n[ "$1" = -c ] && echo python3 || [ -n "$REQUIRE_FULL_SETUP" ]\n'
    add_program(clone.folder / ".venv/bin", "python", python)
    assert clone.make("test", "test-long")


@pytest.mark.long("it runs pip in a new virtual environment")
def test_setup_uninstalls_the_aws_cli_of_an_earlier_release(tmp_path):
    venv.create(tmp_path, symlinks=True, with_pip=True)
    (packages,) = tmp_path.glob("lib/python*/site-packages")
    files = {
        "awscli/__init__.py": b"",
        "../../../bin/aws": b"",
        "awscli-1.dist-info/METADATA": b"Metadata-Version: 2.1\nName: awscli\nVersion: 1\n",
    }
    record = "".join(f"{name},,\n" for name in files).encode()
    write_files(packages, files | {"awscli-1.dist-info/RECORD": record})
    code = "from tools import install; assert install.remove_aws_cli()"
    subprocess.run([tmp_path / "bin/python", "-c", code], cwd=ROOT, check=True)
    assert not (tmp_path / "bin/aws").exists()


def test_the_lock_has_the_crt_extra_but_no_aws_cli():
    pins = (ROOT / "requirements-dev.txt").read_text("utf-8")
    assert "\nawscrt==" in pins
    assert "\nawscli==" not in pins


def test_missing_npm_is_named(tmp_path, monkeypatch):
    add_program(tmp_path, "node", "#!/bin/sh\necho v22.0.0\n")
    monkeypatch.setenv("PATH", str(tmp_path))
    (problem,) = check_machine.problems()
    assert "`npm` is not on the PATH" in problem


def test_npm_says_why_it_failed(tmp_path, monkeypatch, capfd):
    (tmp_path / "tests/lab/kinesis/contract/js").mkdir(parents=True)
    monkeypatch.setattr(install, "ROOT", tmp_path)
    assert not install.install_javascript()
    assert "package-lock.json" in capfd.readouterr().err


@pytest.mark.parametrize(("before", "after"), [(None, 0o700), (0o775, 0o775)])
def test_only_a_new_cache_folder_is_made_private(tmp_path, before, after):
    cache = tmp_path / ".cache"
    if before:
        cache.mkdir()
        cache.chmod(before)
    command = [sys.executable, "-c", "from tools import install; install.create_cache_folder()"]
    environment = os.environ | {"HOME": str(tmp_path)}
    subprocess.run(command, cwd=ROOT, env=environment, umask=0o002, check=True)
    assert stat.S_IMODE(cache.stat().st_mode) == after
