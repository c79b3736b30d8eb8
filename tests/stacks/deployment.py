"""Predicts how CloudFormation updates an existing stack to a new template.

The create-only properties come from the schema of each resource type.
"""

from __future__ import annotations

import json
from functools import cache
from typing import Any

from tests.stacks.cloud_assembly import CloudAssembly, Resource

KEPT = {
    "AWS::DynamoDB::Table",
    "AWS::Kinesis::Stream",
    "AWS::Kinesis::StreamConsumer",
    "AWS::Lambda::EventSourceMapping",
    "AWS::Lambda::Function",
    "AWS::S3::Bucket",
    "AWS::SQS::Queue",
}
"""The types whose resources contain data, keep a position in a stream, or are used by name."""
UNIQUE = {
    "AWS::Kinesis::StreamConsumer": ("StreamARN", "ConsumerName"),
    "AWS::Lambda::EventSourceMapping": ("FunctionName", "EventSourceArn"),
}
"""Combinations of properties that must be unique, although the schema does not say so."""


def lost(before: CloudAssembly, after: CloudAssembly) -> list[str]:
    """Return the types of the ``KEPT`` resources that the update deletes or replaces."""
    return sorted(each.type for each in replaced(before, after) if each.type in KEPT)


def replaced(before: CloudAssembly, after: CloudAssembly) -> list[Resource]:
    """All resources that are deleted or replaced."""
    gone = _gone(before, after)
    return [each for each in before.resources if each.logical_id in gone]


def conflicts(before: CloudAssembly, after: CloudAssembly) -> list[str]:
    """Return the conflicts that would make the update fail.

    New resources are created before old ones are deleted, so they must not share a name with them,
    or both a function and an event source.
    """
    gone = _gone(before, after)
    there = {each.logical_id for each in before.resources}
    taken = {identity: each for each in before.resources if (identity := _identity(each, set()))}
    made = [each for each in after.resources if each.logical_id in gone | (_ids(after) - there)]
    return [
        f"{each.logical_id} is made while {taken[identity].logical_id} is there"
        for each in made
        if (identity := _identity(each, gone)) in taken
    ]


def _ids(assembly: CloudAssembly) -> set[str]:
    return {each.logical_id for each in assembly.resources}


def _gone(before: CloudAssembly, after: CloudAssembly) -> set[str]:
    later = {each.logical_id: each for each in after.resources}
    found = _ids(before) - set(later)
    while True:
        more = {
            each.logical_id
            for each in before.resources
            if each.logical_id not in found and _is_replaced(each, later[each.logical_id], found)
        }
        if not more:
            return found
        found |= more


def _is_replaced(before: Resource, after: Resource, gone: set[str]) -> bool:
    """Return whether the type or a create-only property changes.

    A property also changes if it refers to a resource that is replaced.
    """
    names = _pointed(before.type, "createOnlyProperties")
    values = [before.properties.get(name) for name in names]
    return (
        before.type != after.type
        or values != [after.properties.get(name) for name in names]
        or any(f'"{each}"' in json.dumps(values) for each in gone)
    )


def _identity(resource: Resource, replaced: set[str]) -> str | None:
    names = UNIQUE.get(resource.type) or _pointed(resource.type, "primaryIdentifier")
    values = [resource.properties.get(name) for name in names]
    if None in values:
        return None
    text = json.dumps([resource.type, values])
    for each in replaced:
        text = text.replace(f'"{each}"', f'"the new {each}"')
    return text


@cache
def _pointed(resource_type: str, kind: str) -> tuple[str, ...]:
    """Return the top-level properties that the resource type's schema lists under ``kind``."""
    # This import takes seconds, so at module level it would slow down test collection.
    from cfnlint.schema.manager import PROVIDER_SCHEMA_MANAGER

    if resource_type.startswith(("Custom::", "AWS::CDK::")):
        return ()
    schema: dict[str, Any] = PROVIDER_SCHEMA_MANAGER.get_resource_schema(
        "us-east-1", resource_type
    ).schema
    return tuple(
        pointer.removeprefix("/properties/").split("/")[0] for pointer in schema.get(kind, ())
    )
