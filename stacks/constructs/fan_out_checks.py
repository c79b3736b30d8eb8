"""Warns at synthesis if two event source mappings read one enhanced fan-out consumer."""

from __future__ import annotations

from typing import cast

import jsii
from aws_cdk import Annotations, Stack, Stage
from aws_cdk import aws_lambda as lambda_
from constructs import IConstruct, IValidation


@jsii.implements(IValidation)
class SharedStreamConsumerCheck:
    """Compares a fan-out mapping with every other mapping of its stage.

    A validation runs at the end of synthesis, so it also finds mappings that the app adds later.
    """

    def __init__(self, owner: IConstruct, mapping: lambda_.CfnEventSourceMapping) -> None:
        self._owner, self._mapping = owner, mapping

    def validate(self) -> list[str]:
        if not _is_enabled(self._mapping):
            return []
        paths = [
            other.node.path.removesuffix("/Resource")
            for other in cast(Stage, Stage.of(self._mapping)).node.find_all()
            if isinstance(other, lambda_.CfnEventSourceMapping)
            and other.node.path != self._mapping.node.path
            and _is_enabled(other)
            and _have_same_source(self._mapping, other)
        ]
        if paths:
            Annotations.of(self._owner).add_warning_v2(
                "shardlane:shared-stream-consumer",
                f"This mapping shares its stream consumer with {' and '.join(paths)}. A stream "
                "consumer allows one subscription for each shard, so the mappings interrupt each "
                'other and records wait. Register another with StreamConsumer(stack, "ID", '
                'stream=stream, stream_consumer_name="NAME"), and pass it as the source. If the '
                "mapping is deployed, a new source replaces it, so follow "
                "docs/guides/cdk.md#switch-to-enhanced-fan-out in shardlane.",
            )
        return []


def _is_enabled(mapping: lambda_.CfnEventSourceMapping) -> bool:
    """Returns whether the mapping is known to be enabled.

    The result is ``False`` if a parameter or a condition decides that at deployment.
    """
    return mapping.enabled in (None, True) and mapping.cfn_options.condition is None


def _have_same_source(
    first: lambda_.CfnEventSourceMapping, second: lambda_.CfnEventSourceMapping
) -> bool:
    """Returns whether two mappings have the same event source ARN.

    The ARNs are resolved only within one stack, because two stacks can use the same logical ID.
    """
    stack = Stack.of(first)
    if stack.node.path != Stack.of(second).node.path:
        return first.event_source_arn == second.event_source_arn
    return bool(stack.resolve(first.event_source_arn) == stack.resolve(second.event_source_arn))
