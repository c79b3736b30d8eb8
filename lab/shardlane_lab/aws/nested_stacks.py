"""Loads the nested stacks whose templates are in a cloud assembly."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from shardlane_cli.common.files import InputError, read_text
from shardlane_cli.lint.cloud_assembly import find_template_asset, shorten_logical_id
from shardlane_cli.lint.nested import MAX_NESTED_STACKS
from shardlane_cli.lint.template import parse_template
from shardlane_lab.aws.assembly import Stack
from shardlane_lab.aws.intrinsics import NESTED_STACK
from shardlane_lab.errors import TemplateError


def with_nested(stacks: Iterable[Stack], skip: Callable[[Stack, str, str], None]) -> list[Stack]:
    """Returns ``stacks``, followed by their nested stacks at every depth.

    ``skip`` receives the parent, the logical ID and the reason for each one that cannot be loaded.
    """
    all_stacks = list(stacks)
    limit = len(all_stacks) + MAX_NESTED_STACKS
    for parent in all_stacks:  # The list grows during the loop.
        for logical_id, resource in parent.resources.items():
            if resource["Type"] != NESTED_STACK:
                continue
            try:
                if len(all_stacks) >= limit:
                    raise TemplateError(f"there are more than {MAX_NESTED_STACKS} nested stacks")
                all_stacks.append(_load(parent, logical_id))
            except (InputError, TemplateError) as error:
                skip(parent, logical_id, str(error))
    return all_stacks


def _load(parent: Stack, logical_id: str) -> Stack:
    """Loads a nested stack. It keeps its parent's assets, because it has no asset manifest."""
    url = parent.resources[logical_id].get("Properties", {}).get("TemplateURL")
    if (file := find_template_asset(url, parent.assets)) is None:
        raise TemplateError("the template of this nested stack is not part of the cloud assembly")
    template = parse_template(read_text(file), str(file))
    # A macro such as AWS::Include has no type, so its name is used as the type.
    resources = {name: {"Type": name} | resource for name, resource in template.resources.items()}
    # YAML reads an empty section, such as "Outputs:", as null.
    sections = {name: value for name, value in template.document.items() if value is not None}
    return replace(
        parent,
        name=f"{parent.name}-{shorten_logical_id(logical_id, parent.resources)}",
        template=sections | {"Resources": resources},
        parent=(parent, logical_id),
    )
