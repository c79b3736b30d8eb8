"""Selects the worker's container image, which the CDK builds or ECS pulls from a registry."""

from __future__ import annotations

import re
from pathlib import Path, PurePosixPath

from aws_cdk import Annotations, Stack, SymlinkFollowMode
from aws_cdk import aws_ecr as ecr
from aws_cdk import aws_ecr_assets as ecr_assets
from aws_cdk import aws_ecs as ecs
from constructs import Construct

from stacks.constructs.function import LEFTOVERS
from stacks.errors import SettingsError
from stacks.settings import BUILT, StageSettings

_DOCKERFILE = "deploy/Dockerfile"
_REQUIREMENTS = "requirements.txt"
_BUILD_INPUTS = [
    _DOCKERFILE,
    "pyproject.toml",
    "README.md",
    "LICENSE",
    "layers/shardlane/python/shardlane",
    "cli/shardlane_cli",
    "stacks/constructs",
]
"""The paths that a build uses, besides the handler's folder."""
_ECR = re.compile(
    r"(?P<account>\d{12})\.dkr\.ecr\.(?P<region>[a-z0-9-]+)\.amazonaws\.com(\.cn)?/"
    r"(?P<name>[a-z0-9._/-]+)(:(?P<tag>[A-Za-z0-9._-]+))?(@(?P<digest>sha256:[0-9a-f]{64}))?"
)
_INCLUDED_FILE = re.compile(r"(?m)^\s*(?:-[rc]|--requirement|--constraint)[\s='\"]*([^\s'\"]+)")
_URL_PASSWORD = re.compile(r"https?://(?:[^\s/?#:]*:)?([^\s/?]+)@")
"""Matches the password in a URL, or else its user name, which some indexes use for a token."""
_INDEX_FILES = ("requirements*", "pip.conf", "Pipfile*", "*.toml", "*.lock", ".env")
"""The files of packaging tools that can name an index, although the build does not read them."""
_VARIABLE = re.compile(r"\$\{\w+\}")
_OWN_IMAGE = "For a private index, build your own image, and set worker.image to its URI."


def select_image(scope: Construct, settings: StageSettings, sources: Path) -> ecs.ContainerImage:
    """Returns the image that ``worker.image`` names. Raises ``SettingsError``.

    The CDK builds a ``built`` image during deployment, so synthesis does not need Docker.
    """
    worker = settings.worker
    if worker.image != BUILT:
        return _pulled_image(scope, worker.image or "")
    # Set the platform, because the default is that of the machine that deploys.
    arm64 = settings.architecture == "arm64"
    platform = ecr_assets.Platform.LINUX_ARM64 if arm64 else ecr_assets.Platform.LINUX_AMD64
    if worker.folder is None:
        # Pass no build argument, because the owner may have changed the Dockerfile's default.
        return ecs.ContainerImage.from_asset(
            str(sources),
            file=_DOCKERFILE,
            platform=platform,
            exclude=["*", "!deploy", "!layers", "!cli", "!stacks", "!examples",
                     "!pyproject.toml", "!README.md", "!LICENSE", "**/__pycache__",
                     "deploy/terraform", "examples/terraform", "examples/sam"],
        )  # fmt: skip
    folder = str(PurePosixPath(worker.folder))
    _check_folder(scope, sources / folder, worker.handler)
    _check_passwords(scope, sources / folder)
    build_args = {"HANDLERS": folder}
    if (sources / folder / _REQUIREMENTS).is_file():
        build_args["REQUIREMENTS"] = _REQUIREMENTS
    return ecs.ContainerImage.from_asset(
        str(sources),
        file=_DOCKERFILE,
        platform=platform,
        build_args=build_args,
        exclude=["*", *(f"!{path}" for path in (*_BUILD_INPUTS, folder)), *LEFTOVERS],
        # A link to another folder of the repository would have no target in the image.
        follow_symlinks=SymlinkFollowMode.ALWAYS,
    )


def _pulled_image(scope: Construct, uri: str) -> ecs.ContainerImage:
    """Returns the image at ``uri``. For a private ECR image, the task gets access to pull it."""
    match = _ECR.fullmatch(uri)
    if match is None:
        return ecs.ContainerImage.from_registry(uri)
    repository = ecr.Repository.from_repository_attributes(
        scope,
        "Repository",
        repository_name=match["name"],
        repository_arn=(
            f"arn:{Stack.of(scope).partition}:ecr:{match['region']}:{match['account']}"
            f":repository/{match['name']}"
        ),
    )
    return ecs.ContainerImage.from_ecr_repository(repository, match["digest"] or match["tag"])


def _check_folder(scope: Construct, folder: Path, handler: str) -> None:
    """Rejects a missing folder. A missing module is only a warning, because a package in
    ``requirements.txt`` can provide it."""
    if not folder.is_dir():
        raise SettingsError(f"worker.folder must name an existing folder, but {folder} is not one")
    module = handler.partition(":")[0].replace(".", "/")
    if not any((folder / name).is_file() for name in (f"{module}.py", f"{module}/__init__.py")):
        Annotations.of(scope).add_warning_v2(
            "shardlane:worker-handler",
            f"worker.handler is {handler}, but worker.folder has no {module}.py. Unless a package "
            f"in {_REQUIREMENTS} provides that module, the tasks exit when they start.",
        )


def _check_passwords(scope: Construct, folder: Path) -> None:
    """Rejects a password that the image would contain, and warns of one that the build lacks."""
    installed = _find_included_files(folder / _REQUIREMENTS, set())
    others = {path for pattern in _INDEX_FILES for path in folder.glob(pattern) if path.is_file()}
    for file in sorted(installed | others):
        text = _read_text(file)
        if not all(map(_VARIABLE.fullmatch, _URL_PASSWORD.findall(text))):
            raise SettingsError(
                f"{file} must not have a password in a URL, because the worker's image would "
                f"contain it. {_OWN_IMAGE}"
            )
        if file in installed and (variable := _VARIABLE.search(text)):
            Annotations.of(scope).add_warning_v2(
                "shardlane:worker-index",
                f"The build of the worker's image does not receive {variable[0]}, which "
                f"{file.name} uses, so pip fails or uses another index. {_OWN_IMAGE}",
            )


def _find_included_files(file: Path, found: set[Path]) -> set[Path]:
    """Adds a requirements file and the files that it includes to ``found``, and returns that."""
    if file.is_file() and file.resolve() not in found:
        found.add(file.resolve())
        for name in _INCLUDED_FILE.findall(_read_text(file)):
            _find_included_files(file.parent / name, found)
    return found


def _read_text(file: Path) -> str:
    """Returns the file's text. Of UTF-16, which pip accepts, it keeps the ASCII characters."""
    return file.read_bytes().replace(b"\0", b"").decode("utf-8-sig", errors="ignore")
