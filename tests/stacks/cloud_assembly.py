"""Reads a synthesized app as plain JSON, and follows the references between its resources."""

from __future__ import annotations

import copy
import fcntl
import hashlib
import json
import os
import re
import shutil
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from shardlane_lab.aws.assembly import construct_metadata, read_stacks
from shardlane_lab.aws.intrinsics import Resolver
from shardlane_lab.dashboard import Recorded
from shardlane_lab.metric import Datum, per_minute
from stacks.synth import file_context, synthesize

STORAGE_TYPES = (
    "AWS::DynamoDB::",
    "AWS::RDS::",
    "AWS::S3::",
    "AWS::SecretsManager::",
    "AWS::SQS::",
)
SHIPPED_STORAGE = ("Lot", "OnFailure", "OnFailureBatches", "Worker", "WorkerLot")
"""The app's top-level constructs that contain a table, a bucket or a queue."""


def synthesized_once(temporary: pytest.TempPathFactory, **context: Any) -> Path:
    """Synthesize the app with ``context`` and without its dependencies layer, once per test run.

    The first process that needs it synthesizes it. The others wait and then read the same files.
    """
    folder = temporary.getbasetemp()
    if "PYTEST_XDIST_WORKER" in os.environ:
        folder = folder.parent
    effective_context = json.dumps(file_context() | context, sort_keys=True)
    folder /= hashlib.sha256(effective_context.encode()).hexdigest()[:12]
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "manifest.json").exists():
            synthesize(folder, context=context, bundle=False)
    return folder


def recorded(data: Iterable[Datum], start_ms: float, minutes: int) -> Recorded:
    """Aggregate the data by minute, for evaluating the alarms and widgets of a template."""
    return Recorded(rows=per_minute(data, start_ms), start_ms=start_ms, minutes=minutes)


class Resource(NamedTuple):
    stack: str
    logical_id: str
    body: dict[str, Any]

    @property
    def type(self) -> str:
        return str(self.body["Type"])

    @property
    def properties(self) -> dict[str, Any]:
        properties: dict[str, Any] = self.body.get("Properties", {})
        return properties


def metrics_of(alarm):
    """The metric of an alarm, or each metric of its expression."""
    queries = alarm.properties.get("Metrics", ())
    metrics = [each["MetricStat"]["Metric"] for each in queries if "MetricStat" in each]
    return metrics or [alarm.properties]


@dataclass(frozen=True)
class CloudAssembly:
    folder: Path

    @cached_property
    def manifest(self) -> dict[str, Any]:
        manifest: dict[str, Any] = json.loads((self.folder / "manifest.json").read_text("utf-8"))
        return manifest

    @cached_property
    def templates(self) -> dict[str, dict[str, Any]]:
        """The templates by stack name."""
        return {
            path.name.removesuffix(".template.json"): json.loads(path.read_text("utf-8"))
            for path in sorted(self.folder.glob("*.template.json"))
        }

    @cached_property
    def resources(self) -> list[Resource]:
        return [
            Resource(stack, logical_id, body)
            for stack, template in self.templates.items()
            for logical_id, body in template["Resources"].items()
        ]

    @cached_property
    def outputs(self) -> dict[str, Any]:
        return {
            name: output["Value"]
            for template in self.templates.values()
            for name, output in template.get("Outputs", {}).items()
        }

    @property
    def annotations(self) -> str:
        """The text of the files that contain the synthesis warnings."""
        paths = [self.folder / "manifest.json", *self.folder.glob("*.metadata.json")]
        return "".join(path.read_text("utf-8") for path in paths)

    @cached_property
    def construct_of(self) -> dict[str, str]:
        """Maps each logical ID to the ID of its top-level construct."""
        paths = construct_metadata(self.folder, "aws:cdk:logicalId")
        return {logical_id: path.split("/")[1] for path, logical_id in paths}

    @cached_property
    def shipped(self) -> CloudAssembly:
        """The app without the consumers and storage that you added, and what only they need.

        Tests that count or list resources use it. Rules for every consumer use the whole app.
        """
        mappings = self.of_type("AWS::Lambda::EventSourceMapping")
        ours = [self.follow(self.outputs[f"{kind}MappingId"])[0] for kind in ("Standard", "Efo")]
        storage = [
            resource
            for resource in self.resources
            if resource.type.startswith(STORAGE_TYPES)
            and self.construct_of[resource.logical_id] not in SHIPPED_STORAGE
        ]
        added = self._needed_by([each for each in mappings if each not in ours] + storage)
        detached = self._without_access_to({resource.logical_id for resource in storage})
        added -= detached._needed_by(ours)
        part = CloudAssembly(self.folder)
        part.__dict__["templates"] = templates = detached.templates
        for resource in self.resources:
            if resource.logical_id in added:
                del templates[resource.stack]["Resources"][resource.logical_id]
        for template in templates.values():
            for name, output in list(template.get("Outputs", {}).items()):
                if added & _references(output):
                    del template["Outputs"][name]
        return part

    @property
    def added(self) -> set[str]:
        """The logical IDs of the resources that ``shipped`` omits."""
        shipped = {resource.logical_id for resource in self.shipped.resources}
        return {resource.logical_id for resource in self.resources} - shipped

    def copy_for_the_lab(self, folder: Path) -> Path:
        """Copy the assembly with a placeholder in each variable that refers to a database.

        The lab cannot resolve a database's endpoint, and the tests do not pass ``--env``.
        """
        shutil.copytree(self.folder, folder, dirs_exist_ok=True)
        copied = CloudAssembly(folder)
        databases = {each.logical_id for each in self.resources if "::RDS::" in each.type}
        for function in copied.of_type("AWS::Lambda::Function"):
            variables = function.properties.get("Environment", {}).get("Variables", {})
            for name, value in variables.items():
                if databases & _references(value):
                    variables[name] = "placeholder"
        for stack, template in copied.templates.items():
            (folder / f"{stack}.template.json").write_text(json.dumps(template), "utf-8")
        return folder

    def stack(self, name: str) -> CloudAssembly:
        """One stack of the assembly. Logical IDs are unique only within a stack."""
        part = CloudAssembly(self.folder)
        part.__dict__["templates"] = {name: self.templates[name]}
        return part

    def of_type(self, resource_type: str) -> list[Resource]:
        return [resource for resource in self.resources if resource.type == resource_type]

    def one(self, resource_type: str, **properties: Any) -> Resource:
        """Returns the only resource of the type whose properties include ``properties``."""
        found = [
            resource
            for resource in self.of_type(resource_type)
            if properties.items() <= _hashable(resource.properties).items()
        ]
        assert len(found) == 1, f"{len(found)} {resource_type} with {properties}"
        return found[0]

    def follow(self, value: Any) -> tuple[Resource, str]:
        """Return the resource and the attribute to which a reference points."""
        if "Ref" in value:
            return self._resource(value["Ref"]), "Ref"
        if "Fn::Join" in value:  # The value is a resource's ARN followed by a suffix.
            parts = value["Fn::Join"][1]
            resource, attribute = self.follow(next(part for part in parts if type(part) is dict))
            return resource, attribute + "".join(part for part in parts if type(part) is str)
        logical_id, attribute = value["Fn::GetAtt"]
        return self._resource(logical_id), attribute

    def resolved(self, value: Any) -> Any:
        """Resolve the value's references with the names that the lab gives the resources."""
        stacks = read_stacks(self.folder)
        return Resolver(stacks).resolve(stacks[0], value)

    def statements(self, role: Resource) -> list[dict[str, Any]]:
        """Return the statements of the role's inline and attached policies."""
        assert "ManagedPolicyArns" not in role.properties
        documents = [each["PolicyDocument"] for each in role.properties.get("Policies", [])]
        documents += [
            policy.properties["PolicyDocument"]
            for policy in self.of_type("AWS::IAM::Policy")
            if {"Ref": role.logical_id} in policy.properties["Roles"]
        ]
        return [statement for document in documents for statement in document["Statement"]]

    def asset_hashes(self) -> dict[str, str]:
        """Map each construct to the S3 key of its code asset, which contains the code's hash."""
        return {
            each.logical_id[:-8]: each.properties[code]["S3Key"]
            for code in ("Code", "Content")
            for each in self.resources
            if "S3Key" in each.properties.get(code, {})
        }

    def _without_access_to(self, logical_ids: set[str]) -> CloudAssembly:
        """Return a copy without the grants and the variables that refer to these resources."""
        part = CloudAssembly(self.folder)
        part.__dict__["templates"] = copy.deepcopy(self.templates)
        for policy in part.of_type("AWS::IAM::Policy"):
            statements = policy.properties["PolicyDocument"]["Statement"]
            statements[:] = [each for each in statements if not logical_ids & _references(each)]
        for function in part.of_type("AWS::Lambda::Function"):
            variables = function.properties.get("Environment", {}).get("Variables", {})
            for name, value in list(variables.items()):
                if logical_ids & _references(value):
                    del variables[name]
        return part

    def _needed_by(self, resources: list[Resource]) -> set[str]:
        """Return the logical IDs of the resources and of all that they refer to, even indirectly.

        A resource brings its whole top-level construct, so a mapping brings its consumer's alarms.
        """
        construct_of = self.construct_of
        found: set[str] = set()
        names = {resource.logical_id for resource in resources}
        while constructs := {construct_of[name] for name in names - found if name in construct_of}:
            found |= {name for name in construct_of if construct_of[name] in constructs}
            bodies = [resource.body for resource in self.resources if resource.logical_id in found]
            names = _references(bodies)
        return found

    def _resource(self, logical_id: str) -> Resource:
        found = [each for each in self.resources if each.logical_id == logical_id]
        assert len(found) == 1, f"{len(found)} resources have the logical id {logical_id}"
        return found[0]


def _references(value: Any) -> set[str]:
    return set(re.findall(r'"(?:Ref": |Fn::GetAtt": \[)"(\w+)"', json.dumps(value)))


def _hashable(properties: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in properties.items() if isinstance(value, str | int)}
