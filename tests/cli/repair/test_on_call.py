"""From a parked key to a repaired record: traceback, payload, event, replacement, redrive."""

import base64
import gzip
import json
import subprocess
from pathlib import Path

import pytest
from aws_lambda_powertools.utilities.parser.models import KinesisDataStreamModel

from shardlane_cli.main import main
from shardlane_cli.redrive import function as function_redrive
from tests.cli.repair.helpers import prompt
from tests.shardlane.parking.lots import ALICE, CONSUMER, parked, parked_key
from tests.support.entries import sequence

BAD = b'{"cent": 10}'
KEY = ("--key", "alice")
REPLACE = ("redrive", *KEY, "--replace-first", "fixed.json")


@pytest.fixture
def incident(function, run):
    function.deliver("alice", BAD, b'{"cents": 11}')
    Path("fixed.json").write_text('{"cents": 10}')


def test_the_traceback_is_shown_and_the_payload_is_not(incident, run):
    for output in (run("parked", *KEY).out, run("why", *KEY, status=1).out):
        assert 'function.py", line' in output
        assert "in bill" in output
        assert "KeyError: 'cents'" in output
        assert BAD.decode() not in output
    assert "is not parked" in run("why", "--key", "bob").out


def test_records_are_exported_from_the_table(incident, run):
    assert run("parked", *KEY, "--payload").out == BAD.decode()
    first, _ = json.loads(run("parked", *KEY, "--payload", "--json").out)
    assert base64.b64decode(first["data_base64"]) == BAD
    (record,) = KinesisDataStreamModel.model_validate_json(
        run("parked", *KEY, "--event").out
    ).Records
    assert (record.kinesis.data, record.kinesis.partitionKey) == (BAD, "alice")
    assert len(json.loads(run("parked", *KEY, "--event", "--limit", "9").out)["Records"]) == 2
    assert run("parked", "--key", "bob", "--event", status=1).out == ""


def test_a_terminal_shows_numbers_and_repeated_names_as_parked(function, run, monkeypatch):
    function.deliver("alice", b'{"cent":19.90,"cent":123456789012.345678}')
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    shown = run("parked", *KEY, "--payload").out
    assert shown == '{\n  "cent": 19.90,\n  "cent": 123456789012.345678\n}\n'


def test_a_large_binary_payload_is_exported_exactly(function, capsysbinary):
    payload = bytes(range(256)) * 2000
    function.deliver("alice", payload)
    capsysbinary.readouterr()
    assert main(["parked", "--function", "billing", *KEY, "--payload"]) == 0
    assert capsysbinary.readouterr().out == payload


def test_a_replacement_keeps_its_position_and_saves_the_original(
    incident, run, function, monkeypatch
):
    prompt(monkeypatch, "y\n")
    assert "no longer parked, 2 records handled" in run(*REPLACE, "--sequence", sequence(1)).out
    assert function.billed == [10, 11]
    (saved,) = Path().glob("original-*")
    assert (saved.read_bytes(), saved.stat().st_mode & 0o777) == (BAD, 0o600)
    run(*REPLACE, status=1)  # nothing is left to replace


def test_nothing_is_replaced_without_confirmation_and_a_backup(
    incident, run, function, monkeypatch
):
    assert "pass --yes" in run(*REPLACE, status=2).err
    run(*REPLACE, "--dry-run", "--yes")
    assert "File exists" in run(*REPLACE, "--yes", "--save-original", "fixed.json", status=2).err
    assert "Nothing was changed" in run(*REPLACE, "--yes", "--sequence", sequence(2), status=2).err
    prompt(monkeypatch, "n\n")
    run(*REPLACE, status=1)
    assert run("parked", *KEY, "--payload").out == BAD.decode()
    assert (function.invocations, list(Path().glob("original-*"))) == (0, [])


@pytest.mark.parametrize(
    ("command", "status"), [(REPLACE, 1), (("redrive", *KEY, "--skip-first", "x"), 2)]
)
def test_the_next_record_is_safe_if_the_first_is_handled_during_the_prompt(
    command, status, incident, run, dynamodb, monkeypatch
):
    prompt(monkeypatch, "y\n", lambda: dynamodb.remove(dynamodb.parked(CONSUMER, ALICE)[0]))
    assert "first record changed" in run(*command, status=status).err
    assert [each.data for each in dynamodb.parked(CONSUMER, ALICE)] == [b'{"cents": 11}']


def test_the_next_record_is_safe_if_the_first_is_handled_just_before_the_skip(
    incident, run, function, dynamodb, monkeypatch
):
    invoke = function_redrive.invoke

    def after_a_retry(*request):
        dynamodb.remove(dynamodb.parked(CONSUMER, ALICE)[0])
        return invoke(*request)

    monkeypatch.setattr(function_redrive, "invoke", after_a_retry)
    assert "Nothing was skipped" in run("redrive", *KEY, "--skip-first", "x", "--yes").out
    assert function.billed == [11]


def test_a_record_that_a_redrive_is_running_is_not_replaced(incident, run, function, monkeypatch):
    # The redrive takes the key between the command's check of the hold and its change.
    monkeypatch.setattr("shardlane_cli.repair.holds.wait_for_holds", lambda _, hashes: [hashes])
    bill, errors = function.bill, []

    def replace_meanwhile(record):
        errors.append(run(*REPLACE, "--yes", status=1).err)
        bill(record)

    function.bill = replace_meanwhile
    run("redrive", *KEY, "--yes", status=1)
    assert "a redrive is processing this key" in errors[0]
    function.bill = bill
    run(*REPLACE, "--yes")
    assert function.billed == [10, 11]


@pytest.mark.parametrize(
    ("original", "file", "options", "stored"),
    [
        (BAD, '{"a":\r\n"é"}'.encode("utf-16"), (), '{"a":\n"é"}'.encode()),
        (b"\xff", b"\xef\xbb\xbf{}", (), b"{}"),
        (b"a,b", b"\xef\xbb\xbfa,c\r\n", (), b"a,c\n"),
        (b"a,b\r\n", "é,c\r\nd\n".encode("utf-16"), (), "é,c\r\nd\r\n".encode()),
        (b'"a\nb"\r\n', '"a\nc"\r\n'.encode("utf-16"), (), b'"a\nc"\r\n'),
        (b"\x08\x01", b"\x08\r\n", (), b"\x08\r\n"),
        (BAD, gzip.compress(BAD, mtime=0), ("--raw",), gzip.compress(BAD, mtime=0)),
    ],
    ids=["UTF-16", "BOM", "text", "CRLF", "mixed line endings", "binary", "raw"],
)
def test_text_is_normalized_and_binary_data_is_not(original, file, options, stored, function, run):
    function.deliver("alice", original)
    function.bill = lambda record: function.billed.append(record.data)
    Path("fixed.json").write_bytes(file)
    run(*REPLACE, "--yes", *options)
    assert function.billed == [stored]


def test_likely_mistakes_in_a_replacement_are_rejected(incident, run):
    event = run("parked", *KEY, "--event").out
    for text, problem in (("", "empty"), ('{\n"a": }', "fixed.json:2:"), (event, "Lambda event")):
        Path("fixed.json").write_text(text)
        assert problem in run(*REPLACE, "--yes", status=2).err


@pytest.mark.parametrize(
    "key",
    ["North Region / Warehouse " * 5, "Jean\xa0Dupont", "\x1b]0;title\x07it's", "-k"],
    ids=ascii,
)
def test_keys_stay_text_and_the_suggested_command_works(key, run, function, dynamodb):
    reason = "ValueError: \x1b[2J" + "long " * 40 + "end"
    record = parked(1, key, data=b'{"cents": 1}', reason=reason, traceback=reason)
    dynamodb.park_first(parked_key(key, reason=reason), record)
    listing, details = run("parked", "--keys").out, run("parked", f"--key={key}", "--keys").out
    for output in (listing, details):
        assert output.replace("\n", "").isprintable()
        assert key.encode("unicode_escape").decode() in output
        assert "long end" in output
    script = 'shardlane() { printf "%s\\0" "$@"; }\n' + details.partition("handler:\n")[2]
    words = subprocess.check_output(["bash", "-c", script]).decode().split("\0")[:-1]
    run(*words, "--yes")
    assert function.billed == [1]


def test_a_brief_hold_is_waited_for(incident, run, dynamodb, monkeypatch):
    held = dynamodb.acquire(dynamodb.key(CONSUMER, ALICE), "schedule", 1, 2**50)
    monkeypatch.setattr("time.sleep", lambda _: dynamodb.release(held))
    assert "KeyError" in run("redrive", *KEY, "--yes", status=1).out
