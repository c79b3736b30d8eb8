"""Generates the tables in ``docs/lab/experiments.md`` from the experiment's JSON schema.

``python -m shardlane_lab.experiment.fields`` prints them, and a test compares them with the page.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from shardlane_lab.experiment.file import Experiment

_KINDS = {"number": "number", "integer": "integer", "boolean": "Boolean"}
_BOUNDS = {
    "minimum": "from {:,}",
    "exclusiveMinimum": "above {:,}, up",
    "maximum": "to {:,}",
    "minLength": "(not empty)",
}


def tables() -> str:
    """Returns a Markdown table of fields for each TOML table of an experiment file."""
    schema = Experiment.model_json_schema()
    return "\n".join(
        _tables(
            schema | {"description": "These fields come before the first table."},
            schema["$defs"],
            "",
            "",
        )
    )


def _tables(table: dict[str, Any], known: dict[str, Any], heading: str, path: str) -> Iterator[str]:
    yield f"### {heading or 'Top level'}\n\n{table['description'].splitlines()[0]}\n"
    yield "| Field | Values | Default | Description |\n| --- | --- | --- | --- |"
    below = []
    for name, field in table["properties"].items():
        kind = next((each for each in field.get("anyOf", ()) if each != {"type": "null"}), field)
        place = f"{path}{name}"
        listed = "items" in kind
        inner = known.get((kind["items"] if listed else kind).get("$ref", "").rpartition("/")[2])
        default = field.get("default")
        default = "–" if default in (None, []) else f"`{str(default).lower()}`"
        if inner and "enum" not in inner:
            below.append(
                (inner, known, f"`[[{place}]]`" if listed else f"`[{place}]`", f"{place}.")
            )
            allowed, default = below[-1][2], "–"
        else:
            allowed = _allowed(kind | (inner or {}))
        default = "required" if name in table.get("required", ()) else default
        yield f"| `{name}` | {allowed} | {default} | {field['description']} |"
    yield ""
    for each in below:
        yield from _tables(*each)


def _allowed(kind: dict[str, Any]) -> str:
    if "enum" in kind:
        return ", ".join(f"`{each}`" for each in kind["enum"])
    bounds = [text.format(kind[name]) for name, text in _BOUNDS.items() if name in kind]
    return " ".join([_KINDS.get(kind["type"], "string"), *bounds])


if __name__ == "__main__":
    sys.stdout.write(tables())
