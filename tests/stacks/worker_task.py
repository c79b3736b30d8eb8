"""Finds the worker's container in a synthesized app."""

from __future__ import annotations

from typing import Any

from tests.stacks.cloud_assembly import CloudAssembly

TASK = "AWS::ECS::TaskDefinition"


def container(assembly: CloudAssembly) -> dict[str, Any]:
    (found,) = assembly.one(TASK).properties["ContainerDefinitions"]
    return dict(found)
