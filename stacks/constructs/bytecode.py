"""Compiles a layer, because Lambda cannot cache bytecode in the read-only ``/opt``."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

from .errors import BundleError

_IDENTIFY = "import sys; print(sys.implementation.cache_tag, sys.executable)"


def find_interpreter(runtime_name: str) -> str:
    """Returns the path of a CPython with the runtime's version. Raises ``BundleError``."""
    version = re.fullmatch(r"python3\.(\d+)", runtime_name)
    if version is None:
        raise ValueError(f"bytecode_for must be a Python 3 runtime, got {runtime_name!r}")
    required_tag = f"cpython-3{version[1]}"
    if sys.implementation.cache_tag == required_tag:
        return sys.executable
    problem = "is not on the PATH"
    if program := shutil.which(runtime_name):
        # Ask the program for its version, because a version manager's shim can exist even if that
        # version is not installed.
        result = _run_isolated(program, "-c", _IDENTIFY)
        tag, _, executable = result.stdout.strip().partition(" ")
        if tag == required_tag:
            return executable
        error = result.stderr.strip().partition("\n")[0]
        problem = f"is {tag}" if tag else f"does not run ({error})"
    raise BundleError(
        f"compiling bytecode for {runtime_name} requires CPython 3.{version[1]}, but "
        f"`{runtime_name}` {problem}. Install it, or build the layer without bytecode."
    )


def compile_layer(folder: Path, interpreter: str) -> None:
    """Adds bytecode to the layer's ``python`` folder. The same sources give the same bytes."""
    # Validate the bytecode by its source's hash. The archive resets file times, so bytecode that is
    # validated by time would be ignored. Unchecked bytecode would still run after a later layer has
    # replaced its source.
    options = ["-q", "-f", "--invalidation-mode=checked-hash", "-d", "/opt/python"]
    result = _run_isolated(interpreter, "-m", "compileall", *options, str(folder))
    if result.returncode != 0:
        raise BundleError(
            f"{interpreter} could not compile the layer:\n{(result.stdout + result.stderr).strip()}"
        )
    for path in folder.rglob("*.pyc"):
        # Make the file readable despite the local umask, because Lambda runs as another user.
        path.chmod(0o644)


def _run_isolated(program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs a Python interpreter in isolated mode and captures its output.

    Isolated mode ignores variables such as ``PYTHONOPTIMIZE`` and ``PYTHONPYCACHEPREFIX``.
    """
    return subprocess.run([program, "-I", *arguments], capture_output=True, text=True, check=False)
