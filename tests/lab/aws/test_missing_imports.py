"""Imports that work next to the lab but would fail on AWS."""

import json

import pytest

from shardlane_lab.aws.missing_imports import missing_imports
from shardlane_lab.aws.sandbox import FunctionConfig
from shardlane_lab.cli.main import main
from tests.lab.aws.synthesized_app import SynthesizedApp, function

OPTIONAL = "def f():\n    import rich"


@pytest.mark.parametrize(
    ("source", "files", "expected"),
    [
        ("import json, boto3\nfrom botocore.config import Config", {}, {}),
        ("import os\nfrom shardlane import Record", {}, {"shardlane": "app.py:2"}),
        (OPTIONAL, {}, {"rich": "app.py:2"}),
        ("try:\n    import ujson\nexcept ImportError:\n    pass", {}, {}),
        ("if TYPE_CHECKING:\n    import mypy_boto3", {}, {}),
        ("", {"code/test_app.py": "import pytest"}, {}),
        (
            "from lib import a",
            {"code/lib/a.py": "from . import b", "code/lib/b.py": "import redis"},
            {"redis": "lib/b.py:1"},
        ),
        ("import lib", {"layer/python/lib/__init__.py": OPTIONAL}, {}),
        ("import lib", {"layer/python/lib.py": "import pydantic"}, {"pydantic": "lib.py:1"}),
        ("import lib", {"layer/lib.py": ""}, {"lib": "app.py:1"}),
        ("import lib", {"code/lib.py": OPTIONAL, "code/lib-1.dist-info/RECORD": "lib.py,,"}, {}),
        ("import fast", {"code/fast.cpython-313-aarch64-linux-gnu.so": ""}, {}),
    ],
)
def test_only_required_imports_that_are_not_deployed_are_reported(
    tmp_path, source, files, expected
):
    for name, text in {"code/app.py": source, "layer/README": "", **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    config = FunctionConfig(
        name="f",
        handler="app.handler",
        code_folder=tmp_path / "code",
        layer_folders=(tmp_path / "layer",),
    )
    assert missing_imports(config) == expected


def test_invoke_warns_of_an_import_that_the_event_does_not_reach(tmp_path, capsys):
    SynthesizedApp(tmp_path).stack("S", {"F": function(Timeout=60)}, assets=("code",))
    (tmp_path / "asset.code/app.py").write_text(
        "def unused(): import shardlane\n"
        "def handler(event, context):\n    print(event['key'])\n    return event"
    )
    event = tmp_path / "event.json"
    event.write_text(json.dumps({"key": "\x1b[2J"}), encoding="utf-16")
    assert main(["invoke", "handle-orders", str(event), "--assembly", str(tmp_path)]) == 0
    out, err = capsys.readouterr()
    assert json.loads(out) == {"key": "\x1b[2J"}
    assert "handle-orders imports shardlane (app.py:1)" in err
    assert "ShardlaneLayer" in err
    assert "[2J" in err
    assert "\x1b" not in err
