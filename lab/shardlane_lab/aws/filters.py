"""The event filters of a mapping.

A pattern is an object whose leaves are lists of rules. A record matches a pattern if its values
satisfy at least one rule of every leaf, and the mapping keeps it if it matches any pattern.
``data`` refers to the record's JSON payload, so a pattern for it drops records that are not JSON.

Sources: "Control which events Lambda sends to your function" and "Event filtering with Kinesis",
Lambda Developer Guide.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

from shardlane_lab.aws.batches import Record
from shardlane_lab.errors import FilterError

_MISSING = object()
_NOT_JSON = object()
_COMPARISONS = {
    "=": lambda value, bound: value == bound,
    "<": lambda value, bound: value < bound,
    "<=": lambda value, bound: value <= bound,
    ">": lambda value, bound: value > bound,
    ">=": lambda value, bound: value >= bound,
}
_RULES = ("prefix", "suffix", "anything-but", "equals-ignore-case", "exists", "numeric")
METADATA = (
    "kinesisSchemaVersion",
    "partitionKey",
    "sequenceNumber",
    "approximateArrivalTimestamp",
)


class Filters:
    """A mapping's filters. Raises ``FilterError`` for a pattern that the service would reject."""

    def __init__(self, patterns: Sequence[str]) -> None:
        self._patterns = [_parse_pattern(pattern) for pattern in patterns]
        self._reads_data = any("data" in _collect_names(pattern) for pattern in self._patterns)

    def keep(self, record: Record) -> bool:
        if not self._patterns:
            return True
        view = _build_view(record, self._reads_data)
        return any(_matches(pattern, view) for pattern in self._patterns)


def _build_view(record: Record, with_data: bool) -> dict[str, Any]:
    view: dict[str, Any] = {
        "kinesisSchemaVersion": "1.0",
        "sequenceNumber": record.sequence_number,
        "approximateArrivalTimestamp": record.arrival_ms / 1000.0,
    }
    if record.partition_key is not None:
        view["partitionKey"] = record.partition_key
    if with_data:
        view["data"] = _decode_data(record.data)
    return view


def _decode_data(data: bytes) -> Any:
    try:
        return json.loads(data)
    except ValueError:
        return _NOT_JSON


def _matches(pattern: Mapping[str, Any], value: Any) -> bool:
    """Whether ``value`` matches every field of the pattern. ``$or`` needs one alternative."""
    if not isinstance(value, Mapping):
        return False
    for name, expected in pattern.items():
        if name == "$or":
            if not any(_matches(alternative, value) for alternative in expected):
                return False
        elif not _member_matches(expected, value.get(name, _MISSING)):
            return False
    return True


def _member_matches(expected: Any, value: Any) -> bool:
    if value is _NOT_JSON:
        return False
    if isinstance(expected, Mapping):
        return _matches(expected, value)
    values = value if isinstance(value, list) else [value]
    return any(_passes(rule, item) for rule in expected for item in values)


def _passes(rule: Any, value: Any) -> bool:
    if not isinstance(rule, Mapping):
        return value is not _MISSING and _is_same(rule, value)
    name, argument = next(iter(rule.items()))
    if name == "exists":
        return (value is not _MISSING and not isinstance(value, Mapping)) is argument
    if value is _MISSING:
        return False
    return _passes_named(name, argument, value)


def _passes_named(name: str, argument: Any, value: Any) -> bool:
    if name == "anything-but":
        return not any(_is_same(item, value) for item in _wrap_in_list(argument))
    if name == "numeric":
        pairs = zip(argument[::2], argument[1::2], strict=True)
        return _is_number(value) and all(_COMPARISONS[sign](value, bound) for sign, bound in pairs)
    if not isinstance(value, str):
        return False
    if name == "equals-ignore-case":
        return value.casefold() == str(argument).casefold()
    matches = value.startswith if name == "prefix" else value.endswith
    return bool(matches(argument))


def _is_same(rule: Any, value: Any) -> bool:
    """Compares values as JSON does: 1 equals 1.0, but not true."""
    if isinstance(rule, bool) or isinstance(value, bool):
        return rule is value
    return bool(rule == value)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _wrap_in_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _parse_pattern(text: str) -> dict[str, Any]:
    try:
        pattern = json.loads(text)
    except ValueError as error:
        raise FilterError(f"the filter pattern {text!r} is not JSON: {error}") from error
    if not isinstance(pattern, dict):
        raise FilterError(f"the filter pattern {text!r} is not an object")
    unknown = sorted(_collect_names(pattern) - {"data", *METADATA})
    if unknown:
        raise FilterError(
            f"the filter pattern {text!r} names {', '.join(unknown)}, "
            f"but the valid keys are data, {', '.join(METADATA)}"
        )
    _check(pattern, text)
    _check_data(pattern, text)
    return pattern


def _collect_names(pattern: Mapping[str, Any]) -> set[str]:
    """Returns the top-level fields that a pattern uses, including those under ``$or``."""
    names = set(pattern) - {"$or"}
    return names.union(*(_collect_names(alternative) for alternative in pattern.get("$or", ())))


def _check_data(pattern: Mapping[str, Any], text: str) -> None:
    if "data" in pattern and not isinstance(pattern["data"], dict):
        raise FilterError(f"the filter pattern {text!r}: data must be an object")
    for alternative in pattern.get("$or", ()):
        _check_data(alternative, text)


def _check(pattern: Mapping[str, Any], text: str) -> None:
    for name, expected in pattern.items():
        if name == "$or":
            for alternative in expected:
                _check(alternative, text)
        elif isinstance(expected, Mapping):
            _check(expected, text)
        elif isinstance(expected, list) and expected:
            for rule in expected:
                _check_rule(rule, text)
        else:
            raise FilterError(f"the filter pattern {text!r}: {name} must be a list of rules")


def _check_rule(rule: Any, text: str) -> None:
    if not isinstance(rule, Mapping):
        return
    if len(rule) != 1 or next(iter(rule)) not in _RULES:
        raise FilterError(
            f"the filter pattern {text!r}: the rule {dict(rule)} is not supported; "
            f"valid rules are {', '.join(_RULES)}"
        )
    name, argument = next(iter(rule.items()))
    if name == "numeric" and not _is_numeric(argument):
        raise FilterError(f"the filter pattern {text!r}: numeric requires operator-number pairs")


def _is_numeric(argument: Any) -> bool:
    return (
        isinstance(argument, list)
        and len(argument) in (2, 4)
        and all(sign in _COMPARISONS for sign in argument[::2])
        and all(_is_number(bound) for bound in argument[1::2])
    )
