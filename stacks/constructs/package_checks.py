"""Warns at synthesis when a function's code or layers were built for another runtime.

The checks are validations, which run after all aspects. Resolving a function's layers any earlier
would freeze the list, and a layer that an aspect adds later would be missing from the template.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import cast

import jsii
from aws_cdk import Annotations, AssetStaging, Stack, Stage, Token
from aws_cdk import aws_lambda as lambda_
from constructs import IConstruct, IValidation

from .extension_modules import foreign_modules

_UV_MACHINES = {"x86_64": "x86_64", "arm64": "aarch64"}
_AMAZON_LINUX_2 = ("python3.8", "python3.9", "python3.10", "python3.11")


@jsii.implements(IValidation)
class ExtensionCheck:
    """Checks the compiled modules in the local code and layers of a function."""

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
        if foreign := foreign_modules(_assets_of(resource), runtime, architecture):
            text = _extension_warning(foreign, runtime, architecture)
            Annotations.of(self._function).add_warning_v2("shardlane:extension-module", text)
        return []


@jsii.implements(IValidation)
class BytecodeCheck:
    """Checks that the functions which use a layer have the runtime of its bytecode."""

    def __init__(self, layer: lambda_.CfnLayerVersion, runtime: str) -> None:
        self._layer = layer
        self._runtime = runtime

    def validate(self) -> list[str]:
        for function in _constructs_near(self._layer):
            if (
                isinstance(function, lambda_.CfnFunction)
                and function.runtime != self._runtime
                and not Token.is_unresolved(function.runtime)
                and _uses(function, self._layer)
            ):
                Annotations.of(cast(IConstruct, function.node.scope)).add_warning_v2(
                    "shardlane:unused-bytecode",
                    f"bytecode_for is {self._runtime}, but the function uses {function.runtime}, "
                    "which ignores that bytecode. Pass the function's runtime, whose Python must "
                    "be installed on this machine, or omit bytecode_for.",
                )
        return []


def _extension_warning(foreign: dict[str, str], runtime: str, architecture: str) -> str:
    file, built_for = next(iter(foreign.items()))
    others = f" ({len(foreign)} modules are affected)" if len(foreign) > 1 else ""
    glibc = "2_17" if runtime in _AMAZON_LINUX_2 else "2_34"
    return (
        f"The function uses {runtime} on {architecture}, but {file} was built for "
        f"{built_for}{others}. Its import will fail on AWS. Before you deploy, install the "
        "packages into an empty folder with `uv pip install --target FOLDER -r requirements.txt "
        f"--only-binary :all: --python-version {runtime.removeprefix('python')} "
        f"--python-platform {_UV_MACHINES[architecture]}-manylinux_{glibc}`."
    )


def _constructs_near(construct: IConstruct) -> Sequence[IConstruct]:
    """Returns all constructs of the stage, because a layer can be in another stack."""
    return cast(Stage, Stage.of(construct)).node.find_all()


def _assets_of(function: lambda_.CfnFunction) -> Iterator[Path]:
    """Yields the staged folders and archives of the function's code and layers."""
    constructs = _constructs_near(function)
    locations = str(Stack.of(function).resolve(function.code))
    for layer in constructs:
        if isinstance(layer, lambda_.CfnLayerVersion) and _uses(function, layer):
            locations += str(Stack.of(layer).resolve(layer.content))
    for staging in constructs:
        if isinstance(staging, AssetStaging) and staging.asset_hash in locations:
            yield Path(staging.absolute_staged_path)


def _uses(function: lambda_.CfnFunction, layer: lambda_.CfnLayerVersion) -> bool:
    stack, owner = Stack.of(function), Stack.of(layer)
    reference = stack.resolve(layer.ref)
    # An unused layer of another stack resolves to its logical ID, which this stack can also have.
    if owner.node.addr != stack.node.addr and reference == owner.resolve(layer.ref):
        return False
    return reference in (stack.resolve(function.layers) or ())
