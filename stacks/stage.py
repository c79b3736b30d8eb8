"""The stage that the CDK context selects."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from aws_cdk import Annotations, App, RemovalPolicy, Stack, Stage, Tags

from stacks.errors import SettingsError
from stacks.overrides import from_json, split_context
from stacks.settings import DEFAULT_STAGE, StageSettings, stage_settings

UNTAGGED = [
    # A stream consumer's tags are create-only. A changed tag would replace the consumer and its
    # mapping, which would lose its position in the stream.
    "AWS::Kinesis::StreamConsumer",
    # CloudFormation propagates stack tags to every resource, including stream consumers.
    "aws:cdk:stack",
]
_TAGGED = "shardlane:tagged"
"""The construct metadata of a CDK ``Stage`` that has the tags of the stack inside it."""


@dataclass(frozen=True)
class StageConfig:
    name: str
    settings: StageSettings
    sources: Path
    """The folder that contains ``functions`` and ``layers/dependencies``."""
    unused_context: Sequence[str]

    @property
    def prefix(self) -> str:
        """The name of the stack, which is also the start of other default names.

        The ``latency-only`` layout has a suffix. Otherwise, choosing it for a deployed stage would
        update that stack, and remove its stream and its other consumers.
        """
        suffix = "-latency" if self.settings.layout == "latency-only" else ""
        return f"shardlane-{self.name}{suffix}"

    @property
    def worker_name(self) -> str:
        return self.settings.worker.name or f"{self.prefix}-worker"

    @property
    def retains_data(self) -> bool:
        return self.settings.removal == "retain"

    @property
    def removal(self) -> RemovalPolicy:
        # Retain resources unless their creation is rolled back, because those left by a failed
        # first deployment would block the next one.
        retain = RemovalPolicy.RETAIN_ON_UPDATE_OR_DELETE
        return retain if self.retains_data else RemovalPolicy.DESTROY

    def stack_arguments(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Returns ``options`` with a default description. Raises ``SettingsError`` for ``tags``."""
        if options.get("tags"):
            raise SettingsError(
                f"the stack does not accept tags; set them in stages.{self.name}.tags of cdk.json. "
                "A stack's own tags reach its stream consumers, and changing one would replace "
                "those consumers and their mappings."
            )
        return {"description": f"shardlane: the {self.name} stage", **options}

    def prepare_cdk_stage(self, stack: Stack) -> None:
        """Adds the tags and warnings of a stack that is in a CDK ``Stage``.

        The end of ``build`` can be too late, because a pipeline's ``add_stage`` synthesizes it.
        """
        scope = Stage.of(stack)
        if scope is not None and not App.is_app(scope):
            self._tag(scope)
            scope.node.add_metadata(_TAGGED, self.name)
            self.warn_of_unused_context(stack)

    def add_tags(self, app: App) -> None:
        """Tags the app, and each CDK ``Stage`` that has no tags yet, because none inherits them."""
        self._tag(app)
        for scope in app.node.find_all()[1:]:
            if isinstance(scope, Stage) and not _is_tagged(scope):
                self._tag(scope)

    def _tag(self, scope: Stage) -> None:
        # A nested stack also passes its tags to its stream consumers. Outside a Stage it keeps
        # them, because removing the tags of a deployed one would replace those consumers.
        excluded = UNTAGGED if App.is_app(scope) else [*UNTAGGED, "AWS::CloudFormation::Stack"]
        for key, value in self.settings.tags.items():
            Tags.of(scope).add(key, value, exclude_resource_types=excluded)

    def warn_of_unused_context(self, stack: Stack) -> None:
        for key in self.unused_context:
            message = (
                f"The context key {key!r} is not a shardlane setting. "
                "It has an effect only if your own code reads it."
            )
            Annotations.of(stack).add_warning_v2("shardlane:unused-context", message)


def _is_tagged(scope: Stage) -> bool:
    return any(entry.type == _TAGGED for entry in scope.node.metadata)


def select_stage(app: App, sources: Path) -> StageConfig:
    """Validates the selected stage with its ``-c`` overrides. Raises ``SettingsError``."""
    context = app.node.get_all_context()
    name = context.get("stage") or DEFAULT_STAGE
    overrides, unused_keys = split_context(context, name)
    settings = stage_settings(name, from_json(context.get("stages")), overrides)
    return StageConfig(name, settings, sources, unused_keys)
