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
        _render_tables(
            schema | {"description": "These fields come before the first table."},
            schema["$defs"],
            "",
            "",
        )
    )


def _render_tables(
    table: dict[str, Any], definitions: dict[str, Any], heading: str, path: str
) -> Iterator[str]:
    yield f"### {heading or 'Top level'}\n\n{table['description'].splitlines()[0]}\n"
    yield "| Field | Values | Default | Description |\n| --- | --- | --- | --- |"
    subtables = []
    for name, field in table["properties"].items():
        schema = next(
            (option for option in field.get("anyOf", ()) if option != {"type": "null"}), field
        )
        field_path = f"{path}{name}"
        is_list = "items" in schema
        definition = definitions.get(
            (schema["items"] if is_list else schema).get("$ref", "").rpartition("/")[2]
        )
        default = field.get("default")
        default = "–" if default in (None, []) else f"`{str(default).lower()}`"
        if definition and "enum" not in definition:
            subtables.append(
                (
                    definition,
                    definitions,
                    f"`[[{field_path}]]`" if is_list else f"`[{field_path}]`",
                    f"{field_path}.",
                )
            )
            valid_values, default = subtables[-1][2], "–"
        else:
            valid_values = _describe_valid_values(schema | (definition or {}))
        default = "required" if name in table.get("required", ()) else default
        yield f"| `{name}` | {valid_values} | {default} | {field['description']} |"
    yield ""
    for subtable in subtables:
        yield from _render_tables(*subtable)


def _describe_valid_values(schema: dict[str, Any]) -> str:
    if "enum" in schema:
        return ", ".join(f"`{value}`" for value in schema["enum"])
    bounds = [text.format(schema[name]) for name, text in _BOUNDS.items() if name in schema]
    return " ".join([_KINDS.get(schema["type"], "string"), *bounds])


if __name__ == "__main__":
    sys.stdout.write(tables())
