"""The current command against the journals, functions, payloads and flags of earlier releases."""

import hashlib
import json
import os
import re
import subprocess
import sys
import time

import boto3
import pytest
from botocore.exceptions import ReadTimeoutError
from moto.server import ThreadedMotoServer

from shardlane.clock import SystemClock
from shardlane_cli.common.files import InputError
from shardlane_cli.main import parser
from shardlane_cli.redrive.give_up import GiveUp
from shardlane_cli.redrive.journal import Journal
from shardlane_cli.redrive.on_failure import resend
from tests.cli.redrive.discarded import JOURNAL, S3, discarded
from tests.cli.redrive.failed_batch import BATCH, NUMBERS, Function
from tests.shardlane.parking.lots import ALICE, BUCKET, CONSUMER, TABLE, parked, parked_key
from tests.shardlane.parking.released_code import STORED, load_table
from tests.support.entries import Context, entry
from tests.support.packed import packed
from tests.support.releases import RELEASES, checkout

__all__ = ["discarded"]

pytestmark = pytest.mark.long("it runs earlier releases from the Git history")

MESSAGE_ID = "s3://failed/aws/lambda/a name with spaces"
WRITE_JOURNAL = {
    "1cff22f": """
from shardlane.operations.unordered import Answer, Journal, Sent, resend
resend(message, entries, lambda entry: Sent(Answer.HANDLED), Journal(path))
""",
    "1c19683": """
from shardlane_cli.on_failure import resend
resend(message, entries, lambda entry: "", path)
""",
    "7946ff8": """
from shardlane_cli.on_failure import Journal, resend
resend(message, entries, lambda entry: "", Journal(path))
""",
    "6ae4556": """
from shardlane_cli.journal import Journal
from shardlane_cli.on_failure import resend
resend(message, entries, lambda entry: "", Journal(path))
""",
    "0350137": """
from shardlane_cli.redrive.journal import Journal
from shardlane_cli.redrive.on_failure import resend
resend(message, entries, lambda entry: "", Journal(path))
""",
}
WRITE_JOURNAL = dict.fromkeys(RELEASES, WRITE_JOURNAL["0350137"]) | WRITE_JOURNAL
FUNCTION = f"""
import json, sys
from aws_lambda_powertools.utilities.batch import process_partial_response
from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
assert sys.modules["shardlane"].__file__.startswith(sys.argv[1]), "this is the current code"

class Context:
    def get_remaining_time_in_millis(self):
        return 900_000

def bill(record):
    billed.append(record.json()["cents"])

lot = ParkingLot(table={TABLE!r}, consumer={CONSUMER!r})
processor = KeyedBatchProcessor(on_failure=FailurePolicy.park(lot, attempts=1))
responses, sys.stdout = sys.stdout, sys.stderr
for line in sys.stdin:
    billed = []
    try:
        response = process_partial_response(json.loads(line), bill, processor, Context())
    except Exception as error:
        response = dict(errorType=type(error).__name__, errorMessage=str(error))
    print(json.dumps([response, billed]), file=responses, flush=True)
"""


def environment(release):
    folders = (checkout(release) / each for each in ("layers/shardlane/python", "cli"))
    return os.environ | {"PYTHONPATH": os.pathsep.join(map(str, folders))}


@pytest.mark.parametrize("release", RELEASES)
def test_records_in_an_old_journal_are_not_sent_again(release, tmp_path):
    path = tmp_path / "journal"
    setup = f"from pathlib import Path\nmessage, entries = {(MESSAGE_ID, BATCH[:2])!r}\n"
    script = f"{setup}path = Path({str(path)!r}){WRITE_JOURNAL[release]}"
    subprocess.run([sys.executable, "-c", script], env=environment(release), check=True)
    written = path.read_text()
    for encoding in ("utf-8", "utf-16"):
        path.write_text(written + written[:20], encoding, newline="\r\n")  # with a torn last line
        for expected in (NUMBERS[2:], []):
            function = Function()
            assert resend(MESSAGE_ID, BATCH, function, Journal(path))[0]
            assert function.numbers == expected


def resend_with_release_0_11(entries, path):
    """Returns the number of entries that release 0.11 sends. It must print no warning."""
    script = f"""
from pathlib import Path
from shardlane_cli.redrive.journal import Journal
from shardlane_cli.redrive.on_failure import resend
resend({MESSAGE_ID!r}, {entries!r}, lambda _: print("sent"), Journal(Path({str(path)!r})))
"""
    options = {"env": environment("03e53dd"), "capture_output": True, "text": True}
    done = subprocess.run([sys.executable, "-"], input=script, check=True, **options)
    assert done.stderr == ""
    return done.stdout.count("sent")


def test_old_journal_line_completes_no_entry_whose_number_is_shared(tmp_path):
    whole = entry(1, "a", packed([("a", b"1"), ("a", b"2")]))
    entries = (whole, *(entry(2, "a", b"%d" % n) for n in range(3)))
    assert resend_with_release_0_11(entries[:2], tmp_path / "journal") == 2
    function = Function()
    assert resend(MESSAGE_ID, entries, function, Journal(tmp_path / "journal"))[0]
    assert function.numbers == [NUMBERS[1]] * 3


def test_release_0_11_does_not_take_the_line_of_a_part_for_a_whole_record(tmp_path):
    whole = entry(2, "a", packed([("a", b"1"), ("a", b"2")]))
    entries = (entry(1), whole, *(entry(3, "a", b"%d" % n) for n in range(150)))
    resend(MESSAGE_ID, entries, Function(), Journal(tmp_path / "journal"), GiveUp([NUMBERS[1]]))
    assert resend_with_release_0_11(entries, tmp_path / "journal") == 151


@pytest.fixture
def old_given_up_file(discarded, tmp_path):
    """The file of a resend by release 0.12, which gave up part 1 and then failed at part 3."""
    aggregate = packed([("bob", data) for data in (b"b0", b"bad1", b"b2", b"bad3", b"b4")])
    discarded.discard(S3, ("bob", aggregate))
    script = f"""
import shardlane_cli
from base64 import b64decode
from pathlib import Path
from shardlane_cli.redrive.on_failure import GiveUp, Journal, resend
assert shardlane_cli.__file__.startswith({str(checkout("b77bba7"))!r}), "this is the current code"
def send(entry):
    return "failed" if b"bad" in b64decode(entry["kinesis"]["data"]) else ""
entries = [{entry(1, "bob", aggregate, sequenceNumber="1")!r}]
resend("s3://discarded/batch", entries, send, Journal(Path({JOURNAL[1]!r})), GiveUp(["1/1"]))
"""
    subprocess.run([sys.executable, "-c", script], env=environment("b77bba7"), check=True)
    assert (tmp_path / JOURNAL[1]).read_text().count("part=") == 3
    (path,) = tmp_path.glob("given-up-*")
    return path


@pytest.mark.parametrize(("journal", "handled"), [(JOURNAL, ["b4"]), ((), ["b0", "b2", "b4"])])
def test_resend_of_release_0_12_resumes_and_keeps_its_file(
    discarded, old_given_up_file, tmp_path, journal, handled
):
    event = old_given_up_file.read_bytes()
    discarded.redrive(*S3, *journal, "--give-up", "1/1", "--give-up", "1/3")
    assert (discarded.handled, discarded.left()) == (handled, 0)
    assert old_given_up_file.read_bytes() == event
    (new_file,) = set(tmp_path.glob("given-up-*")) - {old_given_up_file}
    assert new_file.name.startswith("given-up-billing-")

    discarded.is_fixed = True
    assert discarded.handler(json.loads(event), Context()) == {"batchItemFailures": []}
    assert discarded.handled == [*handled, "bad1"]


def test_edited_file_of_release_0_12_is_saved_again_with_its_id_and_content(
    discarded, old_given_up_file, tmp_path
):
    event = old_given_up_file.read_bytes()
    old_given_up_file.write_text("edited")
    discarded.redrive(*S3, "--give-up", "1/1", status=1)
    new_name = old_given_up_file.name.replace("given-up-", "given-up-billing-")
    assert ((tmp_path / new_name).read_bytes(), old_given_up_file.read_text()) == (event, "edited")


def test_an_unusable_journal_is_rejected_and_left_unchanged(tmp_path):
    (tmp_path / "notes").write_text("\nmy notes")
    with pytest.raises(InputError, match="notes:2: not a journal"):
        Journal(tmp_path / "notes")
    assert (tmp_path / "notes").read_text() == "\nmy notes"
    with pytest.raises(InputError, match="cannot write the journal"):
        Journal(tmp_path / "missing/journal")


@pytest.fixture(params=RELEASES)
def old_function(request, function):
    """Replaces the function's code with an earlier release, which runs in its own process."""
    variables = environment(request.param)
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    variables["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    command = [sys.executable, "-c", FUNCTION, checkout(request.param)]
    with subprocess.Popen(command, env=variables, **pipes) as process:

        def handler(event, context):
            print(json.dumps(event), file=process.stdin, flush=True)
            response, billed = json.loads(process.stdout.readline())
            function.billed += billed
            return response

        function.handler = handler
        yield function
    server.stop()


@pytest.mark.parametrize("old_function", ["03e53dd"], indirect=True)
@pytest.mark.parametrize("is_packed", [True, False])
def test_old_function_handles_and_parks_resent_parts_in_order(old_function, run, is_packed):
    def send(sent):
        return old_function.handler({"Records": [sent]}, None)["batchItemFailures"] and "failed"

    parts = [("bob", b"{}" if n == 1 else b'{"cents": %d}' % n) for n in range(6)]
    entries = [entry(1, "a", packed(parts))] if is_packed else [entry(1, *part) for part in parts]
    for batch in (entries[:3], entries[3:]):
        assert resend(MESSAGE_ID, batch, send, give_up=GiveUp([NUMBERS[0]]))[0]
    run("redrive", "--key", "bob", "--skip-first", "no amount", "--yes")
    assert old_function.billed == [0, 2, 3, 4, 5]


def test_a_key_is_repaired_through_an_old_function(old_function, run, dynamodb, tmp_path):
    old_function.deliver("alice", b"{}", b'{"cents": 2}', b"{}", b'{"cents": 4}')
    assert "KeyError" in run("redrive", "--all", "--yes", status=1).out
    redrive = ("redrive", "--key", "alice", "--yes")
    with pytest.warns(DeprecationWarning, match="use --skip-first REASON"):
        output = run(*redrive, "--skip-first", "--reason", "test data", status=1).out
    assert "still parked, 1 record handled, 1 skipped" in output
    (tmp_path / "fixed.json").write_text('{"cents": 3}')
    run(*redrive, "--replace-first", "fixed.json")
    assert (old_function.billed, dynamodb.keys(CONSUMER)) == ([2, 3, 4], [])


def test_an_export_of_release_0_4_can_be_corrected_and_imported(function, run, dynamodb, tmp_path):
    load_table("6ae4556", dynamodb)
    lines = map(json.loads, (STORED / "export-6ae4556.jsonl").read_text().splitlines())
    edited = [line | {"data": '{"cents": 3}'} if line["key"] == "carol" else line for line in lines]
    (tmp_path / "fixed.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in edited))
    run("import", "fixed.jsonl", "--yes")
    assert function.billed == [3]
    assert {key.key for key in dynamodb.keys(CONSUMER)} == {"bob", "heidi", "orders#7", "zoë"}


def test_an_interrupted_skip_of_release_0_4_resumes_from_its_backup(run, dynamodb, tmp_path):
    load_table("6ae4556", dynamodb)
    backup = (STORED / "skipped-6ae4556.jsonl").read_bytes()
    (tmp_path / "skipped.jsonl").write_bytes(backup)
    run("skip", "--key", "zoë", "--key", "carol", "--backup", "skipped.jsonl", "--yes")
    assert {key.key for key in dynamodb.keys(CONSUMER)} == {"bob", "heidi", "orders#7"}
    assert (tmp_path / "skipped.jsonl").read_bytes() == backup


def test_a_reason_beside_the_text_of_skip_first_is_ignored_with_a_notice(function, run, dynamodb):
    function.deliver("alice", b"{}")
    with pytest.warns(DeprecationWarning, match="use --skip-first REASON"):
        result = run("redrive", "--key", "alice", "--skip-first", "test", "--reason", "x", "--yes")
    assert "--reason is ignored" in result.err
    assert dynamodb.keys(CONSUMER) == []


def test_the_key_stays_held_while_an_old_function_may_still_be_running(function, run, dynamodb):
    def handler(event, context):
        if function.invocations == 1:
            return {"errorType": "BadEvent", "errorMessage": "the redrive's marker is damaged"}
        raise ReadTimeoutError(endpoint_url="lambda")

    function.deliver("alice", b"{}")
    function.handler = handler
    run("redrive", "--all", "--yes", status=2)
    assert dynamodb.key(CONSUMER, ALICE).holder
    assert dynamodb.depth(CONSUMER, ALICE) == 1


def test_a_sweep_deletes_only_old_unreferenced_payloads(run, dynamodb, monkeypatch):
    s3 = boto3.client("s3")
    orphan, used, foreign = (
        f"shardlane/{each}" for each in ("billing/a", "billing/b", "billing2/c")
    )
    for name in (orphan, used, foreign):
        s3.put_object(Bucket=BUCKET, Key=name, Body=b"large")
    dynamodb.park_first(parked_key(), parked(1))
    stored = {"bucket": BUCKET, "key": used, "sha256": hashlib.sha256(b"large").hexdigest()}
    table = boto3.resource("dynamodb").Table(TABLE)
    (item,) = (each for each in table.scan()["Items"] if each.pop("data", None))
    table.put_item(Item=item | {"s3": stored})  # as 1cff22f wrote it
    assert run("parked", "--sweep", "--yes").out.startswith("0 objects")
    monkeypatch.setattr(SystemClock, "wall_ms", staticmethod(lambda: (time.time() + 9e4) * 1000))
    assert orphan in run("parked", "--sweep", "--dry-run", "--yes").out
    run("parked", "--sweep", status=2)
    assert "1 object deleted" in run("parked", "--sweep", "--yes", "--bucket", BUCKET).out
    assert [each["Key"] for each in s3.list_objects_v2(Bucket=BUCKET)["Contents"]] == [
        used,
        foreign,
    ]
    (record,) = json.loads(run("parked", "--key", "alice", "--json").out)
    assert record["object"] == f"s3://{BUCKET}/{used}"
    assert run("parked", "--key", "alice", "--payload").out == "large"


@pytest.mark.parametrize(
    ("command", "flag"),
    [
        ("consume", "--redrive"),
        ("consume", "--parking-bucket"),
        ("peek", "--shard"),
        ("why", "--bucket"),
    ],
)
def test_deprecated_flags_are_hidden(command, flag, capsys):
    with pytest.raises(SystemExit):
        parser(command).parse_args([command, "--help"])
    assert flag not in re.findall(r"[\w-]+", capsys.readouterr().out)
