"""Validates the event filters of a mapping. Lambda silently discards what they do not match."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

MAX_FILTERS = 5
MAX_PATTERN_CHARACTERS = 4_096
RECORD_FIELDS = frozenset(
    {
        "approximateArrivalTimestamp",
        "awsRegion",
        "data",
        "encryptionType",
        "eventID",
        "eventName",
        "eventSource",
        "eventSourceARN",
        "eventVersion",
        "invokeIdentityArn",
        "kinesisSchemaVersion",
        "partitionKey",
        "sequenceNumber",
    }
)
_EXAMPLE = '{"data": {"type": ["order"]}}'


def pattern_texts(filters: object) -> tuple[str, ...]:
    """Returns each pattern as the JSON text that Lambda takes. Raises ``ValueError``."""
    if not isinstance(filters, list | tuple) or len(filters) > MAX_FILTERS:
        raise ValueError(f"must be a list of at most {MAX_FILTERS} patterns, got {filters!r}")
    return tuple(map(_serialize_pattern, filters))


def filter_warnings(patterns: Iterable[Any]) -> Iterator[tuple[str, str]]:
    """Yields the ID and the text of each warning about a mapping's resolved patterns."""
    fields: set[str] = set()
    for text in patterns:
        # Skip a pattern that cannot be parsed. An adopted mapping's patterns have not been
        # validated, and they can contain unresolved CDK tokens.
        with suppress(TypeError, ValueError, AttributeError):
            fields.update(_iter_field_names(json.loads(text)))
    if other_fields := sorted(fields - {"data"}):
        yield (
            "shardlane:unsupported-filter",
            f"A filter pattern refers to {', '.join(other_fields)}. Lambda supports Kinesis "
            "filters only on `data`, so a pattern on another field can discard every record, and "
            f"no alarm reports it. Put the fields of the payload under `data`, as in {_EXAMPLE}, "
            "or filter in the handler.",
        )
    if "data" in fields:
        yield (
            "shardlane:data-filter",
            "A filter pattern on `data` discards every record that is not JSON, including "
            "compressed records, malformed records and, without enhanced fan-out, KPL aggregates. "
            "They are not parked, and no alarm reports them. If your producers send only plain "
            "JSON, acknowledge this warning. Otherwise, filter in the handler.",
        )


def _serialize_pattern(value: Any) -> str:
    if isinstance(value, Mapping) and set(value) == {"pattern"}:  # from FilterCriteria.filter()
        value = value["pattern"]
    try:
        text = value if isinstance(value, str) else json.dumps(value, separators=(",", ":"))
        pattern = json.loads(text)
    except (TypeError, ValueError, RecursionError):
        text, pattern = "", None
    if len(text) > MAX_PATTERN_CHARACTERS:
        raise ValueError(
            f"must have at most {MAX_PATTERN_CHARACTERS} characters per pattern, got {len(text)}"
        )
    if not _is_pattern(pattern):
        raise ValueError(
            "must contain JSON objects in which each field has a list of values or rules, as in "
            f"{_EXAMPLE}, got {value!r}"
        )
    for name in _iter_field_names(pattern):
        if name not in RECORD_FIELDS:
            raise ValueError(
                f"must refer to fields of a Kinesis record, got {name!r}. "
                f'Put the fields of the payload under "data", as in {_EXAMPLE}.'
            )
    return text


def _is_pattern(value: object) -> bool:
    return isinstance(value, dict) and bool(value) and all(map(_is_field, value.items()))


def _is_field(field: tuple[str, object]) -> bool:
    name, value = field
    if isinstance(value, list):
        return bool(value) and (name != "$or" or all(map(_is_pattern, value)))
    return name != "$or" and _is_pattern(value)


def _iter_field_names(pattern: Mapping[str, Sequence[Any]]) -> Iterator[str]:
    for name, value in pattern.items():
        if name == "$or":
            for alternative in value:
                yield from _iter_field_names(alternative)
        else:
            yield name
