"""Lists the files of a function's code or layer."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

_IGNORED_FOLDERS = ("__pycache__", ".venv")


def asset_files(asset: Path) -> Iterator[Path]:
    """Yields each file, except cached bytecode and a virtual environment. With ``--watch``, an
    asset is its source folder, which can contain both."""
    for folder, subfolders, names in os.walk(asset):
        subfolders[:] = [name for name in subfolders if name not in _IGNORED_FOLDERS]
        yield from filter(Path.is_file, (Path(folder, name) for name in names))
