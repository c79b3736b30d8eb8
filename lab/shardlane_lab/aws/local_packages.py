"""Installs the packages of a function's ``requirements.txt`` for the lab's Python.

The copies are outside the cloud assembly, so they cannot be deployed.
"""

from __future__ import annotations

import hashlib
import json
import logging
import re
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Any

from shardlane_cli.common.text import printable
from shardlane_lab.aws.assembly import construct_metadata
from shardlane_lab.aws.local_python import local_platform, local_runtime
from shardlane_lab.aws.pip_options import pip_options
from shardlane_lab.aws.sandbox import FunctionConfig
from shardlane_lab.errors import LabError

CACHE = Path("out/.local-packages")
"""The folder's name starts with a dot, so that ``edited_sources`` does not search it."""

Layer = Mapping[str, Any]
"""The construct metadata that ``stacks/requirements_layer.py`` writes."""

log = logging.getLogger(__name__)


def with_local_packages(function: FunctionConfig, assembly: Path) -> FunctionConfig:
    """Replaces the layer of the function's requirements, if it has one. Raises ``LabError``."""
    folders = {folder.resolve(): folder for folder in function.layer_folders}
    for _, text in construct_metadata(assembly, "shardlane:requirements"):
        layer = json.loads(text)
        if folders.pop((assembly / layer["asset_path"]).resolve(), None):
            copy = _get_local_copy(layer)
            _warn_of_other_versions(function, layer, copy)
            return replace(function, layer_folders=(*folders.values(), copy))
    return function


def _get_local_copy(layer: Layer) -> Path:
    """Returns a folder with the layout of a layer. pip runs only if that folder does not exist."""
    lines = [*pip_options(Path(layer["file"])), *layer["requirements"]]
    key = [layer["asset_hash"], lines, sys.implementation.cache_tag, sysconfig.get_platform()]
    copy = CACHE.resolve() / hashlib.sha256(json.dumps(key).encode()).hexdigest()[:16]
    if not copy.is_dir():
        log.warning("Installing %s for this machine …", printable(layer["file"]))
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=copy.parent) as temporary:
            built = _install(layer, lines, Path(temporary))
            with suppress(OSError):  # Another command has installed the same copy meanwhile.
                built.rename(copy)
    return copy


def _install(layer: Layer, lines: list[str], folder: Path) -> Path:
    """Installs the deployed versions or, if one has no wheel for this Python, an earlier one."""
    limits = [f"{name}<={version.partition('+')[0]}" for name, version in layer["versions"].items()]
    command = [sys.executable, "-P", "-m", "pip", "install", "--quiet", "--no-user", "--no-input"]
    command += ["--only-binary=:all:", f"--target={folder / 'layer' / 'python'}"]
    for option, content in (("requirement", lines), ("constraint", limits)):
        (folder / option).write_text("\n".join(content), encoding="utf-8")
        command.append(f"--{option}={folder / option}")
    result = subprocess.run(
        command,
        cwd=Path(layer["file"]).parent,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    if result.returncode != 0:
        raise LabError(
            f"pip could not install {layer['file']} for {local_runtime()} on {local_platform()}:\n"
            f"{result.stderr.strip()}\nTo run the function locally, every package needs a wheel "
            "for this machine. Try the function's version of Python, or another version of the "
            "package."
        )
    return folder / "layer"


def _warn_of_other_versions(function: FunctionConfig, layer: Layer, copy: Path) -> None:
    for package in metadata.distributions(path=[str(copy / "python")]):
        name = re.sub(r"[-_.]+", "-", package.name).lower()
        if (deployed := layer["versions"].get(name, package.version)) != package.version:
            text = (
                f"{function.name} runs with {name} {package.version}, because the deployed version "
                f"{deployed} cannot be installed for {local_runtime()} on {local_platform()}."
            )
            log.warning("warning: %s", printable(text))
