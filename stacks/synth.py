"""Synthesizes the application in this process, without the CDK command line: for tests, for the
lab and for ``app.py``. Importing this module starts nothing; the CDK is loaded when it is used."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from stacks.config_file import read_context
from stacks.errors import NodeError as NodeError
from stacks.errors import SettingsError as SettingsError
from stacks.errors import SynthesisError as SynthesisError

ROOT = Path(__file__).resolve().parent.parent
BUNDLING_FAILED = "Failed to bundle asset"
"""How the CDK begins the text in which a failed ``PipBundle`` comes back."""
# Who reads the templates finds each asset's folder in them; the CDK command line sets it too.
ASSET_METADATA = {"aws:cdk:enable-asset-metadata": True}
NO_BUNDLING: dict[str, list[str]] = {"aws:cdk:bundling-stacks": []}
REQUIRED_NODE = 22
OLDEST_NODE = 20
"""It has reached its end of life but still works, so it is not rejected."""
# jsii's own switch (@jsii/check-node): a list of the major versions whose end of life it is not to
# warn of. Its banner of 11 lines, once a process, would hide what matters.
SILENCE = "JSII_SILENCE_WARNING_END_OF_LIFE_NODE_VERSION"


def synthesize(
    outdir: Path,
    *,
    context: Mapping[str, Any] | None = None,
    bundle: bool = True,
    sources: Path = ROOT,
) -> Path:
    """Writes the cloud assembly into ``outdir`` and returns it.

    ``context`` overrides ``cdk.json``, as ``-c`` does. Without ``bundle``, the dependencies layer
    is left empty and no network is needed. A layer that is already in ``outdir`` is reused.
    ``sources`` contains ``functions`` and ``layers/dependencies``.

    Raises ``NodeError``, ``SettingsError`` or ``SynthesisError``.
    """
    defaults = file_context()
    prepare_node()
    from aws_cdk import App

    from stacks.application import compose
    from stacks.constructs.errors import BundleError

    app = App(
        context=defaults | ASSET_METADATA,
        post_cli_context=dict(context or {}) | ({} if bundle else NO_BUNDLING),
        outdir=str(outdir),
        analytics_reporting=False,
    )
    try:
        compose(app, sources)
    except RuntimeError as error:
        # An error of ours that went through Node.js is a RuntimeError with a longer text.
        if not isinstance(error, BundleError) and BUNDLING_FAILED not in str(error):
            raise
        raise SynthesisError(str(error)) from error
    app.synth()
    return outdir


def file_context() -> dict[str, Any]:
    """The context of ``cdk.json``: flags and stages have to be the same whoever synthesizes. What
    the CDK command line puts into the environment goes over it."""
    return read_context(ROOT / "cdk.json")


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
