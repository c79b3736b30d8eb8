"""Chooses the part of a cloud assembly to run: its top-level stacks, or one CDK ``Stage``."""

from __future__ import annotations

from pathlib import Path

from shardlane_cli.common.text import quote_for_shell
from shardlane_lab.aws.assembly import has_stacks, read_stacks, stage_folders
from shardlane_lab.aws.nested_stacks import with_nested
from shardlane_lab.errors import LabError


def all_stage_folders(folder: Path) -> list[Path]:
    """Returns the cloud assembly of each ``Stage``, at every depth."""
    stages = (stage for stage in stage_folders(folder) if (stage / "manifest.json").is_file())
    return [found for stage in stages for found in (stage, *all_stage_folders(stage))]


def has_resource(folder: Path, resource_type: str) -> bool:
    """Returns whether a stack of the assembly, other than those of its stages, has this type."""
    stacks = with_nested(read_stacks(folder), skip=lambda *_: None) if has_stacks(folder) else ()
    return any(
        resource["Type"] == resource_type
        for stack in stacks
        for resource in stack.resources.values()
    )


def stages_with(folder: Path, resource_type: str) -> list[Path]:
    """Returns the stages that have this type. If none has it, and the app has no stack outside its
    stages, returns all of them."""
    stages = [stage for stage in all_stage_folders(folder) if has_stacks(stage)]
    found = [stage for stage in stages if has_resource(stage, resource_type)]
    return found if found or has_stacks(folder) else stages


def only_stage(stages: list[Path], command: str) -> Path:
    """Returns the only one of ``stages``. Raises ``LabError`` that says how to choose one."""
    if len(stages) > 1:
        choices = " or ".join(f"--assembly {quote_for_shell(str(stage))}" for stage in stages)
        raise LabError(
            f"the app has {len(stages)} CDK stages. To choose one, run `shardlane-lab {command}` "
            f"with {choices}. Omit -c and --app, because the app is already synthesized."
        )
    return stages[0]
