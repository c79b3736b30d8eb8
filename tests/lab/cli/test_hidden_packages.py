"""Under ``invoke`` and ``up``, a function can import what it could import on AWS."""

import asyncio
import json
import site
import socket
import sys
import venv
from importlib.util import find_spec
from pathlib import Path

import pytest

from shardlane_lab.aws.functions import LocalFunction
from shardlane_lab.aws.sandbox import FunctionConfig
from shardlane_lab.aws.visible_packages import hide_undeployed_packages
from shardlane_lab.cli.main import main
from tests.lab.aws.synthesized_app import SynthesizedApp, function
from tests.lab.cli.lab_command import started
from tests.support.binaries import write_files

HANDLER = "\ndef handler(event, context):\n    return 'handled'\n"
TRACED = """from aws_lambda_powertools import Tracer
tracer = Tracer()
@tracer.capture_lambda_handler
def handler(event, context):
    tracer.put_annotation("key", "value")
    return tracer.capture_method(lambda: "handled")()
"""


def deploy(folder, *modules):
    folder.mkdir(exist_ok=True)
    for spec in map(find_spec, modules):
        source = Path(spec.origin).parent if spec.submodule_search_locations else Path(spec.origin)
        (folder / source.name).symlink_to(source)


def invoked(folder, code, files=None, **settings):
    write_files(folder, {"code/app.py": code.encode()} | (files or {}))
    config = FunctionConfig(
        name="f",
        handler="app.handler",
        code_folder=folder / "code",
        layer_folders=tuple(folder.glob("layer")),
        timeout_s=120,
        **settings,
    )

    async def invoke():
        local = LocalFunction(hide_undeployed_packages(config))
        try:
            return await local.invoke({})
        finally:
            await local.stop()

    return asyncio.run(invoke())


@pytest.fixture
def daemon():
    """A socket in place of the X-Ray daemon, and the variable that names it."""
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(("127.0.0.1", 0))
        server.setblocking(False)
        yield server, {"AWS_XRAY_DAEMON_ADDRESS": f"127.0.0.1:{server.getsockname()[1]}"}


@pytest.fixture
def without_sdk(tmp_path, daemon):
    traced = function("f", Timeout=60, Environment={"Variables": daemon[1]})
    SynthesizedApp(tmp_path).stack("S", {"F": traced}, assets=("code",))
    deploy(tmp_path / "asset.code", "aws_lambda_powertools", "typing_extensions")
    write_files(tmp_path, {"asset.code/app.py": TRACED.encode(), "event": b"{}"})
    return tmp_path


def test_invoke_fails_for_a_tracer_without_its_sdk_and_says_how_to_add_it(without_sdk, capsys):
    assert main(["invoke", "f", str(without_sdk / "event"), "--assembly", str(without_sdk)]) == 1
    out, err = capsys.readouterr()
    assert "No module named 'aws_xray_sdk'" in json.loads(out)["errorMessage"]
    assert err.count("own-consumer.md#add-packages") == 1


def test_up_reports_a_tracer_without_its_sdk(without_sdk):
    with started("up", "--json", "--assembly", without_sdk) as command:
        command.stdout.readline()
        command.terminate()
        _, err = command.communicate(timeout=60)
    assert "No module named 'aws_xray_sdk'" in err
    assert "own-consumer.md#add-packages" in err


def test_a_deployed_tracer_runs_without_warnings_and_sends_nothing(tmp_path, daemon):
    server, variables = daemon
    deploy(tmp_path / "code", "aws_lambda_powertools", "typing_extensions", "aws_xray_sdk", "wrapt")
    result = invoked(tmp_path, TRACED, environment=variables)
    assert result.payload == "handled", result.error
    kinds = [line.split()[0] for line in result.log_lines]
    assert kinds == ["INIT_START", "START", "END", "REPORT"], result.log_lines
    with pytest.raises(BlockingIOError):
        server.recv(1)


def test_optional_imports_and_metadata_find_only_deployed_and_runtime_packages(tmp_path):
    code = """import importlib, boto3, botocore.compat
from importlib import metadata, util
importlib.invalidate_caches()
boto3.resource("s3")
assert not botocore.compat.HAS_CRT
assert not any(map(util.find_spec, ["yaml", "shardlane"]))
assert all(map(metadata.version, ["boto3", "python_dateutil", "own"]))
assert not metadata.entry_points(group="pytest11")
"""
    own = b'Name: own\nVersion: 1\nRequires-Dist: PyYAML; extra == "yaml"\n'
    files = {"layer/python/own-1.dist-info/METADATA": own}
    assert invoked(tmp_path, code + HANDLER, files).error is None


CONDITIONAL = b'Name: own\nRequires-Dist: Jinja2>=3; python_version != "3.13"\n'


@pytest.mark.parametrize(
    "files",
    [
        {"layer/python/lib/python3.13/site-packages/jinja2/__init__.py": b""},
        {"code/jinja2.cpython-39-darwin.so": b""},
        {"code/own-1.dist-info/METADATA": CONDITIONAL, "code/bad-1.dist-info/METADATA": b"\xff"},
    ],
)
def test_a_package_that_is_missing_only_locally_stays_visible_with_dependencies(tmp_path, files):
    code = "import jinja2, importlib.util\nassert not importlib.util.find_spec('yaml')"
    assert invoked(tmp_path, code + HANDLER, files).error is None


@pytest.mark.parametrize(
    ("code", "settings"),
    [
        ("", {"missing_layers": ("arn:aws:lambda:us-east-1:111122223333:layer:unknown:1",)}),
        ("", {"environment": {"PYTHONPATH": "/var/task/vendor"}}),
        ("", {"environment": {"AWS_LAMBDA_EXEC_WRAPPER": "/opt/wrapper"}}),
        ("", {"files": {"layer/python/editable.pth": b"../source"}}),
        ("", {"files": {"layer/requirements.txt": b"pyyaml"}}),
        ("", {"files": {"code/requirements.txt": b"pyyaml"}}),
        ("", {"runtime": "python3.10"}),
        ("import sys; sys.path.append('/mnt/packages')", {}),
    ],
)
def test_nothing_is_hidden_if_the_deployed_packages_are_unknown(tmp_path, code, settings):
    code += "\nimport yaml, importlib.metadata\nimportlib.metadata.version('pyyaml')"
    assert invoked(tmp_path, code + HANDLER, **settings).error is None


@pytest.mark.parametrize(("name", "watch"), [("source", True), ("asset.staged", False)])
def test_a_requirements_file_alone_does_not_make_its_packages_visible(tmp_path, name, watch):
    write_files(tmp_path / name, {"requirements.txt": b"pyyaml"})
    config = FunctionConfig(name="f", handler="app.handler", code_folder=tmp_path / name)
    assert "yaml" not in hide_undeployed_packages(config, watch=watch).visible_packages.modules


def test_a_spawned_process_can_import_the_runtime_packages(tmp_path):
    code = """import jmespath, multiprocessing
def handler(event, context):
    child = multiprocessing.get_context("spawn").Process(target=jmespath.compile, args=["a"])
    child.start()
    child.join()
    return child.exitcode
"""
    assert invoked(tmp_path, code).payload == 0


EDITABLE_FINDER = b"""import importlib.util, sys
class Finder:
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        return importlib.util.spec_from_file_location(name, __file__) if name == "mapped" else None
sys.meta_path.append(Finder)
"""


def test_editable_and_namespace_packages_are_visible_only_if_deployed(tmp_path, monkeypatch):
    environment = tmp_path / "code/.venv"
    venv.create(environment, symlinks=True)
    lines = [str(tmp_path / name) for name in ("code", "layer/python", "other")]
    lines += [f"import site; site.addsitedir({site.getsitepackages()[0]!r})", "import finder"]
    installed = {"e.pth": "\n".join(lines).encode(), "finder.py": EDITABLE_FINDER, "ns/c.py": b""}
    write_files(next(environment.glob("lib/*/site-packages")), installed)
    monkeypatch.setattr(sys, "executable", str(environment / "bin/python"))
    code = """from importlib.util import find_spec
def handler(event, context):
    return list(filter(find_spec, ["ns.a", "ns.b", "ns.c", "linked", "mapped"]))
"""
    files = dict.fromkeys(("code/ns/a.py", "layer/python/ns/b.py", "other/linked.py"), b"")
    assert invoked(tmp_path, code, files).payload == ["ns.a", "ns.b"]
    assert len(invoked(tmp_path, code, missing_layers=("unknown",)).payload) == 5
