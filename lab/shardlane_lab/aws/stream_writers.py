"""Recognizes the resources of a template that write to a Kinesis stream on AWS.

A service integration has the stream or a Kinesis action in a property. Code, such as a container,
is recognized by its role. Source: each resource type in the CloudFormation template reference.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any

from shardlane_lab.aws.assembly import Stack
from shardlane_lab.aws.intrinsics import Resolver
from shardlane_lab.errors import TemplateError

_DESTINATION_PROPERTIES = {
    "AWS::ApiGateway::Method": ("Integration",),
    "AWS::ApiGateway::RestApi": ("Body",),
    "AWS::ApiGatewayV2::Api": ("Body",),
    "AWS::ApiGatewayV2::Integration": ("IntegrationSubtype", "IntegrationUri"),
    "AWS::CloudFront::RealtimeLogConfig": ("EndPoints",),
    "AWS::Connect::InstanceStorageConfig": ("KinesisStreamConfig",),
    "AWS::CustomerProfiles::EventStream": ("Uri",),
    "AWS::DMS::Endpoint": ("KinesisSettings",),
    "AWS::DynamoDB::GlobalTable": ("Replicas",),
    "AWS::DynamoDB::Table": ("KinesisStreamSpecification",),
    "AWS::Events::Rule": ("Targets",),
    "AWS::IoT::TopicRule": ("TopicRulePayload",),
    "AWS::Logs::AccountPolicy": ("PolicyDocument",),
    "AWS::Logs::Destination": ("TargetArn",),
    "AWS::Logs::SubscriptionFilter": ("DestinationArn",),
    "AWS::Pinpoint::EventStream": ("DestinationStreamArn",),
    "AWS::Pipes::Pipe": ("Target", "TargetParameters"),
    "AWS::Rekognition::StreamProcessor": ("KinesisDataStream",),
    "AWS::Scheduler::Schedule": ("Target",),
    "AWS::StepFunctions::StateMachine": ("Definition", "DefinitionString"),
}
_DESTINATION = re.compile(
    r'(^|"DestinationArn"\s*:\s*")arn:[^:]+:kinesis:[^:]*:[^:]*:stream/'
    r"|(?i:kinesis[:-](action/)?PutRecord)"
    r"|^Kinesis(DataStream|Settings|(Stream)?Parameters|StreamConfig|StreamSpecification)?$"
)
"""Matches a stream's ARN, a write action, or the name of a property that only a Kinesis destination
has. An ARN inside other text, such as the event of a redrive schedule, is not a destination."""
_ROLE = "AWS::IAM::Role"
_POLICIES = ("AWS::IAM::Policy", "AWS::IAM::ManagedPolicy", "AWS::IAM::RolePolicy")


class StreamWriters:
    def __init__(self, stacks: Sequence[Stack], resolver: Resolver) -> None:
        self._resolver = resolver
        self._roles: set[str] = set()
        """The names of the roles that the app allows to write to a stream."""
        for stack in stacks:
            for logical_id in stack.resources:
                with suppress(TemplateError):
                    self._roles.update(self._find_granted_roles(stack, logical_id))

    def has_stream_destination(self, stack: Stack, logical_id: str) -> bool:
        names = _DESTINATION_PROPERTIES.get(stack.resources[logical_id]["Type"], ())
        return any(map(_DESTINATION.search, self._read_strings(stack, logical_id, *names)))

    def has_writing_role(self, stack: Stack, logical_id: str) -> bool:
        return any(
            ":role/" in text and text.rpartition("/")[2] in self._roles
            for text in self._iter_strings(stack, stack.resources[logical_id].get("Properties"))
        )

    def _find_granted_roles(self, stack: Stack, logical_id: str) -> Iterator[str]:
        """Yields the names of the roles that this role or policy allows to write to a stream."""
        resource = stack.resources[logical_id]
        if resource["Type"] not in (_ROLE, *_POLICIES):
            return
        managed = self._read_strings(stack, logical_id, "ManagedPolicyArns")
        has_full_access = any(arn.endswith("/AmazonKinesisFullAccess") for arn in managed)
        if has_full_access or _allows_writing(resource):
            if resource["Type"] == _ROLE:
                yield self._resolver.name(stack, logical_id)
            else:
                properties = resource["Properties"]
                roles = properties.get("Roles", properties.get("RoleName"))
                yield from self._iter_strings(stack, roles)

    def _read_strings(self, stack: Stack, logical_id: str, *names: str) -> Iterator[str]:
        properties = stack.resources[logical_id].get("Properties") or {}
        selected = {name: properties[name] for name in names if name in properties}
        return self._iter_strings(stack, selected)

    def _iter_strings(self, stack: Stack, value: Any) -> Iterator[str]:
        """Yields every string and property name in a value, which is resolved where possible."""
        # The value can belong to any resource, and use a form that the resolver does not expect.
        with suppress(TemplateError, LookupError, TypeError, ValueError):
            value = self._resolver.resolve(stack, value)
        if isinstance(value, str):
            yield value
        elif isinstance(value, Mapping):
            yield from map(str, value)
            value = list(value.values())
        for item in value if isinstance(value, list) else ():
            yield from self._iter_strings(stack, item)


def _allows_writing(value: Any) -> bool:
    """Returns whether the value contains a policy statement that allows a Kinesis write action."""
    match value:
        case {"Effect": "Allow", "Action": actions}:
            patterns = map(str, actions if isinstance(actions, list) else [actions])
            return any(
                pattern != "*" and fnmatchcase(action, pattern.lower())
                for pattern in patterns
                for action in ("kinesis:putrecord", "kinesis:putrecords")
            )
        case dict():
            return any(map(_allows_writing, value.values()))
    return isinstance(value, list) and any(map(_allows_writing, value))
