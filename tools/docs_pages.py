"""MkDocs hooks that publish the top-level Markdown files and remove test tags from code blocks.

A test tag is the word after a code block's language, which only the documentation tests use.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

ROOT = Path(__file__).parent.parent
PAGES = {
    "index.md": "README.md",
    "changelog.md": "CHANGELOG.md",
    "contributing.md": "CONTRIBUTING.md",
}


def on_files(files: Files, config: Any) -> Files:
    for page, source in PAGES.items():
        text = (ROOT / source).read_text(encoding="utf-8")
        text = text.replace("](docs/", "](")
        # Replace links to Python files with plain text, because the site has no source files.
        text = re.sub(r"\[([^]]+)\]\([\w/]+\.py\)", r"\1", text)
        files.append(File.generated(config, page, content=text))
    return files


def on_page_markdown(markdown: str, **_: Any) -> str:
    for page, source in PAGES.items():
        markdown = markdown.replace(f"../{source}", page).replace(f"]({source}", f"]({page}")
    return re.sub(r"^( *```\w+) \w+$", r"\1", markdown, flags=re.MULTILINE)
