"""Creates an app with no consumers, to which a test adds its own functions."""

from aws_cdk import App, Stack

from stacks.shared import SharedResources
from stacks.stage import select_stage
from stacks.synth import NO_BUNDLING, ROOT


def shared_resources(folder):
    context = {"stage": "dev", "stages": {"dev": {"removal": "destroy"}}} | NO_BUNDLING
    app = App(context=context, outdir=str(folder))
    return SharedResources(Stack(app, "app"), select_stage(app, ROOT))
