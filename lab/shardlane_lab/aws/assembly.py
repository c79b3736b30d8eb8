"""Produces the stacks of a CDK app, by synthesizing it or from its cloud assembly."""

from __future__ import annotations

import json
import logging
import os
import re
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
from shardlane_cli.common.text import printable
from shardlane_cli.lint.cloud_assembly import map_asset_files
from shardlane_lab.errors import AssemblyError, TemplateError
from shardlane_lab.kinesis.account import LOCAL_ACCOUNT, LOCAL_REGION

MAX_VARIABLE_CHARACTERS = 30_000
"""Windows limits a variable to 32,767 characters, and Linux to 128 KiB."""
_USE_THE_CLI = (
    "If the app works with the CDK CLI, run `npx aws-cdk@latest synth` and pass --assembly cdk.out."
)
_PYTHON = re.compile(r"^\s*(?:python|python3|\.venv/bin/python)(?=\s|$)")

log = logging.getLogger(__name__)


def synthesize(app: Path, outdir: Path, context: Mapping[str, Any] | None = None) -> Path:
    """Runs the app of the folder ``app`` (the one with ``cdk.json``) and returns ``outdir``.

    As with the CDK CLI, ``context`` overrides that of ``cdk.json``, which overrides
    ``cdk.context.json``. The default account and Region are the local ones, unless the environment
    sets them. Raises ``AssemblyError``.
    """
    config = _read_config(app)
    values = {**_read_cached_context(app), **config.get("context", {}), **(context or {})}
    if shutil.which("node") is None:
        raise AssemblyError(
            "the AWS CDK needs Node.js 22 or later, and `node` is not on the PATH: install it"
        )
    environment = {
        "CDK_DEFAULT_ACCOUNT": LOCAL_ACCOUNT,
        "CDK_DEFAULT_REGION": LOCAL_REGION,
        **os.environ,
        "CDK_OUTDIR": str(outdir.resolve()),
        # Validation takes 7 s of CPU time, and `cdk deploy` still performs it.
        "CDK_VALIDATION": "false",
        # The constructs then only warn about a function that is too large for Lambda.
        "SHARDLANE_LAB_SYNTHESIS": "1",
    }
    with _lock_output(outdir):
        result = subprocess.run(
            _build_command(config["app"]),
            shell=True,  # `cdk init` writes a command with &&, and the CDK CLI uses a shell too.
            cwd=app,
            env=environment | _build_context_variables(values, outdir),
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
    if result.returncode != 0:
        output = "\n".join(filter(None, (result.stdout.strip(), result.stderr.strip())))
        raise AssemblyError(f"{app}: `{config['app']}` failed:\n{output}\n{_USE_THE_CLI}")
    return outdir


def read_context(app: Path) -> dict[str, Any]:
    """Returns the context in the app's ``cdk.json``. Raises ``AssemblyError``."""
    return dict(_read_config(app).get("context", {}))


def _read_cached_context(app: Path) -> dict[str, Any]:
    """Returns the values in ``cdk.context.json``. An invalid cache does not stop a local run."""
    path = app / "cdk.context.json"
    try:
        return _read(path) if path.is_file() else {}
    except TemplateError as error:
        log.warning("warning: the app runs without its cached context: %s", printable(str(error)))
        return {}


def _build_context_variables(context: Mapping[str, Any], outdir: Path) -> dict[str, str]:
    """Passes the context in a file if it is too large for an environment variable, as the CDK CLI
    does."""
    text = json.dumps(context)
    if len(text) <= MAX_VARIABLE_CHARACTERS:
        return {"CDK_CONTEXT_JSON": text}
    file = outdir.resolve() / "context-overflow.json"
    file.write_text(text, encoding="utf-8")
    return {"CDK_CONTEXT_JSON": "{}", "CONTEXT_OVERFLOW_LOCATION_ENV": str(file)}


@contextmanager
def _lock_output(outdir: Path) -> Iterator[None]:
    """Waits until no other command is writing to ``outdir``. The CDK bundles each asset in a fixed
    temporary folder, so concurrent runs would overwrite each other's files."""
    outdir.mkdir(parents=True, exist_ok=True)
    with (outdir / ".shardlane.lock").open("w") as lock:
        if sys.platform != "win32":
            import fcntl

            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _read_config(app: Path) -> dict[str, Any]:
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


def _build_command(app_command: str) -> str:
    """Replaces a plain ``python`` with the lab's interpreter.

    That interpreter has the CDK even if no virtual environment is active.
    """
    python = f'"{sys.executable}"' if sys.platform == "win32" else shlex.quote(sys.executable)
    return _PYTHON.sub(lambda _: python, app_command)


@dataclass(frozen=True, slots=True)
class Stack:
    """One synthesized stack, with its template and assets."""

    name: str
    template: Mapping[str, Any]
    assets: Mapping[str, Path]
    """Maps each object key (the template's ``S3Key``) to the asset's folder or file."""
    folder: Path = Path()
    """The cloud assembly that contains the stack."""
    parent: tuple[Stack, str] | None = None
    """For a nested stack, its parent and the logical ID of its resource there."""
    root_path: str = ""
    """The construct path of this stack or, if it is nested, of its top-level stack."""
    environment: str = ""
    """Where the stack is deployed, as ``aws://ACCOUNT/REGION``."""

    @property
    def resources(self) -> Mapping[str, Mapping[str, Any]]:
        resources: Mapping[str, Mapping[str, Any]] = self.template.get("Resources", {})
        return resources


def read_stacks(folder: Path) -> tuple[Stack, ...]:
    """Returns the top-level stacks. Raises ``TemplateError`` if ``folder`` has none."""
    manifest = _read(folder / "manifest.json")
    stacks = [
        _read_stack(folder, artifact_id, artifact)
        for artifact_id, artifact in manifest.get("artifacts", {}).items()
        if artifact.get("type") == "aws:cloudformation:stack"
    ]
    if not stacks:
        stages = " or ".join(f"--assembly {stage}" for stage in stage_folders(folder))
        advice = f"; to run a stage, pass {stages}" if stages else ""
        raise TemplateError(f"{folder / 'manifest.json'} lists no stacks{advice}")
    return tuple(stacks)


def has_stacks(folder: Path) -> bool:
    """Returns whether the assembly has a stack outside its stages."""
    artifacts = _read(folder / "manifest.json").get("artifacts", {}).values()
    return any(artifact.get("type") == "aws:cloudformation:stack" for artifact in artifacts)


def stage_folders(folder: Path) -> list[Path]:
    """Returns the cloud assembly of each ``Stage``, whose stacks ``read_stacks`` omits."""
    return [
        folder / artifact["properties"]["directoryName"]
        for artifact in _read(folder / "manifest.json").get("artifacts", {}).values()
        if artifact.get("type") == "cdk:cloud-assembly"
    ]


def all_stage_folders(folder: Path) -> list[Path]:
    """Returns the cloud assembly of each ``Stage``, at every depth."""
    stages = (stage for stage in stage_folders(folder) if (stage / "manifest.json").is_file())
    return [found for stage in stages for found in (stage, *all_stage_folders(stage))]


def missing_lookups(folder: Path) -> list[str]:
    """Returns the context keys that the app looked up, and that only an account can supply."""
    return [lookup["key"] for lookup in _read(folder / "manifest.json").get("missing", ())]


def synthesis_warnings(folder: Path, warning_id: str) -> Iterator[str]:
    """Yields the warnings with this ID that the app has not acknowledged."""
    for path, text in construct_metadata(folder, "aws:cdk:warning"):
        if warning_id in text:
            yield f"{path}: {text}"


def construct_metadata(folder: Path, kind: str) -> Iterator[tuple[str, str]]:
    """Yields the construct path and the data of each metadata entry of this type."""
    for artifact in _read(folder / "manifest.json").get("artifacts", {}).values():
        metadata = artifact.get("metadata", {})
        if (file := artifact.get("additionalMetadataFile")) and (folder / file).is_file():
            metadata |= _read(folder / file)
        for path, entries in metadata.items():
            for entry in entries:
                if entry.get("type") == kind:
                    yield path.lstrip("/"), str(entry.get("data"))


def _read_stack(folder: Path, artifact_id: str, artifact: Mapping[str, Any]) -> Stack:
    properties = artifact["properties"]
    return Stack(
        name=properties.get("stackName", artifact_id),
        template=_read(folder / properties["templateFile"]),
        assets=_read_assets(folder, artifact_id),
        folder=folder,
        root_path=artifact.get("displayName", artifact_id),
        environment=artifact.get("environment", ""),
    )


def _read_assets(folder: Path, artifact_id: str) -> dict[str, Path]:
    path = folder / f"{artifact_id}.assets.json"
    return map_asset_files(_read(path), folder) if path.is_file() else {}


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
