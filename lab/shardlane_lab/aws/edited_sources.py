"""Finds a source file that changed after a cloud assembly was synthesized.

An assembly does not record its sources, so this module looks in the folder of the CDK app.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from shardlane_lab.aws.asset_files import asset_files

_CODE_SUFFIXES = (".py", ".ts")
_GENERATED_FOLDERS = ("node_modules", "__pycache__")
_GENERATED_MARKERS = {"pyvenv.cfg", "cdk.out"}
"""A folder with one of these files is a virtual environment or a cloud assembly."""


def edited_source(assembly: Path, assets: Iterable[Path]) -> Path | None:
    """Returns a file of the app that is newer than ``assembly``, if there is one.

    It considers code other than tests, ``cdk.json``, and files named like one in ``assets``.
    """
    folders = (*assembly.resolve().parents, Path.cwd())
    app = next((folder for folder in folders if (folder / "cdk.json").is_file()), None)
    if app is None:
        return None
    synthesized_ns = (assembly / "manifest.json").stat().st_mtime_ns
    deployed_names = {"cdk.json", *(path.name for asset in assets for path in asset_files(asset))}
    for path in _list_files(app, assembly.resolve()):
        is_test = path.name.startswith("test_") or path.name == "conftest.py"
        if not is_test and (path.name in deployed_names or path.suffix in _CODE_SUFFIXES):
            with suppress(OSError):  # It is a broken link, or an editor has just replaced it.
                if path.stat().st_mtime_ns > synthesized_ns:
                    return path
    return None


def _list_files(app: Path, assembly: Path) -> Iterator[Path]:
    for folder, subfolders, names in os.walk(app):
        if Path(folder) == assembly or (Path(folder) != app and _GENERATED_MARKERS & {*names}):
            subfolders.clear()
            continue
        subfolders[:] = sorted(
            name for name in subfolders if name[0] != "." and name not in _GENERATED_FOLDERS
        )
        yield from (Path(folder, name) for name in sorted(names))
