"""The names and ARNs of the reference stacks, which other template tests also use."""

from tools.template.reference_app import (
    ACCOUNT,
    FAN_OUT_ARN,
    FOREIGN_FAN_OUT_ARN,
    FUNCTION,
    FUNCTION_ARN,
    KEY_ARN,
    OTHER_ACCOUNT,
    REGION,
    ROLE_ARN,
    STREAM_ARN,
)

__all__ = [
    "ACCOUNT",
    "FAN_OUT_ARN",
    "FOREIGN_FAN_OUT_ARN",
    "FUNCTION",
    "FUNCTION_ARN",
    "KEY_ARN",
    "OTHER_ACCOUNT",
    "REGION",
    "ROLE_ARN",
    "STREAM_ARN",
]
