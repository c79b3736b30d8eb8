"""Finds a function of a cloud assembly by its name or by its construct ID."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from shardlane_lab.aws.assembly import Stack, construct_metadata, read_stacks
from shardlane_lab.aws.intrinsics import FUNCTION, Resolver
from shardlane_lab.aws.nested_stacks import with_nested
from shardlane_lab.aws.sandbox import FunctionConfig
from shardlane_lab.aws.template import Template
from shardlane_lab.errors import LabError, TemplateError, UnknownFunction


def find_function(template: Template, folder: Path, wanted: str) -> FunctionConfig:
    """Returns the function with this name, or else the only one with this construct ID or path.

    If no function has that ID, it can be the ID of a construct that contains one function.
    ``template`` is the content of the assembly in ``folder``. Raises ``LabError``.
    """
    with suppress(UnknownFunction):
        return template.function(wanted)
    names = _index_names_by_path(folder)
    matches = [path for path in names if f"/{path}".endswith(f"/{wanted}")]
    matches = matches or [path for path in names if f"/{wanted}/" in f"/{path}"]
    if not matches:
        raise UnknownFunction(wanted, (function.name for function in template.functions))
    if len(matches) > 1:
        raise LabError(
            f"the construct ID {wanted!r} matches {len(matches)} functions; "
            f"choose from: {', '.join(sorted(matches))}"
        )
    (match,) = matches
    first = next(path for path, name in names.items() if name == names[match])
    if first != match:
        raise LabError(
            f"{match} cannot run locally, because {first} has the same function name "
            f"{names[match]!r}, and all stacks share one local account"
        )
    return template.function(names[match])


def _index_names_by_path(folder: Path) -> dict[str, str]:
    """Maps the construct path of each function to its local name, in template order."""
    paths = defaultdict[str, list[str]](list)
    for path, logical_id in construct_metadata(folder, "aws:cdk:logicalId"):
        paths[logical_id].append(path)
    stacks = with_nested(read_stacks(folder), skip=lambda *_: None)
    resolver, names = Resolver(stacks), {}
    for stack in stacks:
        for logical_id, resource in stack.resources.items():
            if resource["Type"] == FUNCTION and (path := _get_path(paths, stack, logical_id)):
                with suppress(TemplateError):  # Such a function cannot be invoked by name either.
                    if resolver.exists(stack, logical_id):
                        names[path.removesuffix("/Resource")] = resolver.name(stack, logical_id)
    return names


def _get_path(paths: defaultdict[str, list[str]], stack: Stack, logical_id: str) -> str:
    """Returns a resource's construct path, or an empty string if the assembly has none."""
    scope = stack.root_path
    if stack.parent is not None:
        # The resource of the nested stack A/B is A/B.NestedStack/B.NestedStackResource.
        scope = _get_path(paths, *stack.parent).rpartition(".NestedStack/")[0]
    # A longer path with the same logical ID belongs to a stack that is nested in this one.
    inside = (path for path in paths[logical_id] if path.startswith(f"{scope}/"))
    return min(inside, key=len, default="")
