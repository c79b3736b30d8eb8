"""A first use in an empty folder, for each way of installing the packages.

An installation from Git uses the last commit, not the working tree.
"""

import json
import os
import shutil
import venv

import pytest

from tests.e2e.packaging.builds import ROOT, run, wheels
from tools.install import with_pip, with_uv

__all__ = ["wheels"]


@pytest.mark.parametrize("install", [with_uv, with_pip])
@pytest.mark.parametrize("source", ["wheel", "git"])
def test_the_demo_and_the_example_work_without_a_clone(install, source, wheels, tmp_path):
    library, lab = (each.as_uri() for each in wheels.values())
    if source == "git":
        library = ROOT.as_uri().replace("file://", "git+file://localhost")  # older pip needs a host
        lab = f"{library}#subdirectory=lab"
    venv.create(tmp_path / "env", symlinks=True)
    scripts = tmp_path / "env/bin"
    packages = (f"shardlane[cli,cdk] @ {library}", f"shardlane-lab[lab] @ {lab}", "pytest")
    assert install(scripts / "python", packages)
    if source == "wheel":  # As on macOS, where awslambdaric has no native module.
        for native in tmp_path.glob("env/lib/*/site-packages/runtime_client*.so"):
            native.unlink()

    def user_runs(command, folder):
        return run(*command.split(), folder=folder, PATH=f"{scripts}:{os.environ['PATH']}")

    assert "lambda-efo" in user_runs("shardlane-lab demo --seconds 3", tmp_path)
    assert (tmp_path / "out/demo/report.html").is_file()

    example = tmp_path / "example"
    generated = shutil.ignore_patterns("out", "cdk.out", "__pycache__")
    shutil.copytree(ROOT / "examples/existing_stream", example, ignore=generated)
    assert " passed" in user_runs("python -m pytest -q", example)
    response = user_runs("shardlane-lab invoke billing events/orders.json", example)
    assert json.loads(response) == {"batchItemFailures": []}
    user_runs("shardlane-lab dashboard --assembly out/assembly", example)
    assert "ArrivalToHandlerLatency" in (example / "out/dashboard.html").read_text("utf-8")
