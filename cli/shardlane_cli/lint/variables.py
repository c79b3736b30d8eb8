"""Checks a function's environment variables with the code that reads them in the function."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from shardlane.environment import failure_policy, lot_of
from shardlane.errors import SettingsError
from shardlane.support.validation import env_flag
from shardlane_cli.lint.template import parameter_text

_LOT = ("PARKING_TABLE", "PARKING_CONSUMER")
_POLICIES = ("park", "stop", "drop")


def rejected_variable(variables: Mapping[str, Any]) -> str | None:
    """Returns the error that importing the function would raise, if any.

    ``variables`` can contain values that are unknown before deployment.
    """
    known = {
        name: parameter_text(value)
        for name, value in variables.items()
        if isinstance(value, str | int | float)
    }
    if (policy := known.get("FAILURE_POLICY")) is None:
        return None
    # Another library can have a variable of the same name.
    if policy.strip().lower() not in _POLICIES and not any(name in variables for name in _LOT):
        return None
    is_partial = any(str(name).startswith("Fn::") for name in variables)
    placeholders = {name: "unknown" for name in _LOT if name in variables or is_partial}
    try:
        failure_policy(placeholders | known)
        lot_of(placeholders | known)  # The processor reads the lot under every policy.
        env_flag(known, "LATENCY_METRIC")
    except SettingsError as error:
        return str(error)
    return None
