"""Checks the values of a user's file against a pydantic type, with readable errors."""

from __future__ import annotations

import reprlib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, TypeVar

from pydantic import TypeAdapter, ValidationError

from shardlane_cli.common.files import InputError
from shardlane_cli.common.text import printable

T = TypeVar("T")

_MESSAGES = {
    "missing": "this field is required",
    "extra_forbidden": "unknown field",
    "too_short": "must not be empty",
    "string_too_short": "must not be empty",
}
_EXPECTED = {
    "model_type": "must be a table",
    "dataclass_type": "must be a JSON object",
    "string_pattern_mismatch": "must be 1 to 63 lowercase letters, digits or hyphens",
    "tuple_type": "must be a list",
}


@cache
def _build_adapter(kind: Any) -> TypeAdapter[Any]:
    """Returns a validator for a tuple that contains one ``kind``.

    The tuple lets a standard dataclass inherit the configuration.
    """
    return TypeAdapter(tuple[kind], config={"allow_inf_nan": False})


def validated(kind: type[T], values: Any, path: Path, line: int | None = None) -> T:
    """Returns ``values`` as a ``kind``. Raises ``InputError`` naming the first invalid field."""
    key: Any = kind
    try:
        result: T = _build_adapter(key).validate_python((values,))[0]
    except ValidationError as error:
        raise InputError(path, next(problems(error, skip=1)), line) from error
    return result


def problems(error: ValidationError, prefix: str = "", skip: int = 0) -> Iterator[str]:
    """Yields one line for each invalid field.

    The first ``skip`` parts of the field's path are replaced with ``prefix``.
    """
    for detail in error.errors():
        kind = detail["type"]
        if kind == "too_short" and detail["input"]:
            continue  # the list only counts as empty because its items are invalid
        if kind == "value_error":
            message = str(detail["ctx"]["error"])
        elif kind in _MESSAGES:
            message = _MESSAGES[kind]
        else:
            expected = _EXPECTED.get(kind) or detail["msg"].replace("Input should", "must")
            message = f"{expected.partition(', unable')[0]}, got {reprlib.repr(detail['input'])}"
        parts = (str(part) for part in detail["loc"][skip:] if part != "[key]")
        field = (prefix + ".".join(parts)).rstrip(".")
        yield printable(f"{field}: {message}" if field else message)
