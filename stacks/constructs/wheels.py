"""Reads which Python packages are installed in a function's code or layer."""

from __future__ import annotations

import re
import zipfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

_WHEEL_FILE = re.compile(
    r"(?:python/(?:lib/(?P<runtime>python3\.\d+)/site-packages/)?)?"
    r"(?P<name>[^/-]+)-(?P<version>[^/-]+)\.dist-info/WHEEL"
)
_LAYER_FOLDER = re.compile(r"^python/(?:lib/python3\.\d+/site-packages/)?")
_MANYLINUX = re.compile(r"manylinux_2_(\d+)_")
_LEGACY_MANYLINUX = re.compile(r"manylinux\d")


class Wheel(NamedTuple):
    name: str
    version: str
    glibc_minor: int
    """The minor version of the oldest glibc that the package supports, such as 28 for glibc 2.28.
    It is 0 if the package works with the glibc of every Lambda runtime."""


def installed_wheels(asset: Path, runtime: str) -> Iterator[Wheel]:
    """Yields the packages that the runtime finds in a folder or ZIP file."""
    for path, text in _read_wheel_files(asset):
        match = _WHEEL_FILE.fullmatch(path)
        if match and match["runtime"] in (None, runtime):
            minors = [] if _LEGACY_MANYLINUX.search(text) else _MANYLINUX.findall(text)
            yield Wheel(match["name"], match["version"], min(map(int, minors), default=0))


def package_sizes(asset: Path) -> Counter[str]:
    """Returns the unzipped bytes of each top-level package or file in a folder or ZIP file."""
    if zipfile.is_zipfile(asset):
        with zipfile.ZipFile(asset) as archive:
            files = {member.filename: member.file_size for member in archive.infolist()}
    else:
        paths = filter(Path.is_file, asset.rglob("*"))
        files = {path.relative_to(asset).as_posix(): path.stat().st_size for path in paths}
    sizes: Counter[str] = Counter()
    for name, size in files.items():
        sizes[_LAYER_FOLDER.sub("", name).partition("/")[0]] += size
    return sizes


def _read_wheel_files(asset: Path) -> Iterator[tuple[str, str]]:
    if asset.is_dir():
        for path in sorted(asset.rglob("*.dist-info/WHEEL")):
            yield path.relative_to(asset).as_posix(), path.read_text("utf-8", "replace")
    elif zipfile.is_zipfile(asset):
        with zipfile.ZipFile(asset) as archive:
            for name in archive.namelist():
                if name.endswith(".dist-info/WHEEL"):
                    yield name, archive.read(name).decode("utf-8", "replace")
