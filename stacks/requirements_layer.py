"""The layer with the packages of ``functions/<folder>/requirements.txt``."""

from __future__ import annotations

import json
import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import cast

from aws_cdk import Annotations, FileSystem, Stack, Stage
from aws_cdk import aws_lambda as lambda_
from aws_cdk import aws_s3_assets as assets

from stacks.constructs.bytecode import compile_layer, find_interpreter
from stacks.constructs.errors import BundleError
from stacks.constructs.function import LEFTOVERS, RUNTIME
from stacks.constructs.pip_install import remove_installer_files
from stacks.errors import SynthesisError
from stacks.requirements import Package, install_requirements
from stacks.stage import StageConfig

SITE_PACKAGES = f"python/lib/{RUNTIME.name}/site-packages"
"""The layer's folder for the function's own packages.

Lambda searches it before ``python``, where the shared layers are. If the layers used one folder,
Lambda would merge two versions of a package file by file.
"""
METADATA_TYPE = "shardlane:requirements"
"""Construct metadata from which the lab installs the same packages for the local Python."""


def add_requirements_layer(
    stack: Stack, stage: StageConfig, folder: str
) -> lambda_.LayerVersion | None:
    """Returns the layer that all functions of the folder share, or ``None`` if they need none.

    pip runs at every synthesis, because only pip knows all the files that the result depends on.
    """
    file = (stage.sources / "functions" / folder).resolve() / "requirements.txt"
    if not file.is_file():
        return None
    # This ID sorts after those of the shared layers. The CDK sorts a function's layers by ID, and
    # the package checks assume that the last one takes precedence.
    layer_id = f"Vendored-{folder}"
    if existing := stack.node.try_find_child(layer_id):
        return cast(lambda_.LayerVersion, existing)
    description = f"shardlane: the packages of functions/{folder}/requirements.txt"
    if not stack.bundling_required:
        placeholder = lambda_.Code.from_asset(str(file.parent), exclude=LEFTOVERS)
        return lambda_.LayerVersion(stack, layer_id, code=placeholder, description=description)

    # With `cdk synth --no-staging` the asset refers to this folder, so it must not be deleted.
    content = Path(cast(Stage, Stage.of(stack)).outdir).resolve() / "requirements-layers" / folder
    try:
        packages = _build_layer(stack, file, content, stage)
    except BundleError as error:
        raise SynthesisError(str(error)) from error
    if not packages:
        return None  # Lambda rejects an empty layer.
    # Pass a hash of the contents. Otherwise, the CDK would reuse the asset that an earlier app in
    # this process built from the same folder.
    code = lambda_.Code.from_asset(str(content), asset_hash=FileSystem.fingerprint(str(content)))
    layer = lambda_.LayerVersion(stack, layer_id, code=code, description=description)
    _describe_for_lab(layer, file, packages)
    return layer


def _build_layer(stack: Stack, file: Path, content: Path, stage: StageConfig) -> dict[str, Package]:
    if content.exists():
        shutil.rmtree(content)
    warn = partial(Annotations.of(stack).add_warning_v2, "shardlane:excluded-requirements")
    packages = install_requirements(
        file, content / SITE_PACKAGES, stage.settings.architecture, warn
    )
    remove_installer_files(content / SITE_PACKAGES)
    if packages and stage.settings.bytecode:
        interpreter = find_interpreter(RUNTIME.name)
        # Ignore compilation errors, because a package can contain templates that are not valid
        # Python. The other files are still compiled.
        with suppress(BundleError):
            compile_layer(content / "python", interpreter)
    for path in content.rglob("*"):
        # Make the path readable despite the local umask, because Lambda runs as another user.
        path.chmod(0o755 if path.stat().st_mode & 0o100 else 0o644)
    return packages


def _describe_for_lab(
    layer: lambda_.LayerVersion, file: Path, packages: dict[str, Package]
) -> None:
    asset = cast(assets.Asset, layer.node.find_child("Code"))
    description = {
        "file": str(file),
        "asset_path": asset.asset_path,
        "asset_hash": asset.asset_hash,
        "requirements": sorted(
            filter(None, (package.requirement for package in packages.values()))
        ),
        "versions": {name: package.version for name, package in sorted(packages.items())},
    }
    layer.node.add_metadata(METADATA_TYPE, json.dumps(description))
