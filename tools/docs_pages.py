"""Makes the docs site of what is there anyway: README and CONTRIBUTING become pages, and the tags
that say how a test runs a block (```` ```sh run ````) are left out."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

ROOT = Path(__file__).parent.parent
PAGES = {"index.md": "README.md", "contributing.md": "CONTRIBUTING.md"}


def on_files(files: Files, config: Any) -> Files:
    for page, source in PAGES.items():
        text = (ROOT / source).read_text(encoding="utf-8")
        text = re.sub(r"\]\(docs/", "](", text).replace("](CONTRIBUTING.md", "](contributing.md")
        files.append(File.generated(config, page, content=text))
    return files


def on_page_markdown(markdown: str, **_: Any) -> str:
    markdown = markdown.replace("../CONTRIBUTING.md", "contributing.md")
    return re.sub(r"^(```\w+) \w+$", r"\1", markdown, flags=re.MULTILINE)
