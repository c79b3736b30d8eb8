"""Validates requests with pydantic schemas that are built from botocore's service model.

The service model defines each operation's members, types, lengths, patterns and enumerations. As on
AWS, these are checked first, so the operations receive only valid values.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from functools import cache
from typing import Any, cast

from botocore.loaders import Loader
from pydantic_core import CoreSchema, SchemaValidator, ValidationError, core_schema

from shardlane_lab.kinesis.errors import serialization, validation

_SHOWN_CHARACTERS = 256
"""The maximum length of an invalid value in an error message."""
_BASE64 = "^(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/][AQgw]==|[A-Za-z0-9+/]{2}[AEIMQUYcgkosw048]=)?$"
"""Matches canonical base64, in which the unused bits of the last character are zero."""
_BOUNDS = frozenset(
    {
        "greater_than_equal",
        "less_than_equal",
        "literal_error",
        "string_pattern_mismatch",
        "string_too_long",
        "string_too_short",
        "too_long",
        "too_short",
    }
)


@cache
def _load_service_model() -> Mapping[str, Any]:
    return cast(Mapping[str, Any], Loader().load_service_model("kinesis", "service-2"))


def service_operations() -> frozenset[str]:
    """The names of all operations that the installed botocore knows."""
    return frozenset(_load_service_model()["operations"])


def _get_input_shape(operation: str) -> str:
    return str(_load_service_model()["operations"][operation]["input"]["shape"])


# --- pydantic schemas for shapes ----------------------------------------------------------------


def _build_structure_schema(shape: Mapping[str, Any], is_json: bool) -> CoreSchema:
    required_names = shape.get("required", ())
    fields = {}
    for name, member in shape["members"].items():
        schema = _build_schema(member["shape"], is_json)
        if name not in required_names:
            schema = core_schema.nullable_schema(schema)
        fields[name] = core_schema.typed_dict_field(schema, required=name in required_names)
    return core_schema.typed_dict_schema(fields)


def _build_string_schema(shape: Mapping[str, Any]) -> CoreSchema:
    if "enum" in shape:
        return core_schema.literal_schema(shape["enum"])
    pattern = f"^(?:{shape['pattern']})$" if "pattern" in shape else None
    return core_schema.str_schema(
        strict=True, min_length=shape.get("min"), max_length=shape.get("max"), pattern=pattern
    )


def _convert_to_seconds(value: Any) -> Any:
    return value.timestamp() if isinstance(value, datetime) else value


@cache
def _build_schema(name: str, is_json: bool) -> CoreSchema:
    shape = _load_service_model()["shapes"][name]
    match shape["type"]:
        case "structure":
            return _build_structure_schema(shape, is_json)
        case "list":
            member = _build_schema(shape["member"]["shape"], is_json)
            return core_schema.list_schema(
                member, min_length=shape.get("min"), max_length=shape.get("max")
            )
        case "map":
            key, value = (_build_schema(shape[part]["shape"], is_json) for part in ("key", "value"))
            return core_schema.dict_schema(
                key, value, min_length=shape.get("min"), max_length=shape.get("max")
            )
        case "string":
            return _build_string_schema(shape)
        case "blob" if is_json:
            return core_schema.str_schema(strict=True, pattern=_BASE64)
        case "blob":
            return core_schema.bytes_schema()
        case "boolean":
            return core_schema.bool_schema(strict=True)
        case "timestamp":
            number = core_schema.float_schema(strict=True, ge=-1e12, le=1e12)
            return core_schema.no_info_before_validator_function(_convert_to_seconds, number)
        case _:
            return core_schema.int_schema(strict=True, ge=shape.get("min"), le=shape.get("max"))


@cache
def _build_validator(operation: str, is_json: bool) -> SchemaValidator:
    return SchemaValidator(_build_schema(_get_input_shape(operation), is_json))


def checked(operation: str, request: object) -> dict[str, Any]:
    """Returns the validated request, with only known members and with timestamps in seconds.

    ``request`` is either JSON text, whose blobs remain base64, or a mapping, whose blobs are bytes.
    Raises ``ServiceError``: a ``SerializationException`` for a wrong type, or one
    ``ValidationException`` in the service's wording for all constraint violations.
    """
    is_json = isinstance(request, bytes)
    validator = _build_validator(operation, is_json)
    try:
        values = (
            validator.validate_json(request or b"{}")
            if isinstance(request, bytes)
            else validator.validate_python(request)
        )
    except ValidationError as error:
        problems = [
            text for detail in error.errors() for text in _describe_problems(operation, detail)
        ]
        count = "1 validation error" if len(problems) == 1 else f"{len(problems)} validation errors"
        raise validation(f"{count} detected: {'; '.join(problems[:10])}") from None
    return {name: value for name, value in values.items() if value is not None}


# --- error messages in the service's wording ----------------------------------------------------


def _describe_problems(operation: str, error: Any) -> Iterator[str]:
    """Yields a message for each violation. Raises ``SerializationException`` for a wrong type."""
    path, shape = _locate_error(operation, error["loc"])
    value, violation_text = error["input"], f"at '{path}' failed to satisfy constraint: Member must"
    if error["type"] == "missing" or value is None:
        yield f"Value null {violation_text} not be null"
        return
    wrong_type = shape["type"] == "string" and not isinstance(value, str)
    if wrong_type or error["type"] not in _BOUNDS or shape["type"] in ("blob", "timestamp"):
        raise serialization(f"{path or 'The body'}: {error['msg']}.")
    is_collection = isinstance(value, (list, dict))
    value_text = f"a {shape['type']} of {len(value)}" if is_collection else str(value)
    if len(value_text) > _SHOWN_CHARACTERS:
        value_text = value_text[:_SHOWN_CHARACTERS] + "…"
    for constraint in _find_violations(shape, value):
        yield f"Value '{value_text}' {violation_text} {constraint}"


def _locate_error(operation: str, location: Sequence[str | int]) -> tuple[str, Mapping[str, Any]]:
    """Returns an error's path, such as ``records.2.member.partitionKey``, and the shape there."""
    shapes, path = _load_service_model()["shapes"], []
    shape = shapes[_get_input_shape(operation)]
    for part in location:
        if shape["type"] == "structure":
            shape = shapes[shape["members"][part]["shape"]]
            path.append(str(part)[:1].lower() + str(part)[1:])
        elif part != "[key]":
            shape = shapes[shape.get("member", shape.get("value"))["shape"]]
            path.append(f"{part + 1 if isinstance(part, int) else part}.member")
    return ".".join(path), shape


def _find_violations(shape: Mapping[str, Any], value: Any) -> Iterator[str]:
    """Yields every constraint that the value violates, because pydantic reports only the first."""
    measure, size = ("value", value) if isinstance(value, int) else ("length", len(value))
    if size < shape.get("min", size):
        yield f"have {measure} greater than or equal to {shape['min']}"
    if size > shape.get("max", size):
        yield f"have {measure} less than or equal to {shape['max']}"
    if value not in shape.get("enum", [value]):
        yield f"satisfy enum value set: [{', '.join(shape['enum'])}]"
    if "pattern" in shape and not re.fullmatch(shape["pattern"], value):
        yield f"satisfy regular expression pattern: {shape['pattern']}"
