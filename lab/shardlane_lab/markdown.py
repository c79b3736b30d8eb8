"""Escapes users' text for Markdown output."""

from __future__ import annotations

import html
import re

from shardlane_cli.common.text import printable

# An underscore inside a word is not markup. The last alternatives prevent automatic links.
_MARKUP = re.compile(r"[\\`*\[\]|~{}$@]|(?<![^\W_])_|_(?![^\W_])|:(?=//)|(?<=www)\.")


def escaped(text: str) -> str:
    """Returns one line of Markdown that renders as ``text``, also in a table cell."""
    text = html.escape(printable(text).strip(), quote=False)
    # Character references work in every Markdown dialect; backslash escapes do not.
    return _MARKUP.sub(lambda match: f"&#{ord(match[0])};", text)
