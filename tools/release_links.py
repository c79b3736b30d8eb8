"""Adds the repository's URL to the files that PyPI displays. The release workflow runs it.

It changes both packages' metadata and README in the current folder. Do not commit the result.
"""

from __future__ import annotations

import argparse
import posixpath
import re
from pathlib import Path

PACKAGES = (".", "lab")
_RELATIVE_LINK = re.compile(r"(?P<label>!?\[[^\]]*\])\((?![a-z]+:)(?P<target>[^)\s]+)\)")
_CODE_BLOCK = re.compile(r"(^```.*?^```$)", re.MULTILINE | re.DOTALL)


def project_urls(url: str, tag: str) -> str:
    return (
        "\n[project.urls]\n"
        f'Source = "{url}"\n'
        f'Documentation = "{url}/blob/{tag}/docs/contents.md"\n'
        f'Changelog = "{url}/blob/{tag}/CHANGELOG.md"\n'
        f'Issues = "{url}/issues"\n'
    )


def with_absolute_links(readme: str, folder: str, url: str, tag: str) -> str:
    """Return ``folder``'s README with each relative link replaced by the file's URL at ``tag``."""

    def absolute(link: re.Match[str]) -> str:
        path, mark, anchor = link["target"].partition("#")
        path = posixpath.normpath(posixpath.join(folder, path or "README.md"))
        view = "raw" if link["label"].startswith("!") else "blob"
        return f"{link['label']}({url}/{view}/{tag}/{path}{mark}{anchor})"

    return "".join(
        part if part.startswith("```") else _RELATIVE_LINK.sub(absolute, part)
        for part in _CODE_BLOCK.split(readme)
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url", help="the repository's URL on GitHub")
    parser.add_argument("tag", help="the release's tag")
    arguments = parser.parse_args()
    url, tag = arguments.url, arguments.tag
    for folder in PACKAGES:
        project, readme = Path(folder, "pyproject.toml"), Path(folder, "README.md")
        project.write_text(project.read_text("utf-8") + project_urls(url, tag), "utf-8")
        readme.write_text(with_absolute_links(readme.read_text("utf-8"), folder, url, tag), "utf-8")


if __name__ == "__main__":
    main()
