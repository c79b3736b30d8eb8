"""Finds the worker's container, image and network in a synthesized app."""

from __future__ import annotations

import json
from typing import Any

from tests.stacks.cloud_assembly import CloudAssembly

TASK = "AWS::ECS::TaskDefinition"


def container(assembly: CloudAssembly) -> dict[str, Any]:
    (found,) = assembly.one(TASK).properties["ContainerDefinitions"]
    return dict(found)


def image_source(assembly: CloudAssembly) -> dict[str, Any]:
    """Returns the staged folder, the Dockerfile and the build arguments of the built image."""
    files = assembly.folder.glob("*.assets.json")
    manifests = (json.loads(path.read_text("utf-8")) for path in files)
    (image,) = (each for found in manifests for each in found.get("dockerImages", {}).values())
    return dict(image["source"])


def network(assembly: CloudAssembly) -> dict[str, Any]:
    service = assembly.one("AWS::ECS::Service").properties
    return dict(service["NetworkConfiguration"]["AwsvpcConfiguration"])
