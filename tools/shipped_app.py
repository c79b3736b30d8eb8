"""Provides the app with its shipped settings, so that no check depends on edits of ``cdk.json``."""

from __future__ import annotations

import shutil
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
SHIPPED_CDK_JSON = ROOT / "tests" / "shipped_cdk.json"
COPIED = ("app.py", "shardlane_cdk.py", "stacks", "functions")
"""The paths that are copied instead of linked.

The app looks for ``cdk.json`` relative to the real path of its code. With symbolic links, it would
find the repository's ``cdk.json``, which the user may have edited.
"""
OMITTED = ("cdk.json", "cdk.out", "out", "__pycache__")


def copy_shipped_app(folder: Path) -> Path:
    """Copies the app into ``folder`` with the shipped ``cdk.json``, and returns ``folder``.

    The copy links to the rest of the clone, so the manual's commands also run in it.
    """
    folder.mkdir(exist_ok=True)
    for path in ROOT.iterdir():
        is_hidden = path.name.startswith(".") and path.name != ".venv"
        if path.name in COPIED:
            (shutil.copytree if path.is_dir() else shutil.copy)(path, folder / path.name)
        elif path.name not in OMITTED and not is_hidden:
            (folder / path.name).symlink_to(path)
    shutil.copy(SHIPPED_CDK_JSON, folder / "cdk.json")
    return folder
