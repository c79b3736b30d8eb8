"""``add_function`` warns of a folder without ``handler.py``, and the lab shows the warning."""

from dataclasses import replace
from pathlib import Path

import pytest

from shardlane_lab.aws.assembly import synthesis_warnings
from shardlane_lab.cli import local_warnings
from stacks.functions import FunctionNames, add_function
from tests.e2e.docs.blocks import named
from tests.stacks.bare_app import shared_resources
from tests.support.binaries import write_files

WARNING_ID = "shardlane:missing-handler"
MISNAMED = {"app": "app.py", "console": "lambda_function.py", "nested": "handler/handler.py"}
OTHERS = {"module": "handler.py", "package": "handler/__init__.py"}


def add_functions(sources, out, files):
    """Returns an app, and the result of ``add_function`` for each folder with its only file."""
    shared = shared_resources(out)
    assert shared.layers  # This creates the layers from the repository, before the sources change.
    shared.stage = replace(shared.stage, sources=sources)
    functions = []
    for folder, file in files.items():
        write_files(sources, {f"functions/{folder}/{file}": b"lambda_handler = print"})
        names = FunctionNames(folder)
        functions.append(add_function(shared, folder, names, memory_mb=256, timeout_s=30))
    return shared.stack.node.root, functions


@pytest.fixture(scope="module")
def cdk_out(tmp_path_factory):
    app, _ = add_functions(*map(tmp_path_factory.mktemp, ("app", "cdk")), MISNAMED | OTHERS)
    return Path(app.synth().directory)


def test_warning_names_the_folder_and_the_expected_file(cdk_out):
    warnings = sorted(synthesis_warnings(cdk_out, WARNING_ID))
    for folder, warning in zip(MISNAMED, warnings, strict=True):
        assert f"functions/{folder} has no handler.py." in warning
        assert "unless a layer or an override supplies" in warning


def test_manuals_block_clears_the_warning_on_the_construct_whose_path_it_shows(tmp_path):
    files = {"accepted": "app.py", "other": "app.py"}
    app, (accepted, other) = add_functions(tmp_path / "app", tmp_path / "cdk", files)
    block = named("cdk-acknowledge").text.replace("shardlane:vpc", WARNING_ID)
    exec(block, {"consumer": accepted})
    (warning,) = synthesis_warnings(Path(app.synth().directory), WARNING_ID)
    assert warning.startswith(f"{other.node.path}: ")
    assert warning.endswith(f"[ack: {WARNING_ID}]")


def test_invoke_and_up_report_the_warning(cdk_out, capsys):
    local_warnings.report([], cdk_out)
    lines = [line for line in capsys.readouterr().err.splitlines() if WARNING_ID in line]
    assert len(lines) == len(MISNAMED)
    assert all(line.startswith("warning: ") for line in lines)
