"""Reports missing prerequisites before installation. This script runs on any Python 3."""

from __future__ import annotations

import platform
import shutil
import subprocess
import sys
from collections.abc import Iterator

PYTHON = (3, 11)
NODE = 20  # Node.js 20 has reached its end of life but still works, so it is accepted.


def problems() -> Iterator[str]:
    """Yields a message for each missing prerequisite."""
    if platform.system() == "Windows":
        yield (
            "The lab and the test suite require Linux, macOS or WSL. On Windows, install only the"
            ' library, its command and the pytest fixture: pip install ".[cli,cdk]" ./lab'
        )
    if sys.version_info < PYTHON:
        version_text = ".".join(str(part) for part in sys.version_info[:3])
        yield (
            "Python 3.11 or later is required, got " + version_text + " (" + sys.executable + ")."
            " To use another interpreter, run: make setup PYTHON=/path/to/python3.11"
        )
    try:
        import ensurepip
        import venv

        assert ensurepip
        assert venv
    except ImportError:
        yield "Python's venv module is missing. On Debian: apt-get install python3-venv"
    if shutil.which("npm") is None:
        yield "Setup requires npm, but `npm` is not on the PATH. On Debian: apt-get install npm"
    node = shutil.which("node")
    if node is None:
        yield "The AWS CDK requires Node.js 22 or later, but `node` is not on the PATH."
        return
    version = subprocess.run([node, "--version"], capture_output=True, text=True, check=False)
    version_text = version.stdout.strip().lstrip("v")
    if not version_text.split(".")[0].isdigit() or int(version_text.split(".")[0]) < NODE:
        yield (
            "Node.js 22 or later is required, but "
            + node
            + " is "
            + (version_text or "unknown")
            + "."
        )


if __name__ == "__main__":
    found_problems = list(problems())
    for problem in found_problems:
        print("shardlane: " + problem, file=sys.stderr)
    sys.exit(1 if found_problems else 0)
