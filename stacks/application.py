"""Builds the stage that the CDK context selects."""

from __future__ import annotations

from pathlib import Path

from aws_cdk import Annotations, App, Tags

from stacks.acknowledged import acknowledge
from stacks.compat import FourStacks
from stacks.overrides import from_json, split_context
from stacks.settings import DEFAULT_STAGE, stage_settings
from stacks.stage import StageBuilder

UNTAGGED = [
    # A stream consumer's tags are create-only. A changed tag would replace the consumer and its
    # mapping, which would lose its position in the stream.
    "AWS::Kinesis::StreamConsumer",
    # CloudFormation propagates stack tags to every resource, including stream consumers.
    "aws:cdk:stack",
]


def compose(app: App, sources: Path) -> None:
    """``sources`` contains ``functions`` and ``layers/dependencies``. Raises ``SettingsError``."""
    context = app.node.get_all_context()
    stage = context.get("stage") or DEFAULT_STAGE
    overrides, unused = split_context(context, stage)
    settings = stage_settings(stage, from_json(context.get("stages")), overrides)
    builder = FourStacks if settings.layout == "four-stacks" else StageBuilder
    stack = builder(app, stage, settings, sources).build()
    for key in unused:
        Annotations.of(stack).add_warning_v2(
            "shardlane:unused-context", f"The context key {key!r} is not a setting and is ignored."
        )
    for key, value in settings.tags.items():
        Tags.of(app).add(key, value, exclude_resource_types=UNTAGGED)
    acknowledge(app)
