"""Keeps deprecated parts of the construct API working."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import warnings
from collections.abc import Callable
from typing import Any, TypeVar, cast

from aws_cdk import aws_iam as iam
from pydantic import BaseModel

Model = TypeVar("Model", bound=type[BaseModel])
Init = TypeVar("Init", bound=Callable[..., None])


def _warn(old: str, new: str, stacklevel: int = 3) -> None:
    warnings.warn(f"{old} is deprecated; use {new}", DeprecationWarning, stacklevel=stacklevel)


class SeparateGrants:
    """The deprecated grant methods of ``ParkingLot``. Both call ``grant``, because a consumer now
    both parks and redrives."""

    grant: Callable[..., list[iam.Grant]]

    def grant_park(self, grantee: iam.IGrantable) -> list[iam.Grant]:
        _warn("ParkingLot.grant_park()", "ParkingLot.grant()")
        return self.grant(grantee)

    def grant_redrive(self, grantee: iam.IGrantable) -> list[iam.Grant]:
        _warn("ParkingLot.grant_redrive()", "ParkingLot.grant()")
        return self.grant(grantee)


def accepts_topic(make_props: Callable[..., object]) -> Callable[[Init], Init]:
    """Returns a decorator that supports the deprecated call ``StreamAlarms(topic=...)``.

    It builds the missing ``props`` with an empty name prefix, so the alarms keep their names.
    """

    def decorate(init: Init) -> Init:
        @functools.wraps(init)
        def wrapper(*args: Any, **kwargs: Any) -> None:
            if "props" not in kwargs:
                replacement = 'props=AlarmProps(topic=..., name_prefix="")'
                # Attribute the warning to the caller. jsii, the CDK's bridge to Node.js, adds a
                # stack frame to each constructor call.
                _warn("StreamAlarms(topic=...)", replacement, stacklevel=4)
                kwargs["props"] = make_props(topic=kwargs.pop("topic", None), name_prefix="")
            init(*args, **kwargs)

        signature = inspect.signature(init)
        topic = inspect.Parameter("topic", inspect.Parameter.KEYWORD_ONLY, default=None)
        parameters = [*signature.parameters.values(), topic]
        cast(Any, wrapper).__signature__ = signature.replace(parameters=parameters)
        return cast(Init, wrapper)

    return decorate


def with_dataclass_fields(model: Model) -> Model:
    """Lets ``dataclasses.replace``, ``asdict`` and ``fields`` accept a Pydantic model."""
    model_fields = cast(type[BaseModel], model).model_fields
    fields = [(name, field.annotation, field.default) for name, field in model_fields.items()]
    dataclass: Any = dataclasses.make_dataclass(
        model.__name__, fields, frozen=True, kw_only=True, repr=False
    )
    for name in ("__dataclass_fields__", "__dataclass_params__"):
        setattr(model, name, getattr(dataclass, name))
    return model
