"""Converts the numbers and Booleans that a template gives as strings, as CloudFormation does.

Every parameter of a nested stack is a string, so ``BatchSize`` can be ``"100"`` and ``Enabled``
can be ``"false"``.
"""

from __future__ import annotations

from typing import Any

from shardlane_lab.aws.intrinsics import Properties
from shardlane_lab.errors import TemplateError

_INTEGERS = (
    *("BatchSize", "MaximumBatchingWindowInSeconds", "MaximumRecordAgeInSeconds"),
    *("MaximumRetryAttempts", "ParallelizationFactor", "TumblingWindowInSeconds"),
    *("MemorySize", "ReservedConcurrentExecutions"),
    *("RetentionInDays", "RetentionPeriodHours", "ShardCount"),
)
_BOOLEANS = (
    *("BisectBatchOnFunctionError", "Enabled"),
    *("ContentBasedDeduplication", "FifoQueue", "FifoTopic"),
)


def typed(properties: Properties) -> dict[str, Any]:
    """Returns the properties with numeric and Boolean strings converted. Only properties that the
    local services use are converted. Raises ``TemplateError`` for an invalid value."""
    return {name: _convert(name, value) for name, value in properties.items()}


def _convert(name: str, value: Any) -> Any:
    if name == "TimeToLiveSpecification":
        return typed(value)
    if not isinstance(value, str):
        return value
    if name in _BOOLEANS:
        if value.lower() not in ("true", "false"):
            raise TemplateError(f"{name} must be true or false, got {value!r}")
        return value.lower() == "true"
    try:
        if name in _INTEGERS:
            return int(value)
        return float(value) if name == "StartingPositionTimestamp" else value
    except ValueError:
        raise TemplateError(f"{name} must be a number, got {value!r}") from None
