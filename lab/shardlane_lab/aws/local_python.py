"""The Python that runs local functions, which is the lab's own and not the template's runtime."""

from __future__ import annotations

import platform
import re
import sys
from collections import defaultdict
from collections.abc import Iterable
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

from shardlane_lab.aws.asset_files import asset_files

_EXTENSION = re.compile(r"(.+?)(\.cpython-[\w-]+\.so|\.abi3\.so|(?:\.cp3[\w-]+)?\.pyd)")


def local_runtime() -> str:
    """Returns a name in the form of Lambda's, such as ``python3.11``."""
    return f"python{sys.version_info.major}.{sys.version_info.minor}"


def local_platform() -> str:
    return f"{platform.system().replace('Darwin', 'macOS')} {platform.machine()}"


def unloadable_modules(folders: Iterable[Path]) -> list[str]:
    """Names a file of each extension module in ``folders`` that has no build for this Python."""
    builds: dict[str, dict[str, bool]] = defaultdict(dict)
    for folder in folders:
        for path in asset_files(folder):
            name = path.relative_to(folder).as_posix()
            if match := _EXTENSION.fullmatch(name):
                # The name of an abi3 module does not include its platform.
                builds[match[1]][name] = match[2] in EXTENSION_SUFFIXES and (
                    match[2] != ".abi3.so"
                    or _read_machine(path) == _read_machine(Path(sys.executable))
                )
    return sorted(min(files) for files in builds.values() if not any(files.values()))


def _read_machine(binary: Path) -> bytes | None:
    """Returns the architecture in the ELF header of a Linux binary, or ``None`` for other files."""
    with binary.open("rb") as file:
        header = file.read(20)
    return header[18:] if header.startswith(b"\x7fELF") else None
