"""Runs pip with the environment markers of a Lambda function, on any machine.

pip's ``--platform`` and ``--python-version`` select the wheels, but pip still evaluates markers for
the machine that it runs on, and has no option to change that. This script replaces their values.
uv has such an option, but ignores the index and the credentials that are configured for pip.

Usage: ``python lambda_pip.py PYTHON_VERSION MACHINE PIP_ARGUMENT...``
"""

from __future__ import annotations

import runpy
import sys

from pip._vendor.packaging import markers


def lambda_environment(python_version: str, machine: str) -> markers.Environment:
    """Returns the marker values for a full version of Python, such as ``3.13.1``."""
    return {
        "implementation_name": "cpython",
        "implementation_version": python_version,
        "os_name": "posix",
        "platform_machine": machine,
        "platform_python_implementation": "CPython",
        "platform_release": "5.10",
        "platform_system": "Linux",
        "platform_version": "AWS Lambda",
        "python_full_version": python_version,
        "python_version": ".".join(python_version.split(".")[:2]),
        "sys_platform": "linux",
    }


def main() -> None:
    python_version, machine, *args = sys.argv[1:]
    markers.default_environment = lambda: lambda_environment(python_version, machine)
    # Check that the replacement took effect, because it is not a public interface of pip. If pip
    # changes, stop instead of omitting a package.
    if not markers.Marker('"Lambda" in platform_version').evaluate():
        sys.exit(
            "This version of pip cannot evaluate markers for Lambda. "
            "Install the version that requirements-dev.txt pins."
        )
    # An empty --python overrides an interpreter in pip's configuration, which would restart pip
    # without these markers.
    sys.argv[1:] = ["--python=", *args]
    runpy.run_module("pip", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
