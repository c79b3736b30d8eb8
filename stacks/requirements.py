"""Installs a function's ``requirements.txt`` for Lambda, and rejects what would fail there."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from stacks.constructs.function import RUNTIME
from stacks.constructs.package_checks import MIN_POWERTOOLS, is_old_powertools
from stacks.constructs.pip_install import require_pip
from stacks.errors import SynthesisError

PYTHON_VERSION = RUNTIME.name.removeprefix("python")
PYTHON_RELEASE = f"{PYTHON_VERSION}.99"
"""The Python version for which markers are evaluated. Its patch number is high, because Lambda
keeps updating its runtime."""
GLIBC_MINOR = 34
POWERTOOLS = "aws-lambda-powertools"
_SHARDLANE_NOT_FOUND = re.compile(
    r"(?:satisfies the requirement|depends on) shardlane(?![\w.-])", re.IGNORECASE
)
_EXCLUDED = re.compile(r"Ignoring (\S+): markers '(.+)' don't match")
_SHARDLANE_REMEDY = (
    "The app already deploys shardlane in a layer. Remove it from the file, or from the "
    "dependencies of the package that requires it."
)
_WHEEL_REMEDY = (
    "Choose a version that has such a wheel, or build the wheel for Lambda and add its folder to "
    "the file with --find-links."
)


@dataclass(frozen=True)
class Package:
    """An installed package. ``url`` is where pip found it."""

    version: str
    url: str
    dependencies: frozenset[str]
    requirement: str | None
    """What the file requests, without a version or marker. ``None`` for an indirect dependency."""


def install_requirements(
    file: Path, target: Path, architecture: str, warn: Callable[[str], None] = warnings.warn
) -> dict[str, Package]:
    """Installs Lambda's wheels, and returns the packages by name. Raises ``SynthesisError``."""
    platform = f"Python {PYTHON_VERSION} on Linux {architecture}"
    require_pip()
    command = _pip_command(architecture, PYTHON_RELEASE)
    try:
        packages, output = _run_pip(command, file, target, platform)
    except SynthesisError as error:
        if "different python" not in str(error).lower():
            raise
        # Retry for a late patch release. The first attempt selects packages for 3.13.0, because
        # many that declare `<=3.13` mean any 3.13.
        command.append(f"--python-version={PYTHON_RELEASE}")
        packages, output = _run_pip(command, file, target, platform)
    if not packages and (excluded := _EXCLUDED.search(output)):
        # The markers excluded every package, so retry for the first patch release. Poetry exports
        # `<=3.13` as `<= "3.13.0"`, and such a function must not lose its packages.
        first_release = f"{PYTHON_VERSION}.0"
        packages, _ = _run_pip(_pip_command(architecture, first_release), file, target, platform)
        outcome = f"the packages for Python {first_release}" if packages else "no packages"
        warn(
            f"The markers in {file} exclude every requirement for the latest {platform}, so the "
            f"function gets {outcome}. For example, {excluded[1]} requires `{excluded[2]}`. Remove "
            f"the markers, or export the file for a range such as `>={PYTHON_VERSION}`."
        )
    if problem := _find_problem(packages, platform):
        raise SynthesisError(f"{file} installs {problem}")
    return packages


def _run_pip(
    command: list[str], file: Path, target: Path, platform: str
) -> tuple[dict[str, Package], str]:
    """Returns the installed packages by name, and pip's output."""
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "report.json")
        result = subprocess.run(
            [*command, f"--target={target}", f"--report={report}", f"--requirement={file}"],
            cwd=file.parent,
            env=os.environ | {"PIP_QUIET": "0"},  # A quiet pip does not report what it excludes.
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
        if result.returncode != 0:
            raise SynthesisError(_describe_failure(file, platform, result))
        # pip writes no report for a file without requirements.
        entries = json.loads(report.read_bytes())["install"] if report.exists() else []
    packages = {_normalize(entry["metadata"]["name"]): _read_package(entry) for entry in entries}
    return packages, result.stdout


def _pip_command(architecture: str, release: str) -> list[str]:
    """Returns the pip command that installs wheels for Lambda.

    Lists every platform tag, because pip does not derive the earlier ones from the latest.
    """
    machine = "aarch64" if architecture == "arm64" else "x86_64"
    tags = [*(f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, 4, -1)), "manylinux2014"]
    return [
        *(sys.executable, "-P", str(Path(__file__).with_name("lambda_pip.py"))),
        *(release, machine, "install", "--no-compile", "--no-user", "--no-input"),
        *("--only-binary=:all:", "--implementation=cp", f"--python-version={PYTHON_VERSION}"),
        f"--abi=cp{PYTHON_VERSION.replace('.', '')}",
        *(f"--platform={tag}_{machine}" for tag in tags),
    ]


def _describe_failure(file: Path, platform: str, result: subprocess.CompletedProcess[str]) -> str:
    """Returns the error message for a failed installation, with pip's output and a remedy.

    pip explains a conflict on standard output, and its other errors on standard error.
    """
    _, heading, conflict = result.stdout.partition("The conflict is caused by:")
    output = f"{result.stderr.strip()}\n{heading}{conflict}".strip()
    remedy = f"Every package needs a wheel for {platform}. {_WHEEL_REMEDY}"
    if _SHARDLANE_NOT_FOUND.search(output):
        remedy = _SHARDLANE_REMEDY
    return f"pip could not install {file}:\n{output}\n{remedy}"


def _read_package(entry: Mapping[str, Any]) -> Package:
    """Converts an entry of pip's installation report."""
    metadata, url = entry["metadata"], entry["download_info"]["url"]
    requirement = f"{metadata['name']}[{','.join(entry.get('requested_extras', ()))}]"
    requirement += f" @ {url}" if entry["is_direct"] else ""
    return Package(
        version=metadata["version"],
        url=url,
        dependencies=frozenset(map(_normalize, metadata.get("requires_dist", ()))),
        requirement=requirement if entry["requested"] else None,
    )


def _normalize(requirement: str) -> str:
    """Returns the normalized name of the package at the start of ``requirement``."""
    name = re.split(r"[^\w.-]", requirement, maxsplit=1)[0]
    return re.sub(r"[-_.]+", "-", name).lower()


def _find_problem(packages: Mapping[str, Package], platform: str) -> str | None:
    """Returns the first package that must not be deployed, with the reason and the remedy."""
    if "shardlane" in packages:
        return f"{_describe('shardlane', packages)}. {_SHARDLANE_REMEDY}"
    for name, package in packages.items():
        # Despite --only-binary, pip builds a folder, a Git URL or a --no-binary package locally.
        if not urlsplit(package.url).path.endswith(".whl"):
            return (
                f"{_describe(name, packages)} from source, which builds it for this machine. "
                f"Lambda needs a wheel for {platform}. {_WHEEL_REMEDY}"
            )
    if "botocore" in packages and "boto3" not in packages:
        return (
            f"{_describe('botocore', packages)} without boto3. Add boto3 to the file, because the "
            "runtime's boto3 can be incompatible with another botocore."
        )
    if POWERTOOLS in packages and is_old_powertools(packages[POWERTOOLS].version):
        minimum = ".".join(map(str, MIN_POWERTOOLS))
        return (
            f"{_describe(POWERTOOLS, packages)}, but shardlane requires {minimum} or later. "
            "Raise that version, or upgrade the package that limits it."
        )
    return None


def _describe(name: str, packages: Mapping[str, Package]) -> str:
    users = sorted(user for user, package in packages.items() if name in package.dependencies)
    origin = f" (a dependency of {', '.join(users)})" if users else ""
    return f"{name} {packages[name].version}{origin}"
