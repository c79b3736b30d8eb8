"""Produces the stacks of a CDK app, by synthesizing it or from its cloud assembly."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shardlane_cli.common.files import InputError, read_json
from shardlane_lab.errors import AssemblyError, TemplateError


def synthesize(app: Path, outdir: Path, context: Mapping[str, Any] | None = None) -> Path:
    """Runs the app of the folder ``app`` (the one with ``cdk.json``) and returns ``outdir``.

    ``context`` goes over that of ``cdk.json``, as ``-c`` does. Raises ``AssemblyError``.
    """
    config = _config(app)
    if shutil.which("node") is None:
        raise AssemblyError(
            "the AWS CDK needs Node.js 22 or later, and `node` is not on the PATH: install it"
        )
    environment = os.environ | {
        "CDK_OUTDIR": str(outdir.resolve()),
        "CDK_CONTEXT_JSON": json.dumps({**config.get("context", {}), **(context or {})}),
        "CDK_VALIDATION": "false",  # takes 7 s of CPU; `cdk deploy` still looks for mistakes
    }
    with _locked(outdir):
        done = subprocess.run(
            _command(config["app"]),
            cwd=app,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
    if done.returncode != 0:
        raise AssemblyError(f"{app}: `{config['app']}` failed:\n{done.stderr.strip()}")
    return outdir


@contextmanager
def _locked(outdir: Path) -> Iterator[None]:
    """Waits for other commands, because the CDK bundles each asset in a fixed temporary folder."""
    outdir.mkdir(parents=True, exist_ok=True)
    with (outdir / ".shardlane.lock").open("w") as lock:
        if sys.platform != "win32":
            import fcntl

            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _config(app: Path) -> dict[str, Any]:
    path = app / "cdk.json"
    if not path.is_file():
        raise AssemblyError(
            f"{app.resolve()} has no cdk.json. Pass the folder of a CDK app with --app. "
            "AWS SAM, Serverless Framework and plain CloudFormation projects are not supported."
        )
    config = read_json(path)
    if not isinstance(config, dict) or not isinstance(config.get("app"), str):
        raise AssemblyError(f'{path}: "app" must be the command that runs the app')
    if not isinstance(config.get("context", {}), dict):
        raise AssemblyError(f'{path}: "context" must be an object, got {config["context"]!r}')
    return config


def _command(app_command: str) -> list[str]:
    """The app's command; a plain ``python`` is the interpreter that runs the lab, which has the
    CDK installed even where no virtual environment is active."""
    words = shlex.split(app_command)
    if words and words[0] in ("python", "python3", ".venv/bin/python"):
        words[0] = sys.executable
    return words


@dataclass(frozen=True, slots=True)
class Stack:
    """One stack as CloudFormation would get it."""

    name: str
    template: Mapping[str, Any]
    assets: Mapping[str, Path]
    """Object key (the template's ``S3Key``) to the asset's folder or file."""
    folder: Path = Path()
    """The cloud assembly that contains the stack."""

    @property
    def resources(self) -> Mapping[str, Mapping[str, Any]]:
        resources: Mapping[str, Mapping[str, Any]] = self.template.get("Resources", {})
        return resources


def read_stacks(folder: Path) -> tuple[Stack, ...]:
    """In the manifest's order. Raises ``TemplateError`` if ``folder`` holds no assembly."""
    manifest = _read(folder / "manifest.json")
    stacks = [
        _stack(folder, artifact_id, artifact["properties"])
        for artifact_id, artifact in manifest.get("artifacts", {}).items()
        if artifact.get("type") == "aws:cloudformation:stack"
    ]
    if not stacks:
        raise TemplateError(f"{folder / 'manifest.json'} lists no stacks")
    return tuple(stacks)


def synthesis_warnings(folder: Path, warning_id: str) -> Iterator[str]:
    """Yields the warnings with this ID that the app has not acknowledged."""
    for artifact in _read(folder / "manifest.json").get("artifacts", {}).values():
        metadata = artifact.get("metadata", {})
        if (file := artifact.get("additionalMetadataFile")) and (folder / file).is_file():
            metadata |= _read(folder / file)
        for path, entries in metadata.items():
            for entry in entries:
                if entry.get("type") == "aws:cdk:warning" and warning_id in str(entry.get("data")):
                    yield f"{path.lstrip('/')}: {entry['data']}"


def _stack(folder: Path, artifact_id: str, properties: Mapping[str, Any]) -> Stack:
    return Stack(
        name=properties.get("stackName", artifact_id),
        template=_read(folder / properties["templateFile"]),
        assets=_assets(folder, artifact_id),
        folder=folder,
    )


def _assets(folder: Path, artifact_id: str) -> dict[str, Path]:
    path = folder / f"{artifact_id}.assets.json"
    if not path.is_file():
        return {}
    return {
        destination["objectKey"]: folder / asset["source"]["path"]
        for asset in _read(path).get("files", {}).values()
        for destination in asset.get("destinations", {}).values()
        if "path" in asset.get("source", {})
    }


def _read(path: Path) -> dict[str, Any]:
    if not path.is_file():
        raise TemplateError(
            f"{path} is missing: {path.parent} is not a cloud assembly. Run "
            "`npx aws-cdk@latest synth` first."
        )
    try:
        values = read_json(path)
    except InputError as error:
        raise TemplateError(str(error)) from error
    if not isinstance(values, dict):
        raise TemplateError(f"{path} must contain a JSON object, got {type(values).__name__}")
    return values
