"""Reads the options of a requirements file, such as its index, without its requirements."""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

_COMMENT = re.compile(r"(^|\s)#.*")
_PATH_OPTION = re.compile(r"(?P<option>-[rcf]|--(?:requirem|cons|find)[a-z-]*)[=\s]*(?P<value>.+)")
"""Matches ``--requirement``, ``--constraint``, ``--find-links`` and the abbreviations that pip
accepts for them."""


def pip_options(file: Path) -> Iterator[str]:
    """Yields the option lines of ``file`` and of the files that it includes, in order.

    Local paths are rewritten so that the lines also work in a file in another folder.
    ``--require-hashes`` is omitted.
    """
    data = file.read_bytes()
    text = data.decode(json.detect_encoding(data), "replace")  # A comment can have any encoding.
    lines = (_COMMENT.sub("", line) for line in text.splitlines())
    for line in "\n".join(lines).replace("\\\n", "").splitlines():
        line = line.strip()
        if match := _PATH_OPTION.fullmatch(line):
            value, *arguments = shlex.split(os.path.expandvars(match["value"]))
            path = file.parent / value
            if not os.path.exists(path):  # noqa: PTH110 - Path.exists raises for a long URL.
                yield line
            elif match["option"].lstrip("-").startswith("f"):
                yield shlex.join(["--find-links", str(path), *arguments])
            else:
                yield from pip_options(path)
        elif line.startswith("-") and line != "--require-hashes":
            yield line
