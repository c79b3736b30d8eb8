"""Tracks the consumers of one function, which all share its environment variables."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

import jsii
from aws_cdk import Annotations, AspectPriority, Aspects, IAspect
from aws_cdk import aws_lambda as lambda_
from constructs import Construct, IConstruct

from .alarms import AlarmProps
from .mapping_props import MappingProps
from .parking_lot import LotPart


@dataclass(frozen=True, slots=True)
class Member:
    """A ``KeyedConsumer`` and the settings that affect the function's other consumers."""

    construct: Construct
    part: LotPart
    props: MappingProps
    alarms: AlarmProps | None


class SharedFunction(Construct):
    """The consumers of one function, in order. The last member's variables apply."""

    def __init__(self, scope: Construct, construct_id: str) -> None:
        super().__init__(scope, construct_id)
        self.members: list[Member] = []
        Aspects.of(self).add(_OverrideWarnings(self.members), priority=AspectPriority.READONLY)

    @classmethod
    def of(cls, function: lambda_.IFunction) -> SharedFunction:
        # In Python, an imported alias cannot be the scope of a construct.
        stack, name = function.stack, f"ShardlaneConsumers{function.node.addr}"
        return cast(SharedFunction, stack.node.try_find_child(name) or cls(stack, name))

    @property
    def redrive_batch_size(self) -> int:
        """A redrive can deliver records of any of the streams, so the smallest size applies."""
        return min(each.props.batch_size for each in self.members)

    def alarms_named_like(self, part: LotPart, alarms: AlarmProps) -> list[AlarmProps]:
        """Returns the alarm settings of the members with the same lot and alarm names."""
        return [
            each.alarms
            for each in self.members
            if each.part == part and each.alarms and each.alarms.name_prefix == alarms.name_prefix
        ]


@jsii.implements(IAspect)
class _OverrideWarnings:
    """Runs at synthesis, when the last consumer is known."""

    def __init__(self, members: list[Member]) -> None:
        self._members = members

    def visit(self, node: IConstruct) -> None:
        for member in self._members[:-1]:
            _warn_if_overridden(member, self._members[-1])


def _warn_if_overridden(member: Member, last: Member) -> None:
    warn = Annotations.of(member.construct).add_warning_v2
    cause = f"{last.construct.node.path} sets the environment variables of the same function"
    if member.part.environment != last.part.environment:
        warn(
            "shardlane:unused-lot",
            f"The parking lot {_describe(member.part)} is not used, because {cause}. Both streams "
            f"use {_describe(last.part)}. Records in the unused lot are not redriven, newer "
            "records overtake them, and its alarms get no data. Check it with `shardlane parked`, "
            f"then pass the `part` of {last.construct.node.id} as this construct's `consumer`.",
        )
    if member.props.policy is not last.props.policy:
        warn(
            "shardlane:overridden-policy",
            f"The policy {member.props.policy} is overridden by {last.props.policy}, because "
            f"{cause}. Give both consumers the same policy, or use a function for each.",
        )


def _describe(part: LotPart) -> str:
    return f"{part.lot.node.path} (consumer {part.consumer!r})"
