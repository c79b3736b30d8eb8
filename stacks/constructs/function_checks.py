"""Checks at synthesis that a function can work with its event source mapping."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from aws_cdk import Stack, Token
from aws_cdk import aws_lambda as lambda_

from .mapping_props import ENDLESS_AGE_S, MIN_RECOMMENDED_PARK_RETRIES, MappingProps, Policy

TIMEOUTS_PER_HANG = 2
"""The invocations that time out before a hung record goes to the failure policy."""


def check_target(stack: Stack, function: lambda_.IFunction) -> None:
    """Rejects an import whose name, used by the mapping, and ARN, used by redrives, disagree."""
    qualifier = function.function_arn.partition(":function:")[2].partition(":")[2]
    if qualifier not in ("", "$LATEST") and ":" not in function.function_name:
        raise ValueError(
            f"function must be imported without a qualifier, got {qualifier!r} in its ARN. The "
            f"mapping would invoke $LATEST, and redrives would invoke {qualifier!r}. Remove the "
            "qualifier. To invoke an alias or version, pass Alias.from_alias_attributes() or "
            "Version.from_version_attributes()."
        )
    owner = function.env.account
    if owner != stack.account and not any(map(Token.is_unresolved, (owner, stack.account))):
        raise ValueError(f"function must be in the stack's account {stack.account}, got {owner}")


def timeout_s_of(function: lambda_.IFunction) -> int | None:
    """Returns the function's timeout, if this app sets it to a literal value."""
    timeout_s = _setting(function, "timeout")
    return None if timeout_s is None or Token.is_unresolved(timeout_s) else int(timeout_s)


def warnings_about(function: lambda_.IFunction, props: MappingProps) -> Iterator[tuple[str, str]]:
    """Yields the ID and the text of each warning."""
    hang = (
        f"A record that hangs costs {TIMEOUTS_PER_HANG} Lambda timeouts, so Lambda can discard its "
        "batch, including healthy records, before the failure policy applies."
    )
    if props.retries < TIMEOUTS_PER_HANG:
        yield (
            "shardlane:few-retries",
            f"retry_attempts is {props.retries}. {hang} Use at least {TIMEOUTS_PER_HANG}, or omit "
            "the setting.",
        )
    elif props.policy is Policy.PARK and props.retries < MIN_RECOMMENDED_PARK_RETRIES:
        yield (
            "shardlane:few-retries",
            f"retry_attempts is {props.retries}, so Lambda can discard records in an "
            f"outage of less than an hour. Use at least {MIN_RECOMMENDED_PARK_RETRIES}.",
        )
    hang_s = TIMEOUTS_PER_HANG * (timeout_s_of(function) or 0)
    if props.age_s != ENDLESS_AGE_S and props.age_s <= hang_s:
        yield (
            "shardlane:short-record-age",
            f"max_record_age_s is {props.age_s}. {hang} Use well over {hang_s}, or shorten the "
            "function's timeout.",
        )
    if _setting(function, "reserved_concurrent_executions") == 1:
        yield (
            "shardlane:reserved-concurrency",
            "reserved_concurrent_executions is 1, so batches and scheduled redrives throttle "
            "each other. Use at least 2.",
        )
    if unqualified(function).is_bound_to_vpc:
        yield (
            "shardlane:vpc",
            "The function is in a VPC. It reads the parking table under every policy, so it "
            "handles no record unless it can reach DynamoDB. Give its subnets a DynamoDB gateway "
            "endpoint or a route to a NAT gateway, then acknowledge this warning.",
        )


def unqualified(function: lambda_.IFunction) -> lambda_.IFunction:
    """Returns the function to which an alias or version belongs, or the function itself."""
    version = getattr(function, "version", None)  # An imported alias has only its version.
    return getattr(function, "lambda_", getattr(version, "lambda_", function))


def _setting(function: lambda_.IFunction, name: str) -> Any:
    return getattr(unqualified(function).node.default_child, name, None)
