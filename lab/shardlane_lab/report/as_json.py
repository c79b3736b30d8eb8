"""The report as JSON, with each figure's basis, published value and ratio."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass
from typing import Any

from shardlane_lab.report.compat import add_first_report_fields
from shardlane_lab.report.figures import RunFigures
from shardlane_lab.report.poison import PoisonFigures, poison_finding
from shardlane_lab.report.words import delivery, fan_out_notes, finding, notes, short_names

SCHEMA = 2
"""The version of the JSON format. It is incremented when a field is removed or changes its meaning,
but not when one is added."""

OMITTED = {"samples", "looks", "source", "dots", "poison_dots"}


def json_report(
    runs: Sequence[RunFigures], poison: PoisonFigures | None = None, *, schema: int = SCHEMA
) -> str:
    names = short_names([run.record for run in runs])
    document = {
        "schema": schema,
        "poison": poison and {"finding": poison_finding(poison), **_serialize(poison)},
        "finding": finding(runs),
        "delivery": delivery(runs),
        "notes": fan_out_notes(runs),
        "runs": [
            {"name": name, "notes": notes(run), **_serialize(run)}
            for name, run in zip(names, runs, strict=True)
        ],
    }
    add_first_report_fields(document, runs)
    return json.dumps(_serialize(document), indent=2) + "\n"


def _serialize(value: Any) -> Any:
    """Converts a value to JSON types. Floats are rounded to a microsecond, because epoch
    milliseconds are not precise beyond that."""
    if is_dataclass(value):
        names = (field.name for field in fields(value))
        return {name: _serialize(getattr(value, name)) for name in names if name not in OMITTED}
    if isinstance(value, Mapping):
        return {str(name): _serialize(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_serialize(item) for item in value]
    return round(value, 3) if isinstance(value, float) else value
