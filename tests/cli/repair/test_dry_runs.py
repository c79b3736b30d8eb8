"""A dry run changes nothing, and predicts what the real command then does."""

import json
import re
from pathlib import Path

import pytest

from shardlane.parking.operations import replace_first
from shardlane.parking.stores import key_hash
from tests.cli.incident import FUNCTION, WORKER, bad, export_and_correct, good, incident
from tests.shardlane.parking.lots import CONSUMER

__all__ = ["incident"]

SKIP, IMPORT = "skip --all --backup saved", "import fixed.jsonl --backup saved"
SKIP_FILE = "skip --from-file export.jsonl --backup saved"
REPLACE = "redrive --key alice --replace-first order.json --save-original saved"
SKIP_FIRST = "redrive --key alice --skip-first test --save-original saved"
ERASE = "erase --key alice"


def nothing(incident):
    pass


def one_is_replaced(incident):
    (head, _) = incident.store.parked(CONSUMER, key_hash("alice"))
    replace_first(incident.store, head, json.dumps(bad(9)).encode())


def one_is_gone(incident):
    incident.run(*ERASE.split(), "--yes")


def another_key_fails_after_a_skip(incident):
    incident.run(*SKIP.split(), "--yes")
    incident.send("carol", bad(1))


def a_related_key_is_parked(incident):
    incident.send("alice#7", bad(1))


def the_backup_name_is_taken(incident):
    Path("saved").write_text("notes")


@pytest.fixture
def two_keys(incident):
    for key in ("alice", "bob"):
        incident.send(key, bad(1), good(2))
    export_and_correct(incident)
    Path("order.json").write_text(json.dumps(good(1)))
    return incident


def dry_run(incident, command, **options):
    before = incident.parked(), sorted(Path().iterdir()), incident.invocations
    output = incident.run(*command.split(), "--dry-run", **options)
    assert (incident.parked(), sorted(Path().iterdir()), incident.invocations) == before
    return output


@pytest.mark.parametrize("lot", [FUNCTION, WORKER], ids=["function", "worker"])
@pytest.mark.parametrize(
    ("command", "event", "status"),
    [
        *((each, nothing, 0) for each in (SKIP, SKIP_FILE, IMPORT, REPLACE, SKIP_FIRST, ERASE)),
        *((each, one_is_gone, 0) for each in (SKIP_FILE, IMPORT, ERASE)),
        *((each, one_is_replaced, 1) for each in (SKIP_FILE, IMPORT)),
        (f"{IMPORT} --overwrite", one_is_replaced, 0),
        (SKIP, another_key_fails_after_a_skip, 1),
        (ERASE, a_related_key_is_parked, 1),
    ],
)
def test_the_prediction_matches_the_real_run(two_keys, command, event, status, lot):
    event(two_keys)
    predicted = dry_run(two_keys, command, lot=lot)
    actual = two_keys.run(*command.split(), "--yes", lot=lot, status=status)
    assert ("exit with 1" in predicted) == (status == 1)
    planned = re.findall(r"would (?:skip|correct|permanently delete) (\d+) record", predicted)
    if not command.startswith("redrive"):
        assert planned == re.findall(r"(\d+) records?:? (?:skipped|corrected|erased)", actual)


@pytest.mark.parametrize("command", [SKIP, SKIP_FILE, IMPORT, REPLACE, SKIP_FIRST])
@pytest.mark.parametrize("backup", ["saved", "missing/saved"])
def test_a_backup_that_cannot_be_saved_fails_the_dry_run_too(two_keys, command, backup):
    the_backup_name_is_taken(two_keys)
    command = command.replace("saved", backup)
    predicted = dry_run(two_keys, command, status=2)
    actual = two_keys.run(*command.split(), "--yes", status=2)
    assert actual.partition("shardlane: ")[2] == predicted.partition("shardlane: ")[2] != ""


def test_a_redrive_takes_the_predicted_keys(two_keys):
    for key in ("alice", "bob"):
        (head, _) = two_keys.store.parked(CONSUMER, key_hash(key))
        replace_first(two_keys.store, head, json.dumps(good(1)).encode())
    assert "would redrive 1 key with 2 records" in dry_run(two_keys, "redrive --key bob")
    two_keys.run("redrive", "--key", "bob", "--yes")
    assert two_keys.handled == {"bob": [1, 2]}
