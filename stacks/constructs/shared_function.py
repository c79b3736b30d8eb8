"""Tracks the consumers of one function, which all share its environment variables."""

from __future__ import annotations

from dataclasses import dataclass
from typing import cast

import jsii
from aws_cdk import Annotations, AspectPriority, Aspects, IAspect, Stack
from aws_cdk import aws_lambda as lambda_
from constructs import Construct, IConstruct

from .alarms import AlarmProps, prefix_of
from .function_checks import unqualified
from .mapping_props import MappingProps
from .package_checks import add_package_check
from .parking_lot import LotPart
from .redrive_schedule import RedriveSchedule

_LEFT_RECORDS = (
    "That does not move any records: those left in the old lot are no longer redriven. Save them "
    "with `shardlane export --table TABLE --consumer ID --all --all-records --output FILE`."
)


@dataclass(frozen=True, slots=True)
class Member:
    """A ``KeyedConsumer`` and the settings that affect the function's other consumers."""

    construct: Construct
    part: LotPart
    props: MappingProps
    alarms: AlarmProps | None
    sets_variables: bool
    """False for an alias, a version or an imported function, whose variables the app sets."""
    schedule: RedriveSchedule
    paused: bool
    max_parked_keys: int | None


class SharedFunction(Construct):
    """The consumers of one function and of its aliases and versions, in order."""

    def __init__(self, scope: Construct, construct_id: str, function: lambda_.IFunction) -> None:
        super().__init__(scope, construct_id)
        add_package_check(function)
        self.members: list[Member] = []
        Aspects.of(self).add(_OverrideWarnings(self.members), priority=AspectPriority.READONLY)

    @classmethod
    def of(cls, function: lambda_.IFunction) -> SharedFunction:
        function = unqualified(function)
        # Create the construct under the stack, because in Python an imported function cannot be the
        # scope of a construct.
        stack, name = function.stack, f"ShardlaneConsumers{function.node.addr}"
        return cast(SharedFunction, stack.node.try_find_child(name) or cls(stack, name, function))

    def add(self, member: Member) -> None:
        self.members.append(member)
        # Every schedule redrives the function's whole lot, so a pause must stop all of them.
        if any(consumer.paused for consumer in self.members):
            for consumer in self.members:
                consumer.schedule.disable()

    @property
    def redrive_batch_size(self) -> int:
        """The smallest batch size of the function's consumers, because a redrive can deliver
        records from any of their streams."""
        return min(member.props.batch_size for member in self.members)

    @property
    def max_parked_keys(self) -> int | None:
        """The lowest limit on parked keys among the consumers, because they share one lot."""
        limits = (member.max_parked_keys for member in self.members)
        return min((limit for limit in limits if limit is not None), default=None)

    def alarms_named_like(
        self, stack: Stack, part: LotPart, alarms: AlarmProps
    ) -> list[AlarmProps]:
        """Returns the alarm settings of the members with the same lot and alarm names."""
        return [
            member.alarms
            for member in self.members
            if member.part == part
            and member.alarms
            and prefix_of(Stack.of(member.construct), member.alarms) == prefix_of(stack, alarms)
        ]


@jsii.implements(IAspect)
class _OverrideWarnings:
    """Warns if the consumers of one function have different parking lots or failure policies.

    It runs at synthesis, when the last consumer is known.
    """

    def __init__(self, members: list[Member]) -> None:
        self._members = members

    def visit(self, node: IConstruct) -> None:
        last_applies = all(member.sets_variables for member in self._members)
        warn = _warn_if_overridden if last_applies else _warn_if_different
        for member in self._members[:-1]:
            warn(member, self._members[-1])


def _warn_if_overridden(member: Member, last: Member) -> None:
    warn = Annotations.of(member.construct).add_warning_v2
    cause = f"{last.construct.node.path} sets the environment variables of the same function"
    if member.part.environment != last.part.environment:
        warn(
            "shardlane:unused-lot",
            f"The parking lot {_describe(member.part)} is not used, because {cause}. Both streams "
            f"use {_describe(last.part)}. Records in the unused lot are not redriven, newer "
            "records overtake them, and its alarms get no data. Check it with "
            f"`shardlane parked --table TABLE --consumer {member.part.consumer}`, "
            f"then pass the `part` of {last.construct.node.id} as this construct's `consumer`. "
            f"{_LEFT_RECORDS}",
        )
    if member.props.policy is not last.props.policy:
        warn(
            "shardlane:overridden-policy",
            f"The policy {member.props.policy} is overridden by {last.props.policy}, because "
            f"{cause}. Give both consumers the same policy, or use a function for each.",
        )


def _warn_if_different(member: Member, other: Member) -> None:
    """Warns if two consumers of one function have different parking lots or failure policies.

    The warning names both values, because the construct cannot read which one the app has set.
    """
    warn = Annotations.of(member.construct).add_warning_v2
    cause = f"{other.construct.node.path} invokes the same function or one of its aliases"
    if member.part.environment != other.part.environment:
        warn(
            "shardlane:unused-lot",
            f"Only one of the parking lots {_describe(member.part)} and {_describe(other.part)} "
            f"is used, because {cause}. Records in the lot that the function's variables do not "
            "name are not redriven, and newer records overtake them. Check that lot with "
            "`shardlane parked --table TABLE --consumer ID`, then give both consumers the `part` "
            f"that is in use. {_LEFT_RECORDS}",
        )
    if member.props.policy is not other.props.policy:
        warn(
            "shardlane:overridden-policy",
            f"Only one of the policies {member.props.policy} and {other.props.policy} applies, "
            f"because {cause}. Give both consumers the same policy, or use a function for each.",
        )


def _describe(part: LotPart) -> str:
    return f"{part.lot.node.path} (consumer {part.consumer!r})"
