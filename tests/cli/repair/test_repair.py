"""``export``, ``import``, ``skip`` and ``erase``."""

import base64
import json
import os
from pathlib import Path

import pytest

from shardlane.errors import ParkingError, StoreUnavailable
from shardlane.parking.dynamodb.table import Table
from shardlane.parking.operations import replace_first
from shardlane.parking.stores import key_hash
from shardlane.policy import EarlierRecordParked
from shardlane.support.tracebacks import reason_of
from tests.cli.incident import (
    WORKER,
    bad,
    corrected,
    export_and_correct,
    good,
    incident,
    lines,
    write_lines,
)
from tests.cli.repair.helpers import head, prompt
from tests.shardlane.parking.lots import ALICE, CONSUMER, TABLE, parked, parked_key

__all__ = ["incident"]

IMPORT = ("import", "fixed.jsonl")
SKIP = ("skip", "--reason", "KeyError", "--backup", "skipped.jsonl")
ERASE = ("erase", "--key", "alice", "--key", "bob")
BEFORE = {"alice": [bad(1), good(2)], "bob": [bad(1), good(2)]}


@pytest.fixture
def two(incident):
    for key, orders in BEFORE.items():
        incident.send(key, *orders)
    export_and_correct(incident)
    return incident


@pytest.mark.parametrize("command", [IMPORT, SKIP, ERASE], ids=lambda each: each[0])
def test_nothing_changes_without_confirmation(command, two, monkeypatch):
    keys, files = two.store.keys(CONSUMER), set(Path().iterdir())
    assert "Dry run: would" in two.run(*command, "--dry-run", "--yes")
    assert "pass --yes" in two.run(*command, status=2)
    prompt(monkeypatch, "n\n")
    two.run(*command, status=1)
    assert (two.parked(), two.store.keys(CONSUMER), set(Path().iterdir())) == (BEFORE, keys, files)


@pytest.mark.parametrize("command", [IMPORT, SKIP, ERASE], ids=lambda each: each[0])
def test_a_held_key_is_reported_and_the_others_are_completed(command, two):
    held = two.store.acquire(two.store.key(CONSUMER, ALICE), "redrive", 1, 2**42)
    assert "a redrive holds the key" in two.run(*command, "--yes", status=1)
    assert two.parked() == {"alice": BEFORE["alice"]}
    two.on_sleep = lambda: two.store.release(held)
    two.run(*command, "--yes")
    assert two.parked() == {}


@pytest.mark.parametrize("command", [IMPORT, SKIP], ids=lambda each: each[0])
def test_only_what_was_confirmed_is_changed(command, two, monkeypatch):
    def meanwhile():
        two.send("carol", bad(1))
        replace_first(two.store, head(two, "bob"), json.dumps(bad(9)).encode())
        Path("fixed.jsonl").write_text("saved again by an editor")

    prompt(monkeypatch, "y\n", meanwhile)
    assert "(line 2): replaced" in two.run(*command, status=1)
    assert two.parked() == {"bob": [bad(9), good(2)], "carol": [bad(1)]}


@pytest.mark.parametrize("command", [IMPORT, SKIP], ids=lambda each: each[0])
@pytest.mark.parametrize("backup", ["fixed.jsonl", "notes", "missing/backup", "."])
def test_nothing_changes_without_a_backup(command, backup, two):
    Path("notes").write_text("my notes")
    files = {each: each.read_bytes() for each in Path().iterdir()}
    assert "another file with --backup" in two.run(*command, "--backup", backup, "--yes", status=2)
    assert (two.parked(), {each: each.read_bytes() for each in Path().iterdir()}) == (BEFORE, files)


@pytest.mark.parametrize("command", [IMPORT, SKIP], ids=lambda each: each[0])
def test_standard_output_is_not_accepted_as_a_backup(command, two, capsys):
    with pytest.raises(SystemExit, match="2"):
        two.run(*command, "--backup", "-", "--yes")
    assert "must be a file, got '-'" in capsys.readouterr().err
    assert two.parked() == BEFORE


def test_the_backup_of_another_selection_is_not_resumed(two):
    two.run("skip", "--key", "bob", "--backup", "skipped.jsonl", "--yes")
    assert "another command or selection" in two.run(*SKIP, "--yes", status=2)


def test_files_are_private_and_never_replaced_also_without_hard_links(two, monkeypatch):
    def unsupported(*_):
        raise PermissionError

    monkeypatch.setattr(os, "link", unsupported)
    assert "File exists" in two.run("export", "--all", "--output", "fixed.jsonl", status=2)
    two.run(*SKIP, "--yes")
    assert {Path(each).stat().st_mode & 0o777 for each in ("export.jsonl", SKIP[-1])} == {0o600}


def test_a_corrected_or_untried_record_is_not_skipped(two):
    write_lines("fixed.jsonl", lines("fixed.jsonl")[:1])
    two.run(*IMPORT, "--yes", lot=WORKER)
    two.run(*SKIP, "--yes", lot=WORKER)
    assert "Omitted 2 keys" in two.run("skip", "--all", "--backup", "again", "--yes", lot=WORKER)
    two.scheduled_redrive()
    assert two.handled == {"alice": [1, 2], "bob": [2]}


@pytest.mark.parametrize(("command", "status"), [("export", 1), ("skip --dry-run", 0)])
@pytest.mark.parametrize("selection", ["--all", "--key alice", "--older-than 0s"])
def test_a_key_without_a_failing_record_is_not_reported_as_absent(
    command, status, selection, incident
):
    incident.send("alice", bad(1), good(2))
    incident.store.remove(head(incident, "alice"))
    incident.sleep(1)
    output = incident.run(*command.split(), *selection.split(), status=status)
    assert output.startswith("Omitted 1 key")
    assert "parked for" not in output


def test_a_record_that_waits_for_another_key_is_not_skipped(incident):
    reason = reason_of(EarlierRecordParked("waits for an earlier record"))
    incident.store.park_first(parked_key("c1#?"), parked(1, "c1#?", reason=reason, data=b"{}"))
    assert "Omitted 1 key" in incident.run("skip", "--all", "--backup", "b", "--yes", lot=WORKER)
    assert incident.parked() == {"c1#?": [{}]}


def test_a_plan_does_not_announce_a_redrive_that_it_omits(two):
    for key in BEFORE:
        replace_first(two.store, head(two, key), json.dumps(bad(9)).encode())
    assert "exit with 1. There is nothing to correct" in two.run(*IMPORT, "--dry-run")
    assert "There is nothing to correct" in two.run(*IMPORT, status=1)


@pytest.mark.parametrize("command", ["import fixed.jsonl", "skip --from-file fixed.jsonl"])
def test_a_throttled_table_keeps_no_part_of_a_former_payload(
    command, run, function, dynamodb, monkeypatch
):
    function.deliver("alice", b"x" * 400_000)
    line = json.loads(run("export", "--all").out)
    write_lines("fixed.jsonl", [line | {"data": '{"cents": 1}'}])
    delete, throttled = Table.delete, set()

    def throttle_each_part_once(table, key, *condition, **values):
        if key["pk"]["S"].startswith("part#") and key["sk"]["S"] not in throttled:
            throttled.add(key["sk"]["S"])
            raise StoreUnavailable("throttled")
        return delete(table, key, *condition, **values)

    monkeypatch.setattr(Table, "delete", throttle_each_part_once)
    run(*command.split(), "--yes")
    items = dynamodb._table.client.scan(TableName=TABLE)["Items"]
    assert [each["sk"] for each in items if each["pk"]["S"].startswith("part#")] == []


def test_an_unreadable_payload_can_be_skipped_only_by_itself(two, monkeypatch):
    def payload(record):
        if (record.key, record.attempts) == ("alice", 1):
            raise ParkingError("a part is missing")
        return record.data

    monkeypatch.setattr(two.store, "payload", payload)
    assert "Exported 1 record" in two.run("export", "--all", status=1)
    assert "cannot be backed up" in two.run(*SKIP, "--yes", status=1)
    assert two.parked() == {"alice": BEFORE["alice"]}
    two.run("redrive", "--key", "alice", "--skip-first", "damaged", "--yes")
    assert two.handled == {"alice": [2], "bob": [2]}


def test_an_import_reports_stale_lines_and_applies_the_rest(incident):
    for key in "abcde":
        incident.send(key, bad(1), good(2))
    export_and_correct(incident)
    *edited, unedited = sorted(lines("export.jsonl"), key=lambda each: each["key"])
    write_lines("fixed.jsonl", [*map(corrected, edited), unedited])
    replace_first(incident.store, head(incident, "a"), json.dumps(good(1)).encode())
    incident.store.remove(head(incident, "b"))
    replace_first(incident.store, head(incident, "c"), json.dumps(bad(9)).encode())
    output = incident.run(*IMPORT, "--yes", status=1)
    for each in ("1): already applied", "2): already handled", "3): replaced", "5): not edited"):
        assert f"(line {each}" in output
    assert incident.handled == {"a": [1, 2], "b": [2], "d": [1, 2]}
    assert [lines(each) for each in Path().glob("backup-*")] == [edited[3:]]


def test_an_import_names_a_bad_line_before_it_changes_anything(two):
    first, second = lines("fixed.jsonl")
    mistakes = {
        "also on line 1": first,
        "use jq -c": [second],
        '"id" is missing': good(1),
        '"id" was changed': second | {"id": second["id"][:-4]},
        '"key" was changed': second | {"key": "robert"},
        "consumer 'audit'": second | {"consumer": "audit"},
        "table 'staging'": second | {"table": "staging"},
        "unknown field 'cents'": second | {"cents": 1},
        "must be a string": second | {"data": good(1)},
        "exactly one": second | {"data_base64": "e30="},
        "not valid base64": second | {"data": None, "data_base64": "{}"},
        "surrogate": second | {"data": "\ud800"},
        "payload is empty": second | {"data": ""},
        "trailing comma": second | {"data": '{"n": 1,}'},
        "this one is not": second | {"data": json.dumps(second["data"])},
        "10 MiB": second | {"data": "x" * (10 * 2**20 + 1)},
    }
    for problem, line in mistakes.items():
        write_lines("fixed.jsonl", [first, line])
        output = two.run(*IMPORT, "--yes", status=2)
        assert "fixed.jsonl:2: " in output
        assert problem in output
        assert two.parked() == BEFORE


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_that_was_saved_on_windows_is_imported(encoding, two):
    path = Path("fixed.jsonl")
    path.write_text(path.read_text() + "\n", encoding, newline="\r\n")
    two.run(*IMPORT, "--yes")
    assert two.handled == {"alice": [1, 2], "bob": [1, 2]}


def test_payloads_survive_the_file_and_dynamodb_exactly(run, function):
    payloads = [b'{"a":1.10, "a":1e400}', "\ufeffé\u2028\r\n".encode(), b"", b"\x1b\xff" * 200_000]
    function.deliver("alice", *payloads)
    Path("export.jsonl").write_text(run("export", "--all", "--all-records").out, "ascii")
    assert "(lines 1-4): not edited" in run("import", "export.jsonl", "--yes").out
    *others, large = lines("export.jsonl")
    new = base64.b64encode(payloads[-1] + b"!").decode()
    write_lines("fixed.jsonl", [*others, large | {"data_base64": new}])
    function.bill = lambda record: function.billed.append(record.data)
    run(*IMPORT, "--yes", "--backup", "backup")
    assert (function.billed, lines("backup")) == ([*payloads[:-1], payloads[-1] + b"!"], [large])


def test_records_with_the_same_sequence_number_are_distinct(run, dynamodb):
    positions = [
        {},
        {"variant": 1},
        {"shard_id": "shardId-000000000001"},
        {"sub_sequence_number": 1},
    ]
    first, *others = (parked(1, rev=str(n), **each) for n, each in enumerate(positions))
    dynamodb.park_first(parked_key(), first)
    dynamodb.park_behind(CONSUMER, ALICE, others)
    Path("one").write_text(run("export", "--all", "--all-records").out.splitlines()[2])
    run("skip", "--from-file", "one", "--yes", status=1)
    assert [each.rev for each in dynamodb.parked(CONSUMER, ALICE)] == ["0", "1", "3"]


def test_an_erasure_leaves_nothing_in_the_table_or_on_disk(run, function, dynamodb):
    function.deliver("alice", b"{}", b"x" * 400_000, *[b'{"cents": 1}'] * 55)
    output = run("erase", "--key", "alice", "--yes").out
    assert all(each in output for each in ("57 records erased", "stream", "Logs", "Table backups"))
    assert dynamodb._table.client.scan(TableName=TABLE)["Items"] == []
    assert (function.billed, list(Path().iterdir())) == ([], [])


@pytest.mark.parametrize(("key", "related"), [("c1", {"c1#a", "c1#?"}), ("c1#a", {"c1", "c1#?"})])
def test_an_erasure_reports_the_other_keys_of_a_partition_key(key, related, incident):
    for each in ("c1", "c1#a", "c1#?", "c10"):
        incident.store.park_first(parked_key(each), parked(1, each))
    output = incident.run("erase", "--key", key, "--yes", status=1)
    assert {each for each in incident.parked() if key_hash(each)[:16] in output} == related
    assert len(incident.parked()) == 3


def test_an_erasure_ends_although_records_keep_arriving(two, monkeypatch):
    monkeypatch.setattr("shardlane.parking.editing.MAX_LATE_RECORDS", 5)
    two.on_step = lambda name: name == "remove" and two.send("alice", good(3))
    assert "keep arriving" in two.run("erase", "--key", "alice", "--yes", status=1)
    assert two.handled == {}
