"""Range checks for numeric settings."""

from __future__ import annotations

from math import inf

from shardlane.errors import SettingsError


def check_number(
    name: str, value: object, *, at_least: float | None = None, finite: bool = True
) -> None:
    """Requires a number that is ``at_least`` a minimum or, without one, greater than 0."""
    if isinstance(value, int | float) and not isinstance(value, bool):
        in_range = value > 0 if at_least is None else value >= at_least
        if in_range and not (finite and value == inf):
            return
    limit = "greater than 0" if at_least is None else f"of at least {at_least:g}"
    kind = "finite number" if value == inf else "number"
    raise SettingsError(f"{name} must be a {kind} {limit}, got {value!r}")


def check_integer(name: str, value: object, minimum: int, maximum: int) -> None:
    """Requires an integer within both limits."""
    if isinstance(value, bool) or not isinstance(value, int) or not minimum <= value <= maximum:
        raise SettingsError(f"{name} must be an integer from {minimum} to {maximum}, got {value!r}")
