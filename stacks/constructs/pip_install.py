"""Installs the packages of the dependencies layer for Lambda's platform, on any machine.

pip installs only wheels that are pinned by hash, so it builds nothing and needs no container.
Files that could differ between two installations are removed.
"""

from __future__ import annotations

import importlib.util
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import jsii
from aws_cdk import ILocalBundling

from .bytecode import compile_layer
from .errors import BundleError as BundleError

PLATFORM_ARGUMENTS = (
    "--platform=manylinux2014_x86_64",
    "--implementation=cp",
    "--python-version=3.13",
    "--only-binary=:all:",
)
INSTALL_ARGUMENTS = ("install", "--require-hashes", "--no-compile", "--quiet", *PLATFORM_ARGUMENTS)

COMPILED_SUFFIXES = frozenset({".so", ".pyd", ".dylib"})
# The files that are left out of a layer, because they describe one installation. The license and
# the package metadata are kept.
INSTALLER_NOTES = frozenset({"RECORD", "INSTALLER", "REQUESTED", "direct_url.json"})


def require_pip() -> None:
    """Raises ``BundleError`` if this Python has no pip."""
    if importlib.util.find_spec("pip") is None:
        raise BundleError(
            "building the dependencies layer requires pip, which is not installed: "
            f"run `{sys.executable} -m ensurepip`"
        )


def install(requirements: Path, target: Path) -> None:
    """Installs the requirements into ``target``.

    Raises ``BundleError`` if pip is missing or fails.
    """
    require_pip()
    command = [sys.executable, "-m", "pip", *INSTALL_ARGUMENTS]
    command += [f"--target={target}", f"--requirement={requirements}"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise BundleError(f"pip could not install {requirements}:\n{result.stderr.strip()}")


def clean(target: Path) -> None:
    """Removes the files that differ between installations.

    Raises ``BundleError`` for a compiled file, because the layer must work on every architecture.
    """
    compiled = sorted(compiled_files(target))
    if compiled:
        raise BundleError(
            f"the layer must be pure Python, got compiled files: {', '.join(map(str, compiled))}. "
            "List the package in the function's own functions/NAME/requirements.txt instead. See "
            "docs/getting-started/own-consumer.md#add-packages"
        )
    remove_installer_files(target)


def remove_installer_files(target: Path) -> None:
    """Removes the scripts, bytecode and installation records that pip wrote."""
    # Remove the scripts, because they contain the path of the local Python interpreter, which
    # differs between machines.
    shutil.rmtree(target / "bin", ignore_errors=True)
    for cache in list(target.rglob("__pycache__")):
        shutil.rmtree(cache)
    for folder in target.glob("*.dist-info"):
        for note in INSTALLER_NOTES:
            (folder / note).unlink(missing_ok=True)


def compiled_files(folder: Path) -> list[Path]:
    """Returns the relative paths of the files in ``folder`` that contain machine code."""
    return [
        path.relative_to(folder)
        for path in folder.rglob("*")
        if COMPILED_SUFFIXES.intersection(path.suffixes)
    ]


@jsii.implements(ILocalBundling)
class PipBundle:
    """Installs a requirements file during synthesis, as a local bundling step of the CDK."""

    def __init__(self, requirements: Path, interpreter: str | None = None) -> None:
        """If ``interpreter`` is given, that Python also compiles the packages to bytecode."""
        self._requirements = requirements
        self._interpreter = interpreter

    def try_bundle(self, output_dir: str, _options: Any = None, **_more: Any) -> bool:
        """Installs the packages into the ``python`` folder of ``output_dir``.

        Returns ``True`` or raises ``BundleError``. Returning ``False`` would make the CDK fall back
        to Docker and hide pip's error.
        """
        target = Path(output_dir) / "python"
        install(self._requirements, target)
        clean(target)
        if self._interpreter is not None:
            compile_layer(target, self._interpreter)
        return True
