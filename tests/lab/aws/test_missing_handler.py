"""The lab names the handler's module if that module is missing, and says how to supply it."""

import pytest

from shardlane_lab.aws.sandbox import FunctionConfig
from shardlane_lab.aws.visible_packages import hide_undeployed_packages
from shardlane_lab.cli.main import main
from tests.lab.aws.synthesized_app import SynthesizedApp, function
from tests.support.binaries import write_files


def read_hints(sandboxed, handler, hides_packages=True, **options):
    sandboxed.options |= {"handler": handler, **options}
    if hides_packages:
        config = FunctionConfig(name="orders", handler=handler, code_folder=sandboxed.folder)
        sandboxed.options["visible_packages"] = hide_undeployed_packages(config).visible_packages
    (result,) = sandboxed.invoke({})
    assert result.error["errorType"] == "Runtime.ImportModuleError"
    return [line for line in sandboxed.lines if line.startswith("hint: ")]


@pytest.mark.parametrize(
    ("handler", "file", "options"),
    [
        ("handler.lambda_handler", "handler.py", {}),
        ("handler.lambda_handler", "handler.py", {"hides_packages": False}),
        ("handler.handle", "handler.py", {"environment": {"AWS_LAMBDA_LOG_FORMAT": "JSON"}}),
        ("src/app.handle", "src/app.py", {}),
        ("orders.main.handle", "orders/main.py", {}),
        ("missing.main.handle", "missing/main.py", {}),
    ],
)
def test_hint_names_the_missing_handler_module(sandboxed, handler, file, options):
    write_files(sandboxed.folder, {"app.py": b"", "orders/__init__.py": b""})
    (hint,) = read_hints(sandboxed, handler, **options)
    assert f"The handler is {handler}," in hint
    assert f"the file {file} " in hint
    assert "package" not in hint


@pytest.mark.parametrize("missing", ["billing", "billing_app_models"])
def test_hint_for_a_missing_import_of_the_handler_advises_a_package(sandboxed, missing):
    sandboxed.write(f"import {missing}", "billing_app.py")
    (hint,) = read_hints(sandboxed, "billing_app.handle")
    assert "Add a missing package" in hint


@pytest.mark.parametrize(
    ("module", "remedy"),
    [("handler", "handler.py"), ("vendor_agent.wrapper", "vendor_agent/wrapper.py")],
    ids=["misnamed file", "wrapper's package"],
)
def test_invoke_advises_renaming_the_file_and_then_adding_a_package(
    tmp_path, capsys, module, remedy
):
    handler, code = f"{module}.lambda_handler", b"def lambda_handler(event, context): pass"
    resources = {"F": function("f", Handler=handler, Timeout=60)}
    SynthesizedApp(tmp_path).stack("S", resources, assets=("code",))
    write_files(tmp_path, {"asset.code/lambda_function.py": code, "event": b"{}"})
    command = ["invoke", "f", str(tmp_path / "event"), "--assembly", str(tmp_path)]
    assert main(command) == 1
    err = capsys.readouterr().err
    assert (
        f"Rename the handler's file, or correct the setting {handler}. If a package provides the "
        "handler, add it to the function's code or to a layer."
    ) in err
    assert f"its module {module} was not found" in err
    write_files(tmp_path / "asset.code", {remedy: code})
    assert main(command) == 0
    assert "warning" not in capsys.readouterr().err
