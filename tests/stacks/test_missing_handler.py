"""``add_function`` warns of a folder without ``handler.py``, and the lab shows the warning."""

from dataclasses import replace
from pathlib import Path

import pytest
from aws_cdk import Annotations

from shardlane_lab.aws.assembly import synthesis_warnings
from shardlane_lab.cli import local_warnings
from stacks.functions import FunctionNames, add_function
from tests.stacks.bare_app import shared_resources
from tests.support.binaries import write_files

WARNING_ID = "shardlane:missing-handler"
MISNAMED = {"app": "app.py", "console": "lambda_function.py", "nested": "handler/handler.py"}
OTHERS = {"module": "handler.py", "package": "handler/__init__.py", "acknowledged": "app.py"}


@pytest.fixture(scope="module")
def cdk_out(tmp_path_factory):
    sources = tmp_path_factory.mktemp("app")
    shared = shared_resources(tmp_path_factory.mktemp("cdk"))
    assert shared.layers  # This creates the layers from the repository, before the sources change.
    shared.stage = replace(shared.stage, sources=sources)
    for folder, file in (MISNAMED | OTHERS).items():
        write_files(sources, {f"functions/{folder}/{file}": b"lambda_handler = print"})
        function = add_function(shared, folder, FunctionNames(folder), memory_mb=256, timeout_s=30)
        if folder == "acknowledged":
            Annotations.of(function).acknowledge_warning(WARNING_ID)
    return Path(shared.stack.node.root.synth().directory)


def test_warning_names_the_folder_and_the_expected_file(cdk_out):
    warnings = sorted(synthesis_warnings(cdk_out, WARNING_ID))
    for folder, warning in zip(MISNAMED, warnings, strict=True):
        assert f"functions/{folder} has no handler.py." in warning
        assert "unless a layer or an override supplies" in warning


def test_invoke_and_up_report_the_warning(cdk_out, capsys):
    local_warnings.report([], cdk_out)
    lines = [line for line in capsys.readouterr().err.splitlines() if WARNING_ID in line]
    assert len(lines) == len(MISNAMED)
    assert all(line.startswith("warning: ") for line in lines)
