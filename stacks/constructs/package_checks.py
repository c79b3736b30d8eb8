"""Checks at synthesis that a function's code and layers suit Lambda, its runtime and shardlane.

The checks are validations, which run after all aspects. Resolving a function's layers any earlier
would freeze the list, and a layer that an aspect adds later would be missing from the template.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import cast

import jsii
from aws_cdk import Annotations, AssetStaging, Stack, Stage, Token
from aws_cdk import aws_lambda as lambda_
from constructs import Construct, IConstruct, IValidation

from .extension_modules import foreign_modules
from .wheels import Wheel, installed_wheels, package_sizes

_UV_MACHINES = {"x86_64": "x86_64", "arm64": "aarch64"}
_AMAZON_LINUX_2 = ("python3.8", "python3.9", "python3.10", "python3.11")
MIN_POWERTOOLS = (3, 37)
MAX_UNZIPPED_BYTES = 262_144_000


def add_package_check(function: lambda_.IFunction) -> None:
    """Adds an ``ExtensionCheck`` to a function that the app defines, unless it has one."""
    if isinstance(function, lambda_.Function) and not function.node.try_find_child("PackageCheck"):
        Construct(function, "PackageCheck").node.add_validation(ExtensionCheck(function))


@jsii.implements(IValidation)
class ExtensionCheck:
    """Checks at synthesis that the packages in a function's code and layers can run on Lambda.

    It warns about compiled modules that the runtime cannot load and about an outdated Powertools.
    It reports an error if the function exceeds Lambda's size limit. Only code and layers that come
    from local files are checked.
    """

    def __init__(self, function: lambda_.IFunction) -> None:
        self._function = function

    def validate(self) -> list[str]:
        resource = self._function.node.default_child
        if not isinstance(resource, lambda_.CfnFunction):
            return []
        runtime = str(resource.runtime)
        architecture = str((Stack.of(resource).resolve(resource.architectures) or ["x86_64"])[0])
        if not re.fullmatch(r"python3\.\d+", runtime) or architecture not in _UV_MACHINES:
            return []
        assets, warn = _find_assets(resource), Annotations.of(self._function).add_warning_v2
        wheels = [wheel for asset in assets for wheel in installed_wheels(asset, runtime)]
        foreign = foreign_modules(assets, runtime, architecture)
        if problem := _describe_foreign(foreign) or _describe_glibc(wheels, runtime):
            warn("shardlane:extension-module", _extension_warning(problem, runtime, architecture))
        if text := _powertools_warning(wheels):
            warn("shardlane:old-powertools", text)
        if text := _size_error(resource, assets):
            if "SHARDLANE_LAB_SYNTHESIS" not in os.environ:  # The lab has no size limit.
                return [text]
            warn("shardlane:function-size", text)
        return []


@jsii.implements(IValidation)
class BytecodeCheck:
    """Checks that a layer's bytecode was compiled for the runtime of each function that uses it."""

    def __init__(self, layer: lambda_.CfnLayerVersion, runtime: str) -> None:
        self._layer = layer
        self._runtime = runtime

    def validate(self) -> list[str]:
        for function in _list_stage_constructs(self._layer):
            if (
                isinstance(function, lambda_.CfnFunction)
                and function.runtime != self._runtime
                and not Token.is_unresolved(function.runtime)
                and _uses_layer(function, self._layer)
            ):
                Annotations.of(cast(IConstruct, function.node.scope)).add_warning_v2(
                    "shardlane:unused-bytecode",
                    f"bytecode_for is {self._runtime}, but the function uses {function.runtime}, "
                    "which ignores that bytecode. Pass the function's runtime, whose Python must "
                    "be installed on this machine, or omit bytecode_for.",
                )
        return []


def _size_error(function: lambda_.CfnFunction, assets: list[Path]) -> str | None:
    """Returns an error message if the function and its layers exceed Lambda's size limit.

    Counts only the assets in the cloud assembly. If the CDK skips bundling or staging, an asset is
    its source folder, which can contain files that are never deployed.
    """
    outdir = Path(cast(Stage, Stage.of(function)).asset_outdir).resolve()
    staged_assets = {asset for asset in assets if asset.resolve().is_relative_to(outdir)}
    sizes = sum(map(package_sizes, staged_assets), Counter[str]())
    if sizes.total() <= MAX_UNZIPPED_BYTES:
        return None
    largest = ", ".join(f"{name} ({size / 2**20:.0f} MB)" for name, size in sizes.most_common(3))
    return (
        f"The function and its layers have {sizes.total():,} bytes unzipped, but Lambda allows "
        f"{MAX_UNZIPPED_BYTES:,} (250 MB). The largest packages are {largest}. Remove or replace "
        "a package before you deploy."
    )


def _describe_foreign(foreign: dict[str, str]) -> str | None:
    if not foreign:
        return None
    file, built_for = next(iter(foreign.items()))
    others = f" ({len(foreign)} modules are affected)" if len(foreign) > 1 else ""
    return f"{file} was built for {built_for}{others}. Its import will fail on AWS."


def _describe_glibc(wheels: list[Wheel], runtime: str) -> str | None:
    runtime_minor = 26 if runtime in _AMAZON_LINUX_2 else 34
    for name, version, required_minor in wheels:
        if required_minor > runtime_minor:
            return (
                f"{name} {version} was built for glibc 2.{required_minor}, and that runtime has "
                f"2.{runtime_minor}. Its import can fail on AWS."
            )
    return None


def is_old_powertools(version: str) -> bool:
    """Returns whether this version of Powertools is older than shardlane requires."""
    return tuple(map(int, re.findall(r"\d+", version)[:2])) < MIN_POWERTOOLS


def _powertools_warning(wheels: list[Wheel]) -> str | None:
    version = next(
        (wheel.version for wheel in wheels if wheel.name == "aws_lambda_powertools"), None
    )
    if version is None or not is_old_powertools(version):
        return None
    return (
        f"The function's code or layers provide Powertools {version}, but shardlane requires "
        f"{'.'.join(map(str, MIN_POWERTOOLS))} or later. Upgrade that copy, or remove it and use "
        "the one in ShardlaneLayer."
    )


def _extension_warning(problem: str, runtime: str, architecture: str) -> str:
    glibc = "2_17" if runtime in _AMAZON_LINUX_2 else "2_34"
    return (
        f"The function uses {runtime} on {architecture}, but {problem} Before you deploy, install "
        "the packages into an empty folder with `uv pip install --target FOLDER -r "
        f"requirements.txt --only-binary :all: --python-version {runtime.removeprefix('python')} "
        f"--python-platform {_UV_MACHINES[architecture]}-manylinux_{glibc}`."
    )


def _list_stage_constructs(construct: IConstruct) -> Sequence[IConstruct]:
    """Returns all constructs of the stage, because a layer can be in another stack."""
    return cast(Stage, Stage.of(construct)).node.find_all()


def _find_assets(function: lambda_.CfnFunction) -> list[Path]:
    """Returns the staged folders and archives of the function's code and layers, in the order in
    which they take precedence: the code, and then the layers from last to first."""
    constructs, stack = _list_stage_constructs(function), Stack.of(function)
    layers = [
        construct
        for construct in constructs
        if isinstance(construct, lambda_.CfnLayerVersion) and _uses_layer(function, construct)
    ]
    layers.sort(key=lambda layer: -stack.resolve(function.layers).index(stack.resolve(layer.ref)))
    locations = str(
        [
            stack.resolve(function.code),
            *(Stack.of(layer).resolve(layer.content) for layer in layers),
        ]
    )
    assets = [
        construct
        for construct in constructs
        if isinstance(construct, AssetStaging) and construct.asset_hash in locations
    ]
    assets.sort(key=lambda asset: locations.index(asset.asset_hash))
    return [Path(asset.absolute_staged_path) for asset in assets]


def _uses_layer(function: lambda_.CfnFunction, layer: lambda_.CfnLayerVersion) -> bool:
    stack, owner = Stack.of(function), Stack.of(layer)
    reference = stack.resolve(layer.ref)
    # Rule out a layer of another stack that this stack does not use. Its reference resolves to a
    # plain logical ID, which could match an unrelated resource in this stack.
    if owner.node.addr != stack.node.addr and reference == owner.resolve(layer.ref):
        return False
    return reference in (stack.resolve(function.layers) or ())
