"""Validates settings, with errors that state the valid values and the value received."""

from __future__ import annotations

from enum import Enum
from typing import Any, Literal, get_args, get_origin

from pydantic import (
    BaseModel,
    ConfigDict,
    ValidationError,
    ValidationInfo,
    ValidatorFunctionWrapHandler,
    field_validator,
)
from pydantic.fields import FieldInfo


class Validated(BaseModel):
    """The base class of all settings.

    A field with a pattern explains it in its description, which error messages then show.
    """

    # In Python, JSON's true is an int. Without `strict` it would be accepted as the number 1.
    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, regex_engine="python-re")

    @field_validator("*", mode="wrap")
    @classmethod
    def _explain(
        cls, value: Any, validate: ValidatorFunctionWrapHandler, info: ValidationInfo
    ) -> Any:
        try:
            return validate(value)
        except ValidationError:
            field = cls.model_fields[str(info.field_name)]
            if isinstance(field.default, Validated) and isinstance(value, dict):
                raise  # The nested fields have reported their own errors.
            raise ValueError(f"must be {_describe_valid_values(field)}, got {value!r}") from None


def _describe_valid_values(field: FieldInfo) -> str:
    annotation = field.annotation
    if field.description:
        return field.description
    if get_origin(annotation) is Literal:
        return f"one of {', '.join(map(str, get_args(annotation)))}"
    if isinstance(annotation, type) and issubclass(annotation, Enum):
        return f"one of {', '.join(member.value for member in annotation)}"
    if annotation is bool:
        return "true or false"
    if isinstance(field.default, Validated):
        return "an object"
    low, high = (
        next((getattr(limit, bound) for limit in field.metadata if hasattr(limit, bound)), None)
        for bound in ("ge", "le")
    )
    return _describe_integer_range(low, high)


def _describe_integer_range(low: int | None, high: int | None) -> str:
    if low is None:
        return "an integer"
    return f"an integer of at least {low}" if high is None else f"an integer from {low} to {high}"


def require_integer(name: str, value: int, low: int, high: int | None = None) -> None:
    if type(value) is not int or value < low or (high is not None and value > high):
        raise ValueError(f"{name} must be {_describe_integer_range(low, high)}, got {value!r}")
