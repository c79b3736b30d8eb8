"""Commands that redrive through a function which does not use the named table."""

import itertools
from pathlib import Path

import pytest

from shardlane.parking.stores import MemoryParkingStore
from tests.cli.incident import FUNCTION, WORKER, bad, export_and_correct, good, incident

__all__ = ["incident"]

REDRIVE = ("redrive", "--all", "--yes", "--keys")
BOTH = (*FUNCTION, *WORKER)


def fix_handler(incident):
    incident.bill = lambda record: incident.billed.append(record.json()["n"])


@pytest.mark.parametrize("lot", [FUNCTION, BOTH], ids=["table set in code", "table named"])
@pytest.mark.parametrize(
    "command",
    [
        "redrive --all",
        "redrive --key bob",
        "redrive --key bob --replace-first payload.json",
        "redrive --key bob --skip-first test",
        "import fixed.jsonl",
        "skip --all --backup skipped.jsonl",
    ],
)
def test_command_fails_for_a_key_that_stays_in_the_named_table(command, lot, incident):
    incident.send("bob", bad(1), good(2))
    export_and_correct(incident)
    Path("payload.json").write_text('{"n": 1, "cents": 1}')
    incident.deploy(MemoryParkingStore())
    output = incident.run(*command.split(), "--yes", "--keys", lot=lot, status=1)
    assert "bob still parked (the function uses another table)" in output
    assert "Do not delete the table" in output
    assert "changed in the meantime" not in output
    assert (incident.handled, incident.parked()["bob"][-1]) == ({}, good(2))


def test_key_of_the_same_name_in_the_functions_table_is_no_success(incident):
    incident.send("bob", bad(1))
    incident.deploy(MemoryParkingStore())
    incident.send("bob", bad(2))
    fix_handler(incident)
    assert "bob still parked" in incident.run(*REDRIVE, lot=BOTH, status=1)
    assert (incident.billed, incident.parked()) == ([2], {"bob": [bad(1)]})


def test_keys_that_are_redriven_in_batches_are_checked(incident, monkeypatch):
    monkeypatch.setattr("shardlane_cli.redrive.keys.MAX_LISTED_KEYS", 2)
    for key in "abc":
        incident.send(key, bad(1))
    incident.deploy(MemoryParkingStore())
    output = incident.run(*REDRIVE, status=1)
    assert "0 succeeded, 3 failed" in output
    assert output.count("Do not delete the table") == 1


def test_redrive_of_another_consumers_key_fails(incident, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("tests.cli.function.CONSUMER", "former")
        incident.deploy(incident.store)
        incident.send("bob", bad(1))
    incident.deploy(incident.store)
    output = incident.run(*REDRIVE, "--consumer", "former", status=2)
    assert "the redrive is for consumer 'former'" in output
    assert incident.store.count_keys("former") == 1


def test_redrive_needs_no_access_to_the_functions_variables(incident):
    incident.send("bob", bad(1))
    fix_handler(incident)
    denied = {"Timeout": 30, "Environment": {"Error": {"ErrorCode": "KMSAccessDeniedException"}}}
    incident.get_function_configuration = lambda **request: denied
    incident.run(*REDRIVE, lot=BOTH)
    assert (incident.billed, incident.parked()) == ([1], {})


def test_redrive_accepts_a_table_that_differs_from_the_functions_variable(incident):
    incident.send("bob", bad(1))
    fix_handler(incident)
    incident.run(*REDRIVE, "--table", "set-in-code")
    assert (incident.billed, incident.parked()) == ([1], {})


def around_invocation(incident, before=lambda: None, after=lambda: None):
    steps = itertools.cycle([before, after])
    incident.on_step = lambda name: next(steps)() if name == "invoke" else None


def park_again(incident):
    del incident.bill
    incident.sleep(1)
    incident.send("bob", bad(2))


def test_key_that_the_consumer_has_just_redriven_is_a_success(incident):
    incident.send("bob", bad(1))
    fix_handler(incident)
    around_invocation(incident, before=incident.scheduled_redrive)
    assert "bob not parked" in incident.run(*REDRIVE)
    assert (incident.billed, incident.parked()) == ([1], {})


def test_key_that_a_later_record_parks_after_its_redrive_is_a_success(incident):
    incident.send("bob", bad(1))
    fix_handler(incident)
    around_invocation(incident, after=lambda: park_again(incident))
    assert "1 record handled" in incident.run(*REDRIVE)
    assert (incident.billed, incident.parked()) == ([1], {"bob": [bad(2)]})


def test_key_that_was_not_found_and_is_parked_again_does_not_blame_the_table(incident):
    incident.send("bob", bad(1))
    fix_handler(incident)
    around_invocation(incident, incident.scheduled_redrive, lambda: park_again(incident))
    output = incident.run(*REDRIVE, status=1)
    assert "parked again" in output
    assert "table" not in output
