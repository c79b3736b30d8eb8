"""Checks the Node.js installation in which the CDK runs."""

from __future__ import annotations

import os
import re
import shutil
import subprocess

from stacks.errors import NodeError

REQUIRED_NODE = 22
OLDEST_NODE = 20
"""The oldest accepted version of Node.js. It has reached its end of life, but still works."""
# jsii (@jsii/check-node) omits its end-of-life warning for the major versions in this variable. The
# warning takes 11 lines in every process and would hide more important output.
SILENCE = "JSII_SILENCE_WARNING_END_OF_LIFE_NODE_VERSION"


def prepare_node() -> None:
    """Checks Node.js and silences jsii's warning. Call this before importing ``aws_cdk``.

    As in jsii, ``JSII_NODE`` can name the executable. Raises ``NodeError``.
    """
    program = os.environ.get("JSII_NODE", "node")
    if shutil.which(program) is None:
        raise NodeError(
            f"the AWS CDK needs Node.js {REQUIRED_NODE} or later, and `{program}` is not on the "
            "PATH: install it from https://nodejs.org, or set JSII_NODE to its path"
        )
    result = subprocess.run([program, "--version"], capture_output=True, text=True, check=False)
    check_version(program, result.stdout.strip())
    silenced_majors = {major for major in os.environ.get(SILENCE, "").split(",") if major}
    os.environ[SILENCE] = ",".join(sorted(silenced_majors | {str(OLDEST_NODE)}))


def check_version(program: str, version: str) -> None:
    """Raises ``NodeError`` unless ``version``, such as ``v20.20.2``, is supported."""
    match = re.match(r"v(\d+)\.", version)
    if match is None or int(match[1]) < OLDEST_NODE:
        raise NodeError(
            f"the AWS CDK needs Node.js {REQUIRED_NODE} or later; `{program} --version` printed "
            f"{version!r}"
        )
