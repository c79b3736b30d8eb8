"""A repair changes only what the operator means, shows the change, and can be corrected."""

import json
import runpy
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.operations import replace_first
from shardlane.parking.redrive import redrive_event
from shardlane.parking.stores import key_hash
from shardlane_cli.repair.differences import MAX_ROWS, Differences
from tests.cli.incident import WORKER, bad, corrected, good, incident, lines, write_lines
from tests.cli.repair.helpers import head, prompt
from tests.e2e.operations.runbook import runbook_commands
from tests.shardlane.parking.lots import CONSUMER, parked, parked_key
from tests.support.entries import Countdown

__all__ = ["incident"]

REAL = "bdfh"
ORDERS = {key: bad(1) if key in REAL else {"test": True} for key in "abcdefgh"}
SKIP = ("skip", "--reason", "KeyError", "--backup", "skipped.jsonl", "--yes")
TYPO = {"n": 1, "cent": 1}


def deploy_slow_sink(incident, *, writes_after_batch):
    """Each write takes ``sink.call_s`` of virtual time, and raises its first record's error."""
    sink = SimpleNamespace(now_s=0.0, call_s=0.0)
    clock = SimpleNamespace(
        monotonic_s=lambda: sink.now_s,
        wall_ms=lambda: 1_780_000_000_000 + 1000 * sink.now_s,
        sleep_s=lambda _: None,
    )
    policy = FailurePolicy.park(ParkingLot(consumer=CONSUMER, store=incident.store))
    processor = KeyedBatchProcessor(on_failure=policy, bulk_size=100, clock=clock)

    def write(records):
        sink.now_s += sink.call_s
        for record in records:
            if "test" in record.json():
                raise ValueError("test order")
            incident.bill(record)

    @processor.entrypoint
    def handler(event, context):
        buffer = []
        with processor(event["Records"], buffer.extend if writes_after_batch else write, context):
            processor.process()
        if buffer:
            write(buffer)
        return processor.response()

    incident.handler = handler
    return sink


@pytest.mark.parametrize("writes_after_batch", [False, True])
def test_a_record_that_shared_a_failed_call_is_not_selected(writes_after_batch, incident):
    for call_s in range(16, 2, -1):  # One of these redrives ends in a call with both kinds.
        incident.reset()
        for key, order in ORDERS.items():
            incident.send(key, order)
        sink = deploy_slow_sink(incident, writes_after_batch=writes_after_batch)
        sink.call_s = call_s
        incident.handler(redrive_event([*map(key_hash, ORDERS)]), Countdown(sink, 60))
        if blamed := [key for key in REAL if "test order" in head(incident, key).reason]:
            break
    assert blamed
    sink.call_s, selection = 0, ("--reason", "test order")
    output = incident.run("export", *selection, "--keys", status=None)
    assert f" {blamed[0]} " in output.partition("may be the cause:")[2]
    assert not any(f'"key": "{key}"' in output for key in REAL)
    output = incident.run("skip", *selection, "--backup", "first", "--yes", status=1)
    assert "shardlane redrive --function billing --reason 'test order'" in output
    incident.run("redrive", "--all", "--yes", status=1)
    incident.run("skip", *selection, "--backup", "second", "--yes")
    assert incident.parked() == {key: [bad(1)] for key in REAL}


@pytest.mark.parametrize(
    "reason", ["BulkCallFailed: KeyError", "HandlerTimeout: in a call with up to 6 records"]
)
def test_shared_error_omits_a_key_unless_all_records_or_a_file_is_given(reason, incident):
    incident.store.park_first(parked_key(), parked(1, reason=reason))
    assert "Omitted 1 key whose error" in incident.run("export", "--key", "alice", status=1)
    warning = incident.run("redrive", "--key", "alice", "--skip-first", "test", "--dry-run")
    assert "another record may be the cause" in warning
    incident.run("export", "--all", "--all-records", "--output", "export.jsonl")
    incident.run("skip", "--from-file", "export.jsonl", "--yes")
    assert incident.parked() == {}


@pytest.mark.parametrize("key", ["alice", "bob"])
def test_the_backup_of_an_earlier_incident_is_reported(key, incident):
    incident.send("alice", bad(1))
    incident.run(*SKIP)
    incident.run(*SKIP)
    backup = Path("skipped.jsonl").read_bytes()
    incident.send(key, bad(2), good(3))
    output = incident.run(*SKIP, status=1)
    assert "There is nothing to skip." in output
    assert "Did not skip 1 other matching record" in output
    assert key_hash(key)[:12] in output
    assert "a new file for --backup" in output
    assert incident.parked() == {key: [bad(2), good(3)]}
    assert Path("skipped.jsonl").read_bytes() == backup


@pytest.fixture
def mistake(incident):
    """An import has given alice's first record a payload that still fails."""
    incident.send("alice", bad(1), bad(2))
    incident.run("export", "--all", "--output", "export.jsonl")
    (line,) = lines("export.jsonl")
    write_lines("typo.jsonl", [line | {"data": json.dumps(TYPO)}])
    write_lines("fixed.jsonl", [corrected(line) | {"parked_ms": str(line["parked_ms"])}])
    incident.run("import", "typo.jsonl", "--backup", "backup.jsonl", "--yes", status=1)
    return incident


@pytest.mark.parametrize(
    ("file", "left"), [("backup.jsonl", [bad(1), bad(2)]), ("fixed.jsonl", [bad(2)])]
)
def test_overwrite_undoes_or_redoes_an_import(file, left, mistake):
    assert "add --overwrite" in mistake.run("import", file, "--yes", status=1)
    command = ("import", file, "--overwrite", "--yes")
    assert "another file with --backup" in mistake.run(
        *command, "--backup", "backup.jsonl", status=2
    )
    assert "1 .cent removed" in mistake.run(*command, "--dry-run")
    assert mistake.parked() == {"alice": [TYPO, bad(2)]}
    for _ in range(2):  # The repetition must leave the next record alone.
        mistake.run(*command, status=1)
        assert mistake.parked() == {"alice": left}
    (saved,) = Path().glob("backup-*")
    assert [json.loads(each["data"]) for each in lines(saved)] == [TYPO]


def test_undoing_an_import_is_not_reported_as_a_correction(mistake):
    output = mistake.run("import", "backup.jsonl", "--overwrite", "--yes", status=1)
    assert "1 record: restored to the original payload" in output


def test_overwrite_replaces_only_the_revision_that_was_shown(mistake, monkeypatch):
    prompt(monkeypatch, "y\n", lambda: replace_first(mistake.store, head(mistake, "alice"), b"{}"))
    assert "Export again" in mistake.run("import", "fixed.jsonl", "--overwrite", status=1)
    assert mistake.parked() == {"alice": [{}, bad(2)]}


@pytest.mark.parametrize("change", [{"replaced_ms": 0}, {"parked_ms": 1}])
def test_overwrite_spares_another_record_at_the_same_position(change, mistake):
    first = head(mistake, "alice")
    assert mistake.store.overwrite(first, replace(first, rev="other", data=b"{}", **change))
    assert "parked again" in mistake.run("import", "fixed.jsonl", "--overwrite", "--yes", status=1)
    assert mistake.parked() == {"alice": [{}, bad(2)]}


@pytest.mark.parametrize("original", [b"", b"not JSON", b"\xff"])
def test_a_malformed_original_is_restored_without_raw(original, incident):
    incident.send("alice", original)
    incident.run("export", "--all", "--output", "export.jsonl")
    replace_first(incident.store, head(incident, "alice"), b"{}")
    incident.run("import", "export.jsonl", "--overwrite", "--yes", lot=WORKER)
    assert head(incident, "alice").data == original


@pytest.mark.parametrize(
    "command", ["import fixed.jsonl", "redrive --key alice --replace-first fixed.json"]
)
def test_changes_are_summarized_and_values_are_shown_on_request(command, incident, monkeypatch):
    incident.send("alice", b'{"id": 12345678901234567890, "amount": "secret"}')
    incident.run("export", "--all", "--output", "export.jsonl")
    Path("fixed.json").write_text(payload := '{"id":12345678901234567000,"cents":null}')
    write_lines("fixed.jsonl", [lines("export.jsonl")[0] | {"data": payload}])
    prompt(monkeypatch, "n\n")
    for options, status in ((["--dry-run"], 0), ([], 1)):
        output = incident.run(*command.split(), *options, status=status)
        assert "1 .amount removed 1 .cents added as null 1 .id changed" in output
        assert "secret" not in output
        assert "1234567890123" not in output
    output = incident.run(*command.split(), "--dry-run", "--show-values")
    assert 'removed "secret"' in output
    assert "changed 12345678901234567890 12345678901234567000" in output


def summary(*pairs, show_values=False):
    differences = Differences(show_values=show_values)
    for pair in pairs:
        differences.add(*pair)
    return [" ".join(line.split()) for line in differences.table().splitlines()[1:]]


@pytest.mark.parametrize(
    ("before", "after", "change"),
    [
        (b'{"a": [{"b": 1}, {"b": 2}]}', b'{"a": [{"b": 3}, {"b": 4}]}', ".a[].b changed"),
        (b"[1, 2]", b"[1]", ".[] removed"),
        (b'{"a": 1}', b'{"a": true}', ".a changed from number to boolean"),
        (b'{"a": 1}', b'{"a": "1"}', ".a changed from number to string"),
        (b'{"a": 1.10}', b'{"a": 1.1}', ".a same number, reformatted"),
        (b'{"a": 1e99999999999999999999}', b'{"a": NaN}', ".a changed"),
        (b'{"a": 1, "b": NaN}', b'{"b":NaN,"a":1}', "(payload) reformatted"),
        (b"{}", b'{"a.b\\u001b\\ud800": {}}', '."a.b\\u001b\\ud800" added as object'),
        (b"{}", b"[]", "(payload) changed from JSON object to JSON array"),
        (b"{", b"{}", "(payload) changed from text that is not JSON to JSON object"),
        (b"\xff", b"a\xff", "(payload) changed (binary)"),
    ],
)
def test_each_kind_of_change_is_named(before, after, change):
    assert summary((before, after), (before, after))[:-1] == [f"2 {change}"]
    assert all(each.isprintable() for each in summary((before, after), show_values=True))


def test_a_summary_of_large_payloads_stays_short():
    many = json.dumps({f"field{n}": n for n in range(100)}).encode()
    assert f"Less frequent changes, not shown: {100 - MAX_ROWS}" in summary((b"{}", many))
    (row,) = summary((b"x" * 9_999 + b"old", b"x" * 9_999 + b"new" * 99), show_values=True)
    assert len(row) < 150
    assert "xold" in row
    assert "xnew" in row


def test_the_runbooks_script_passes_over_other_payloads(incident):
    others = [b"not JSON", b"\xff", b"", b'"amount"', b"7"]
    incident.send("alice", {"n": 1, "amount": 1}, *others, {"n": 2, "amount": 1})
    incident.run("export", "--all", "--all-records", "--output", "failing.jsonl")
    runbook_commands("--function billing")
    runpy.run_path("correct.py")
    assert [json.loads(each["data"]) for each in lines("corrected.jsonl")] == [good(1), good(2)]
