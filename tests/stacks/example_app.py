"""Synthesizes an example's CDK app with the constructs of the working tree."""

import runpy
import sys

import pytest

from stacks import constructs
from tests.stacks.cloud_assembly import CloudAssembly


def synthesize(folder, out, **context):
    from aws_cdk import App

    with pytest.MonkeyPatch.context() as patch:
        # An editable installation has only a copy of the constructs, which can be out of date.
        patch.setitem(sys.modules, "shardlane_cdk", constructs)
        app = App(outdir=str(out), context=context)
        runpy.run_path(str(folder / "app.py"))["build"](app)
        app.synth()
    return CloudAssembly(out)
