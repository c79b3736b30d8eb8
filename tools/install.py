"""Installs the pinned dependencies and this repository's two packages into the running environment.

It also installs the third-party Kinesis clients that the contract tests use. It uses uv, which
takes seconds, and falls back to pip, which takes about two minutes.
"""

from __future__ import annotations

import subprocess
import sys
import venv
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
REBUILD = ("--reinstall-package", "shardlane", "--reinstall-package", "shardlane-lab")
"""The options that make uv reinstall this repository's packages.

Unlike pip, uv would otherwise keep the installed version number and the installed copy of the CDK
constructs after their sources change.
"""
CLIENTS = ROOT / ".venv" / "clients"
"""The separate virtual environment for the third-party Kinesis clients.

The clients need a different botocore version. They also include the AWS CLI, which would take
precedence over the user's own ``aws`` command if it were installed in ``.venv/bin``.
"""
LOCK = "requirements-dev.txt"
PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")

Install = Callable[[Path, Iterable[str]], bool]
"""Installs requirements into an interpreter's environment, and returns whether it succeeded."""


def run(*command: str | Path, folder: Path = ROOT) -> bool:
    return subprocess.run([str(part) for part in command], cwd=folder, check=False).returncode == 0


def with_uv(python: Path, what: Iterable[str]) -> bool:
    # Trust the system's certificates, as pip does. A company's private certificate authority is
    # listed only there.
    uv = (sys.executable, "-m", "uv", "pip", "install", "--quiet", "--system-certs")
    return run(*uv, "--python", python, *what)


def with_pip(python: Path, what: Iterable[str]) -> bool:
    return run(*PIP, "--python", python, "install", *what)


def install_python(install: Install) -> bool:
    python = Path(sys.executable)
    clients = CLIENTS / "bin" / "python"
    options = REBUILD if install is with_uv else ()
    if not install(python, ("-r", LOCK, "-r", "requirements.txt", *options)):
        return False
    return install(clients, ("-r", "tests/lab/kinesis/contract/requirements-clients.txt"))


def remove_aws_cli() -> bool:
    """Uninstall version 1 of the AWS CLI, which releases before 0.11 installed in ``.venv``."""
    if find_spec("awscli") is None:
        return True
    return run(*PIP, "uninstall", "--yes", "awscli")


def install_javascript() -> bool:
    quiet_flags = ("--loglevel=error", "--no-audit", "--no-fund", "--no-update-notifier")
    return run("npm", "ci", *quiet_flags, folder=ROOT / "tests/lab/kinesis/contract/js")


def create_cache_folder() -> None:
    """Create ``~/.cache`` so that only its owner can access it.

    Under ``umask 002``, pip and uv would create it as group-writable, which the CDK rejects.
    """
    with suppress(OSError):  # It exists, or the home directory is read-only.
        (Path.home() / ".cache").mkdir(mode=0o700)


def main() -> int:
    create_cache_folder()
    venv.create(CLIENTS, symlinks=True)
    with ThreadPoolExecutor() as executor:
        # npm runs concurrently, because it takes as long as all the Python packages.
        javascript = executor.submit(install_javascript)
        has_uv = with_pip(Path(sys.executable), ("-c", LOCK, "uv"))
        is_installed = has_uv and install_python(with_uv)
        if not is_installed:
            print("Installing with pip instead of uv, which takes a few minutes …", flush=True)
            is_installed = install_python(with_pip)
        return 0 if is_installed and remove_aws_cli() and javascript.result() else 1


if __name__ == "__main__":
    sys.exit(main())
