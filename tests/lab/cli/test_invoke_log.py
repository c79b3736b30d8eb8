"""``invoke`` writes a function's whole log to standard error, and each line once."""

import json

import pytest

from shardlane_lab.aws import sandbox
from shardlane_lab.cli.main import main
from tests.lab.aws.synthesized_app import SynthesizedApp, function
from tests.support.binaries import write_files

HANDLER = """
print("at import \\x1b[2J")
{at_import}

def handler(event, context):
    print("in handler")
    {in_handler}
    return "done"
"""
AT_IMPORT = r"at import \x1b[2J"


@pytest.fixture
def invoke(tmp_path, capsys):
    """Returns the exit code, the response and the lines of standard error."""

    def run(at_import="", in_handler=""):
        resources = {"F": function("f", Timeout=60)}
        SynthesizedApp(tmp_path).stack("S", resources, assets=("code",))
        source = HANDLER.format(at_import=at_import, in_handler=in_handler)
        write_files(tmp_path, {"asset.code/app.py": source.encode(), "event": b"{}"})
        code = main(["invoke", "f", str(tmp_path / "event"), "--assembly", str(tmp_path)])
        out, err = capsys.readouterr()
        return code, json.loads(out), err.splitlines()

    return run


def events(lines):
    """Returns the first word of each of Lambda's lines, and the function's own lines."""
    starts = ("INIT_START", "START", "END", "REPORT", AT_IMPORT, "in handler")
    return [start for line in lines for start in starts if line.startswith(start)]


@pytest.mark.parametrize(
    ("in_handler", "exit_code"), [("", 0), ("raise KeyError", 1), ("raise SystemExit(3)", 1)]
)
def test_log_of_the_import_precedes_that_of_the_invocation(invoke, in_handler, exit_code):
    code, response, lines = invoke(in_handler=in_handler)
    assert (code, response == "done") == (exit_code, not exit_code)
    assert events(lines) == ["INIT_START", AT_IMPORT, "START", "in handler", "END", "REPORT"]


@pytest.mark.parametrize("at_import", ["raise KeyError", "import absent", "raise SystemExit(3)"])
def test_failed_import_is_shown_once(invoke, at_import):
    code, response, lines = invoke(at_import)
    assert (code, "errorType" in response) == (1, True)
    assert events(lines) == ["INIT_START", AT_IMPORT, "START", "END", "REPORT"]


def test_long_log_keeps_its_start(invoke, monkeypatch):
    monkeypatch.setattr(sandbox, "KEPT_LINES", 5)
    _, _, lines = invoke(in_handler="print('line\\n' * 10)")
    assert events(lines)[:2] == ["INIT_START", AT_IMPORT]
    assert lines.count("line") == 10
