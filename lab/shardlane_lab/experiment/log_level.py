"""The log level that a measured function needs, because it logs its samples at ``INFO``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

_VARIABLE = "POWERTOOLS_LOG_LEVEL"
_LEVELS_ABOVE_INFO = ("WARN", "WARNING", "ERROR", "CRITICAL", "FATAL")


def with_samples_logged(variables: Mapping[str, str]) -> dict[str, str]:
    """Return a function's environment variables, with the log level set to ``INFO`` if it was
    higher."""
    if _get_powertools_level(variables) in _LEVELS_ABOVE_INFO:
        return {**variables, _VARIABLE: "INFO"}
    return dict(variables)


def find_log_level_problems(configuration: Mapping[str, Any]) -> Iterator[str]:
    """Yield the reason why a deployed function logs no samples, if there is one.

    ``configuration`` is the response of ``GetFunctionConfiguration``. Powertools ignores its own
    level if the function has an application log level.
    """
    if level := configuration.get("LoggingConfig", {}).get("ApplicationLogLevel"):
        setting = "ApplicationLogLevel"
    else:
        setting = f"log_level ({_VARIABLE})"
        level = _get_powertools_level(configuration.get("Environment", {}).get("Variables", {}))
    if level in _LEVELS_ABOVE_INFO:
        yield (
            f"{setting} must be INFO for the function to log its samples, "
            f"but the deployed value is {level}"
        )


def _get_powertools_level(variables: Mapping[str, str]) -> str:
    """Return the log level that Powertools uses: ``POWERTOOLS_LOG_LEVEL`` if it is set, otherwise
    the legacy ``LOG_LEVEL``, otherwise ``INFO``."""
    return (variables.get(_VARIABLE) or variables.get("LOG_LEVEL") or "INFO").upper()
