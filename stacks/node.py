"""Checks the Node.js installation in which the CDK runs."""

from __future__ import annotations

import os
import re
import shutil
import subprocess

from stacks.errors import NodeError

REQUIRED_NODE = 22
OLDEST_NODE = 20
"""It has reached its end of life but still works, so it is not rejected."""
# jsii's own switch (@jsii/check-node): a list of the major versions whose end of life it is not to
# warn of. Its banner of 11 lines, once a process, would hide what matters.
SILENCE = "JSII_SILENCE_WARNING_END_OF_LIFE_NODE_VERSION"


def prepare_node() -> None:
    """To be called before ``aws_cdk`` is imported for the first time: the CDK runs in Node.js.

    Raises ``NodeError``. ``JSII_NODE`` may name the program, as for jsii itself."""
    program = os.environ.get("JSII_NODE", "node")
    if shutil.which(program) is None:
        raise NodeError(
            f"the AWS CDK needs Node.js {REQUIRED_NODE} or later, and `{program}` is not on the "
            "PATH: install it from https://nodejs.org, or set JSII_NODE to its path"
        )
    version = subprocess.run([program, "--version"], capture_output=True, text=True, check=False)
    check_version(program, version.stdout.strip())
    silenced = {each for each in os.environ.get(SILENCE, "").split(",") if each}
    os.environ[SILENCE] = ",".join(sorted(silenced | {str(OLDEST_NODE)}))


def check_version(program: str, version: str) -> None:
    """``version`` as ``node --version`` prints it, ``v20.20.2``. Raises ``NodeError``."""
    match = re.match(r"v(\d+)\.", version)
    if match is None or int(match[1]) < OLDEST_NODE:
        raise NodeError(
            f"the AWS CDK needs Node.js {REQUIRED_NODE} or later; `{program} --version` printed "
            f"{version!r}"
        )
