"""A Lambda layer built from the packages installed in the current Python environment."""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Iterable
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import cast

from aws_cdk import Stage
from aws_cdk import aws_lambda as lambda_
from constructs import Construct

from .bytecode import compile_layer, find_interpreter
from .errors import BundleError
from .package_checks import BytecodeCheck
from .pip_install import COMPILED_SUFFIXES, INSTALLER_NOTES

POWERTOOLS = "aws-lambda-powertools"
MIN_PYTHON_MINOR = 11

Files = dict[Path, Path]
"""Maps a path below the layer's ``python`` folder to the installed file."""


class ShardlaneLayer(lambda_.LayerVersion):
    """A Lambda layer that contains shardlane and Powertools for AWS Lambda.

    The packages are copied from the Python environment that runs the CDK app, so you deploy the
    versions that you tested. Synthesis needs no Docker, pip or network access. The layer is pure
    Python and works on both architectures with Python 3.11 or later. It includes each package's
    license.

    Args:
        scope: The parent construct.
        construct_id: The ID of the construct.
        with_powertools: Set to `False` if the function already has Powertools. The layer never
            contains Powertools' optional dependencies, such as Pydantic or the X-Ray SDK.
        bytecode_for: The function's runtime. The layer then includes bytecode for it, which
            shortens cold starts. That version of Python must run the app or be on the `PATH`, for
            example as `python3.13`. Another runtime ignores the bytecode, and synthesis warns.

    Raises:
        RuntimeError: A package or the Python of `bytecode_for` is not installed, or a package's
            files cannot be copied to Lambda.
        ValueError: `bytecode_for` is not a Python runtime.

    Example:
        ```python
        function.add_layers(ShardlaneLayer(stack, "Shardlane"))
        ```
    """

    def __init__(
        self,
        scope: Construct,
        construct_id: str,
        *,
        with_powertools: bool = True,
        bytecode_for: lambda_.Runtime | None = None,
    ) -> None:
        if not isinstance(bytecode_for, lambda_.Runtime | None):
            raise ValueError(f"bytecode_for must be an aws_lambda.Runtime, got {bytecode_for!r}")
        interpreter = find_interpreter(bytecode_for.name) if bytecode_for else None
        files = _shardlane_files() | (_distribution_files(POWERTOOLS) if with_powertools else {})
        # With `cdk synth --no-staging` the asset refers to this folder, so it must not be deleted.
        name = "shardlane-powertools-layer" if with_powertools else "shardlane-layer"
        name += f"-{bytecode_for.name}" if bytecode_for else ""
        folder = Path(cast(Stage, Stage.of(scope)).outdir).resolve() / name
        _copy(files, folder / "python")
        if interpreter is not None:
            compile_layer(folder / "python", interpreter)
        super().__init__(
            scope,
            construct_id,
            code=lambda_.Code.from_asset(str(folder)),
            compatible_runtimes=_released_runtimes(),
            description="shardlane: Kinesis batches by partition key",
        )
        if bytecode_for:
            resource = cast(lambda_.CfnLayerVersion, self.node.default_child)
            self.node.add_validation(BytecodeCheck(resource, bytecode_for.name))

    @property
    def compatible_runtimes(self) -> list[lambda_.Runtime]:
        """Python 3.11 and later, including a preview runtime that your app has created."""
        # The CDK reads this when a function adds the layer. Never create a Runtime here: it would
        # join Runtime.ALL, from which cdk-nag takes the latest version for the whole app.
        return _select_supported_runtimes(lambda_.Runtime.ALL)


def _shardlane_files() -> Files:
    """Returns the source files and the license of the shardlane package.

    They are found on the import path, because an editable installation does not list its source
    files. The package has its own copy of the license, because a clone has no installation
    metadata.
    """
    spec = find_spec("shardlane")
    if spec is None or spec.origin is None:
        raise _not_installed_error("shardlane")
    package = Path(spec.origin).parent
    sources = [*package.rglob("*.py"), *package.glob("py.typed"), *package.glob("LICENSE")]
    return {path.relative_to(package.parent): path for path in sources}


def _distribution_files(name: str) -> Files:
    """Returns the files of a distribution and of its required dependencies, with their licenses."""
    try:
        distribution = metadata.distribution(name)
    except metadata.PackageNotFoundError:
        raise _not_installed_error(name) from None
    files = {
        Path(path): Path(path.locate())
        for path in distribution.files or ()
        if _is_portable(Path(path))
    }
    suffixes = {suffix for path in files for suffix in path.suffixes}
    if ".py" not in suffixes or suffixes & COMPILED_SUFFIXES:
        raise BundleError(
            f"ShardlaneLayer cannot copy {name} because it was not installed from a pure Python "
            "wheel. Reinstall it, or pass with_powertools=False and provide Powertools separately."
        )
    for requirement in distribution.requires or ():
        if not re.search(r";.*\bextra\b", requirement):
            files |= _distribution_files(re.split(r"[^\w.-]", requirement, maxsplit=1)[0])
    return files


def _is_portable(path: Path) -> bool:
    """Returns whether an installed file belongs in the layer.

    Scripts, bytecode and installer records do not, because they differ between machines.
    """
    return (
        not path.is_absolute()
        and path.parts[0] not in ("..", "bin")
        and path.suffix != ".pyc"
        and path.name not in INSTALLER_NOTES
    )


def _not_installed_error(name: str) -> BundleError:
    return BundleError(
        f"ShardlaneLayer requires {name}, which is not installed for {sys.executable}"
    )


def _copy(files: Files, target: Path) -> None:
    if target.exists():
        shutil.rmtree(target)
    for relative, source in files.items():
        path = target / relative
        path.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, path)
        # Make the file readable despite the local umask, because Lambda runs as another user.
        path.chmod(0o644)


def _released_runtimes() -> list[lambda_.Runtime]:
    """Returns the supported Python runtimes for which the CDK has a constant.

    The template lists only these, because Lambda rejects a runtime that it does not know.
    """
    names = (name for name in dir(lambda_.Runtime) if re.fullmatch(r"PYTHON_3_\d+", name))
    return _select_supported_runtimes(getattr(lambda_.Runtime, name) for name in names)


def _select_supported_runtimes(runtimes: Iterable[lambda_.Runtime]) -> list[lambda_.Runtime]:
    return [
        runtime
        for runtime in runtimes
        if (match := re.fullmatch(r"python3\.(\d+)", runtime.name))
        and int(match[1]) >= MIN_PYTHON_MINOR
    ]
