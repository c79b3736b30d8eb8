"""Finds the compiled Python modules that a Lambda runtime cannot import."""

from __future__ import annotations

import re
import zipfile
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

# Matches the file name of an extension module. A plain `.so` file is left out, because packages
# ship such libraries for several platforms.
_EXTENSION = re.compile(
    r"(?P<module>.+?)\.(?:"
    r"cpython-3(?P<minor>\d+[a-z]*)-(?P<platform>[\w-]+)\.so|abi3\.so|(?:cp3[\w-]+\.)?pyd)"
)
_VERSION_FOLDER = re.compile(r"lib/python3\.\d+/site-packages/")
"""Matches a layer's package folder for one version of Python. A layer can have several."""
_HEADER_BYTES = 20
_ELF_MAGIC = b"\x7fELF"
_ELF_MACHINES = {b"\x3e\x00": "x86_64", b"\xb7\x00": "arm64"}
_MACH_O_MAGICS = (b"\xcf\xfa\xed\xfe", b"\xca\xfe\xba\xbe")


def foreign_modules(assets: Iterable[Path], runtime: str, architecture: str) -> dict[str, str]:
    """Finds the compiled modules that have no build for this runtime and architecture.

    The result maps one file of each module to the platform or Python that it was built for.
    ``assets`` are the folders or ZIP files of a function's code and layers.
    """
    builds: dict[str, dict[str, str]] = defaultdict(dict)
    for asset in assets:
        for name, header in _read_extension_headers(asset):
            if match := _EXTENSION.fullmatch(name):
                module = _VERSION_FOLDER.sub("", match["module"])
                builds[module][name] = _describe_mismatch(match, header, runtime, architecture)
    return dict(sorted(min(files.items()) for files in builds.values() if all(files.values())))


def _read_extension_headers(asset: Path) -> Iterator[tuple[str, bytes]]:
    """Yields the name and the first bytes of each file with the suffix of an extension module."""
    if asset.is_dir():
        for path in asset.rglob("*"):
            if path.suffix in (".so", ".pyd") and path.is_file():
                with path.open("rb") as file:
                    yield path.relative_to(asset).as_posix(), file.read(_HEADER_BYTES)
    elif zipfile.is_zipfile(asset):
        with zipfile.ZipFile(asset) as archive:
            for name in archive.namelist():
                if name.endswith((".so", ".pyd")):
                    with archive.open(name) as member:
                        yield name, member.read(_HEADER_BYTES)


def _describe_mismatch(match: re.Match[str], header: bytes, runtime: str, architecture: str) -> str:
    """Names what a file was built for, or returns an empty string if the function can load it."""
    if match.string.endswith(".pyd"):
        return "Windows"
    if header.startswith(_MACH_O_MAGICS):
        return "macOS"
    if match["platform"] and not match["platform"].endswith("-linux-gnu"):
        return match["platform"]
    if match["minor"] and f"python3.{match['minor']}" != runtime:
        return f"python3.{match['minor']}"
    machine = _ELF_MACHINES.get(header[18:20], "another architecture")
    return machine if header.startswith(_ELF_MAGIC) and machine != architecture else ""
