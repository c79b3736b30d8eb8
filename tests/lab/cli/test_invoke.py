"""Payloads for ``invoke``, and what ``invoke`` and ``up`` report before they run a function."""

import base64
import gzip
import json
import os
import sys
from importlib.machinery import EXTENSION_SUFFIXES

import pytest

from shardlane_lab.aws.local_python import unloadable_modules
from shardlane_lab.aws.template import read_assembly
from shardlane_lab.cli.invoke import read_payload
from shardlane_lab.cli.local_warnings import report
from shardlane_lab.cli.main import main
from tests.lab.aws.synthesized_app import SynthesizedApp, attribute, function, mapping, ref, stream
from tests.support.binaries import RISC_V, WINDOWS, write_files

ORDER = '{"id": 1,\r\n "name": "Zoë", "cents": 12.50}'
PYTHON = f"python3.{sys.version_info.minor}"
FOREIGN = "db/_c.cpython-399-x86_64-linux-gnu.so"


@pytest.fixture
def app(tmp_path, monkeypatch):
    """A CDK app in the working directory, with its assembly in ``out``."""
    monkeypatch.chdir(tmp_path)
    write_files(tmp_path, {"cdk.json": b"{}", "function/app.py": b"", "out/cdk.out": b""})
    resources = {
        "F": function(Timeout=60, Runtime="python3.99"),
        "S": stream(),
        "M": mapping(attribute("S"), ref("F")),
    }
    SynthesizedApp(tmp_path / "out").stack("S", resources, assets=("code",))
    handler = "def handler(event, context):\n    return event['Records']"
    write_files(tmp_path / "out/asset.code", {"app.py": handler.encode(), "query.sql": b""})
    return tmp_path


def invoke(app, *options):
    (app / "order.json").write_bytes(ORDER.encode())
    return main(["invoke", "handle-orders", "order.json", "--assembly", "out", *options])


def reported(app, capsys):
    report(read_assembly(app / "out").functions, app / "out")
    return capsys.readouterr().err


def test_print_event_wraps_a_payload_without_running_the_function(app, capsys):
    write_files(app / "out/asset.code", {"app.py": b"raise RuntimeError"})
    assert invoke(app, "--key", "bob", "--print-event") == 0
    (record,) = json.loads(capsys.readouterr().out)["Records"]
    assert record["kinesis"]["partitionKey"] == "bob"
    assert base64.b64decode(record["kinesis"]["data"]) == ORDER.encode()
    assert record["eventSourceARN"].endswith(":stream/orders")


def invoke_event(app, event, *options):
    (app / "event.json").write_text(json.dumps(event))
    return main(["invoke", "handle-orders", "event.json", "--assembly", "out", *options])


def arrivals(*times):
    return [{"kinesis": {"approximateArrivalTimestamp": time}} for time in times]


@pytest.mark.parametrize("options", [[], ["--now"]])
def test_arrival_times_in_milliseconds_get_one_warning_and_the_function_runs(app, capsys, options):
    records = arrivals(1_798_156_800.5, 1_798_156_800_600, 1_798_156_800_700)
    assert invoke_event(app, {"Records": records}, *options) == 0
    out, err = capsys.readouterr()
    assert len(json.loads(out)) == 3
    (warning,) = (line for line in err.splitlines() if line.startswith("warning"))
    assert "Records[1].kinesis.approximateArrivalTimestamp" in warning
    assert "Lambda sends seconds" in warning


@pytest.mark.parametrize(
    "records", [arrivals(1_798_156_800.5, 0, None, "today", []), [1, "a", {}, {"kinesis": []}], 7]
)
def test_other_events_get_no_warning_about_milliseconds(app, capsys, records):
    assert invoke_event(app, {"Records": records}, "--print-event") == 0
    out, err = capsys.readouterr()
    assert json.loads(out) == {"Records": records}
    assert "milliseconds" not in err


def test_a_payload_and_a_key_become_a_kinesis_event(app, capsys):
    assert invoke(app, "--key", "bob", "--now") == 0
    out, err = capsys.readouterr()
    (record,) = json.loads(out)
    assert record["kinesis"]["partitionKey"] == "bob"
    assert base64.b64decode(record["kinesis"]["data"]) == ORDER.encode()
    assert record["eventSourceARN"].endswith(":stream/orders")
    assert f"run locally on {PYTHON} (" in err
    assert "although the app deploys python3.99" in err
    assert "warning" not in err


def test_a_payload_without_a_key_is_sent_as_the_event_and_gets_a_hint(app, capsys):
    assert invoke(app) == 1
    assert "add --key KEY" in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.parametrize("key", ["", "k" * 257])
def test_a_key_that_kinesis_rejects_is_an_error(app, capsys, key):
    with pytest.raises(SystemExit, match="2"):
        invoke(app, "--key", key)
    assert f"must have 1 to 256 characters, got {len(key)}" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        *((ORDER, each) for each in ("utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32")),
        ("1;Zoë\r\n", "utf-16"),
    ],
)
def test_a_text_payload_becomes_utf_8(tmp_path, text, encoding):
    (tmp_path / "payload").write_bytes(text.encode(encoding))
    assert read_payload(tmp_path / "payload") == text.encode()


@pytest.mark.parametrize(
    "data",
    [b"", b"\x001", b"\xff\xfe\x01", b"\xff\xfe\x01\x00", b"Zo\xeb", gzip.compress(b"{}", mtime=0)],
)
def test_any_other_payload_is_unchanged(tmp_path, data):
    (tmp_path / "payload").write_bytes(data)
    assert read_payload(tmp_path / "payload") == data


@pytest.mark.parametrize(
    ("edited", "is_stale"),
    [
        *((each, True) for each in ("function/app.py", "function/new.py", "function/query.sql")),
        ("cdk.json", True),
        *((each, False) for each in ("order.json", "test_app.py", "out/inline.1/index.py")),
        *((each, False) for each in (".git/x.py", "env/lib/x.py", "cdk.out/asset.1/app.py")),
    ],
)
def test_an_edit_after_synthesis_is_reported(app, capsys, edited, is_stale):
    write_files(app, {"env/pyvenv.cfg": b"", "cdk.out/cdk.out": b"", edited: b""})
    later_s = (app / "out/manifest.json").stat().st_mtime + 10
    os.utime(app / edited, (later_s, later_s))
    assert (f"warning: {edited} changed after" in reported(app, capsys)) == is_stale


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({FOREIGN: RISC_V}, [FOREIGN]),
        ({FOREIGN: RISC_V, f"db/_c{EXTENSION_SUFFIXES[0]}": b""}, []),
        (
            {"c.abi3.so": RISC_V, "d.cp313-win_amd64.pyd": WINDOWS},
            ["c.abi3.so", "d.cp313-win_amd64.pyd"],
        ),
        ({"libfast.so": RISC_V}, []),
    ],
)
def test_modules_without_a_local_build_are_found(tmp_path, files, expected):
    assert unloadable_modules([write_files(tmp_path, files)]) == expected


def test_a_local_abi3_module_is_loadable(tmp_path):
    (tmp_path / "c.abi3.so").symlink_to(sys.executable)
    assert unloadable_modules([tmp_path]) == []


def test_a_build_for_lambda_is_explained(app, capsys):
    write_files(app / "out/asset.code", {FOREIGN: RISC_V})
    text = reported(app, capsys)
    assert f"cannot import {FOREIGN} here, because it was not built for {PYTHON}" in text
    assert "--target out/local/python" in text


def test_the_warning_about_a_build_that_fails_on_aws_is_repeated(app, capsys):
    manifest = json.loads((app / "out/manifest.json").read_text())
    manifest["artifacts"]["S"]["metadata"] = {
        "/S/F": [
            {"type": "aws:cdk:warning", "data": "Wrong build. [ack: shardlane:extension-module]"},
            {"type": "aws:cdk:warning", "data": "Something else."},
        ]
    }
    (app / "out/manifest.json").write_text(json.dumps(manifest))
    _, warning = reported(app, capsys).splitlines()
    assert warning.startswith("warning: S/F: Wrong build.")

    (app / "local/python").mkdir(parents=True)
    report([], app / "out", [("stage", "dev"), ("dependencies", "local")])
    _, warning = capsys.readouterr().err.splitlines()
    assert warning.endswith("not built for Lambda. Do not deploy with -c dependencies=local.")


def test_a_lookup_without_a_saved_value_is_reported(app, capsys):
    lookups = ["ssm:account=000000000000:parameterName=stream", "availability-zones:account=0"]
    manifest = json.dumps({"missing": [{"key": each} for each in lookups]})
    write_files(app, {"out/assembly/manifest.json": manifest.encode()})
    report([], None)
    assert f"not in cdk.context.json: {lookups[0]}. " in capsys.readouterr().err
