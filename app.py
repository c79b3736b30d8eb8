"""The CDK app. ``npx aws-cdk@latest deploy`` runs this file."""

from pathlib import Path
from typing import Any

from stacks import startup

if __name__ == "__main__":
    startup.prepare()  # The imports below need the project's environment and Node.js.

from aws_cdk import App

from stacks import compat
from stacks.acknowledged import acknowledge
from stacks.config_file import ROOT, default_context
from stacks.latency_only_stack import LatencyOnlyStack
from stacks.order_latency_stack import OrderLatencyStack
from stacks.stage import select_stage


def build(app: App, sources: Path = ROOT) -> None:
    """Adds the stage that ``-c stage=NAME`` selects from ``cdk.json``. The tests also call this."""
    stage = select_stage(app, sources)
    options: dict[str, Any] = {}
    # Add stack arguments, such as env, here: docs/getting-started/deploy.md#stack-arguments

    if stage.settings.layout == "four-stacks":  # This former layout ignores the options.
        stack = compat.add_four_stacks(app, stage)
    elif stage.settings.layout == "latency-only":
        stack = LatencyOnlyStack(app, stage.prefix, stage=stage, **options)
    else:
        stack = OrderLatencyStack(app, stage.prefix, stage=stage, **options)
    stage.warn_of_unused_context(stack)
    stage.add_tags(app)
    acknowledge(app)


if __name__ == "__main__":
    with startup.exit_on_error():
        app = App(context=default_context(), outdir=startup.outdir(), analytics_reporting=False)
        build(app)
        app.synth()
