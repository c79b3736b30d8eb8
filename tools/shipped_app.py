"""Provides the app as it is shipped, so that no check of the project depends on its owner's edits.

``tests/shipped`` has a copy of each file that the owner is invited to edit, under the same path.
So that no check runs the owner's tests, it also has ``template_tests.py``, which is the unedited
``test_order_latency_stack.py``, and a list of the regression test modules that use the app.
"""

from __future__ import annotations

import shutil
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
SHIPPED = ROOT / "tests" / "shipped"
COPIED = ("shardlane_cdk.py", "stacks", "functions/load", "functions/verification")
"""The paths that are copied instead of linked.

The app looks for ``cdk.json`` relative to the real path of its code. With symbolic links, it would
find the repository's ``cdk.json``, which the user may have edited.
"""
OMITTED = ("app.py", "cdk.json", "cdk.context.json", "cdk.out", "functions", "out", "__pycache__")


def copy_shipped_app(folder: Path) -> Path:
    """Copies the app into ``folder`` with the shipped files, and returns ``folder``.

    The copy links to the rest of the clone, so the manual's commands also run in it.
    """
    folder.mkdir(exist_ok=True)
    for name in COPIED:
        (shutil.copytree if (ROOT / name).is_dir() else shutil.copy)(ROOT / name, folder / name)
    for path in ROOT.iterdir():
        is_hidden = path.name.startswith(".") and path.name != ".venv"
        if path.name not in COPIED + OMITTED and not is_hidden:
            (folder / path.name).symlink_to(path)
    return shutil.copytree(SHIPPED, folder, dirs_exist_ok=True)
