"""Decides which packages of the lab's environment a function can import under ``invoke`` and
``up``. The others are hidden, so that an import which fails on AWS also fails locally."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from importlib import metadata
from pathlib import Path

from shardlane_lab.aws.local_python import local_runtime, unloadable_modules
from shardlane_lab.aws.missing_imports import RUNTIME_PACKAGES, search_path
from shardlane_lab.aws.sandbox import FunctionConfig, VisiblePackages

_RUNTIME_DISTRIBUTIONS = ("awslambdaric", "boto3", "pip", "tzdata")
"""The distributions that every function can use. ``tzdata`` stands in for Lambda's system time zone
database on a machine that has none."""
_BACKPORTS = ("backports.zstd", "importlib-metadata", "importlib-resources", "typing-extensions")
"""Backports of standard modules, which code written for a newer Python on AWS may need when the lab
runs an older one."""
_PATH_VARIABLES = ("AWS_LAMBDA_EXEC_WRAPPER", "PYTHONPATH")
_PACKAGE_LISTS = ("Pipfile", "pyproject.toml", "requirements.txt")


def hide_undeployed_packages(function: FunctionConfig, *, watch: bool = False) -> FunctionConfig:
    """Sets ``visible_packages``, unless the lab cannot tell what the function has on AWS."""
    version = tuple(map(int, re.findall(r"\d+", function.runtime)))
    roots = search_path(function)
    if (
        function.missing_layers
        or _may_be_unbundled(function, watch)
        or any(name in function.environment for name in _PATH_VARIABLES)
        or any(file for root in roots for file in root.glob("*.pth"))
        # Hide nothing from an older runtime: Python 3.12 and 3.13 removed standard modules, and any
        # of the lab's packages could supply their replacements.
        or version < min(sys.version_info[:2], (3, 13))
    ):
        return function
    names = [*_RUNTIME_DISTRIBUTIONS, *_find_conditional_requirements(roots)]
    if version < (3, 12):
        names.append("setuptools")  # Before 3.12, Python installed setuptools with pip.
    if function.runtime != local_runtime():
        names += _BACKPORTS
    if substitutes := set(_find_substituted_modules(roots)):
        providers = metadata.packages_distributions()
        names += [name for module in substitutes for name in providers.get(module, ()) if name]
    distributions = _collect_distributions(names)
    modules = {
        _get_top_level_name(str(file))
        for distribution in distributions.values()
        for file in distribution.files or ()
    }
    packages = VisiblePackages(sorted(modules | substitutes | RUNTIME_PACKAGES), [*distributions])
    return replace(function, visible_packages=packages)


def _may_be_unbundled(function: FunctionConfig, watch: bool) -> bool:
    """Whether synthesis may have skipped the installation of packages, as ``cdk ls`` does. The CDK
    then refers to an asset's source folder, which is otherwise expected only with ``watch``."""
    if any(not (layer / "python").is_dir() for layer in function.layer_folders):
        return True
    code = function.code_folder
    is_source = not watch and not code.name.startswith("asset.")
    return is_source and any((code / name).is_file() for name in _PACKAGE_LISTS)


def _find_substituted_modules(roots: Iterable[Path]) -> Iterator[str]:
    """Yields the deployed modules for which a sandbox may need the lab's copy. They are compiled
    for another Python, or are in a layer's ``site-packages``, which a sandbox does not search."""
    for root in roots:
        if root.name == "site-packages":
            yield from (_get_top_level_name(path.name) for path in root.iterdir())
        else:
            yield from map(_get_top_level_name, unloadable_modules([root]))


def _get_top_level_name(file: str) -> str:
    return re.split(r"[/.]", file)[0]


def _find_conditional_requirements(roots: Iterable[Path]) -> Iterator[str]:
    """Yields what the deployed packages require only on some Python versions or systems. A build
    for Lambda can lack a package that this machine needs."""
    for distribution in metadata.distributions(path=[str(root) for root in roots]):
        for name, marker in _read_requirements(distribution):
            if marker and ("extra" not in marker or "_version" in marker):
                yield name


def _collect_distributions(names: Iterable[str]) -> dict[str, metadata.Distribution]:
    """Returns the named distributions that are installed in the lab's environment, and all of their
    dependencies. Dependencies that only an extra requires are omitted."""
    distributions, pending = {}, list(names)
    while pending:
        with suppress(metadata.PackageNotFoundError):
            distribution = metadata.distribution(pending.pop())
            if distribution.name and distribution.name not in distributions:
                distributions[distribution.name] = distribution
                requirements = _read_requirements(distribution)
                pending += [name for name, marker in requirements if "extra" not in marker]
    return distributions


def _read_requirements(distribution: metadata.Distribution) -> Iterator[tuple[str, str]]:
    """Yields the name and the environment marker of each requirement."""
    with suppress(OSError, ValueError):  # Lambda runs a package whose metadata is unreadable.
        for requirement in distribution.requires or ():
            if match := re.match(r"[\w.-]+", requirement):
                yield match[0], requirement.partition(";")[2]
