"""Every destructive command, interrupted or overtaken by the consumer at each of its steps."""

import json
import os
from contextlib import suppress
from functools import cache
from itertools import count
from pathlib import Path

import pytest

from shardlane.errors import StoreUnavailable
from shardlane.parking.editing import editing
from shardlane.parking.redrive import redrive_event
from shardlane_cli import main
from tests.cli.incident import (
    FUNCTION,
    WORKER,
    Killed,
    bad,
    export_and_correct,
    good,
    incident,
    lines,
)
from tests.shardlane.parking.lots import ALICE, CONSUMER, TABLE, parked, parked_key
from tests.support.entries import Context

__all__ = ["incident"]

COMMANDS = {
    "skip": "skip --reason KeyError --backup backup-1.jsonl",
    "skip a file": "skip --from-file export.jsonl",
    "import": "import fixed.jsonl --backup backup-1.jsonl",
    "skip first": "redrive --key alice --skip-first test",
    "replace first": "redrive --key alice --replace-first fixed.json --save-original original-1",
    "erase": "erase --key alice",
}
CORRECTING = ("import", "replace first")


@pytest.fixture
def steps(incident, monkeypatch):
    """Yields once per step of a command, with a new incident and ``action`` due at that step."""
    link = os.link

    def publish(*paths):
        incident.step("link")
        link(*paths)
        incident.step("link")

    monkeypatch.setattr(os, "link", publish)
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(main, "parser", cache(main.parser))
    monkeypatch.setattr("shardlane.clock.SystemClock.sleep_s", staticmethod(lambda _: None))

    def each_step(action, *export_options, lasting=False):
        for at in count():
            incident.reset()
            incident.send("alice", bad(1), bad(2), good(3))  # The next record has the same error.
            export_and_correct(incident, *export_options)
            Path("fixed.json").write_text(json.dumps(good(1)))
            calls = count()

            def on_step(name, at=at, calls=calls):
                if (number := next(calls)) == at or (lasting and number > at):
                    action(name)

            incident.on_step = on_step
            yield
            if next(calls) <= at:
                assert at > 10
                return

    return each_step


def fail_with(error):
    def action(name):
        if error is not StoreUnavailable or name not in ("link", "invoke"):
            raise error("interrupted")

    return action


def backups():
    return {
        each: each.read_bytes() for name in ("backup-*", "original-*") for each in Path().glob(name)
    }


def backed_up():
    values = [json.loads(line) for text in backups().values() for line in text.splitlines()]
    return [json.loads(each["data"]) if "data" in each else each for each in values]


def let_the_consumer_retry(incident):
    incident.on_step = lambda _: None
    incident.ahead_s += 3_600
    incident.scheduled_redrive()


@pytest.mark.long("it interrupts each command at every request")
@pytest.mark.parametrize(
    ("error", "lot"),
    [(Killed, FUNCTION), (KeyboardInterrupt, WORKER), (StoreUnavailable, WORKER)],
    ids=["killed", "Ctrl+C", "lost request or response"],
)
@pytest.mark.parametrize("name", COMMANDS)
def test_repeating_an_interrupted_command_spares_the_next_record(name, error, lot, incident, steps):
    command = [*COMMANDS[name].split(), "--yes"]
    for _ in steps(fail_with(error), lasting=error is Killed):
        exit_code = None
        with suppress(Killed):
            exit_code = main.main([*command, *lot])
        saved = backups()
        if name != "erase":
            assert bad(1) in incident.parked()["alice"] + backed_up()
        let_the_consumer_retry(incident)
        if exit_code not in (0, 1) or "first" not in name:
            incident.run(*command, lot=lot, status=None)
            let_the_consumer_retry(incident)
        assert saved.items() <= backups().items()
        assert incident.handled == ({"alice": [1]} if name in CORRECTING else {})
        assert incident.parked() == ({} if name == "erase" else {"alice": [bad(2), good(3)]})
        assert backed_up() == ([] if name == "erase" else [bad(1)])


@pytest.mark.parametrize("name", ["skip a file", "import"])
def test_a_consumer_that_runs_at_any_step_loses_and_reorders_nothing(name, incident, steps):
    def consume(_):
        incident.send("alice", good(4))
        incident.handler(redrive_event([ALICE]), Context(30_000))

    for _ in steps(consume, "--all-records"):
        incident.run(*COMMANDS[name].split(), "--yes")
        let_the_consumer_retry(incident)
        expected = [1, 2, 3] * (name == "import") + [4] * (incident.sent == 4)
        assert incident.handled.get("alice", []) == expected
        assert (incident.parked(), incident.store.depth(CONSUMER, ALICE)) == ({}, 0)


@pytest.mark.parametrize("name", ["skip a file", "import"])
def test_a_record_that_succeeds_at_any_step_is_not_confused_with_the_next(name, incident, steps):
    bill = incident.bill

    def accept_the_first(_):
        incident.bill = lambda record: record.json() == bad(1) or bill(record)
        incident.handler(redrive_event([ALICE]), Context(30_000))
        incident.bill = bill

    for _ in steps(accept_the_first):
        incident.run(*COMMANDS[name].split(), "--yes", status=1)
        assert incident.parked() == {"alice": [bad(2), good(3)]}


def test_an_interrupted_skip_of_several_records_passes_none_to_the_handler(incident, steps):
    for _ in steps(fail_with(Killed), "--all-records", lasting=True):
        with suppress(Killed):
            incident.run("skip", "--from-file", "export.jsonl", "--yes")
        let_the_consumer_retry(incident)
        assert incident.handled == {}


def test_a_record_that_arrives_during_an_erasure_is_not_orphaned(incident, steps):
    for _ in steps(lambda _: incident.send("alice", good(4))):
        incident.run("erase", "--key", "alice", "--yes")
        assert incident.handled in ({}, {"alice": [4]})
        assert (incident.parked(), incident.store.depth(CONSUMER, ALICE)) == ({}, 0)


def test_a_resumed_skip_finishes_the_confirmed_keys_and_adds_none(incident):
    for key in "abc":
        incident.send(key, bad(1), bad(2))
    command, removals = [*COMMANDS["skip"].split(), "--yes"], count()
    incident.on_step = lambda name: name == "remove" and next(removals) and fail_with(Killed)(name)
    with pytest.raises(Killed):
        incident.run(*command)
    let_the_consumer_retry(incident)
    incident.send("new", bad(1))
    assert "2 records: skipped" in incident.run(*command, status=1)
    assert incident.parked() == {"a": [bad(2)], "b": [bad(2)], "c": [bad(2)], "new": [bad(1)]}
    assert sorted(each["key"] for each in lines("backup-1.jsonl")) == list("abc")


def test_an_erasure_that_is_interrupted_at_any_deletion_leaves_no_payload(dynamodb, monkeypatch):
    monkeypatch.setattr("shardlane.parking.dynamodb.payloads.MAX_ITEM_PAYLOAD_BYTES", 4)
    monkeypatch.setattr("shardlane.parking.dynamodb.store.MAX_ITEM_PAYLOAD_BYTES", 4)
    client = dynamodb._table.client
    delete = client.delete_item

    def erase():
        with editing(dynamodb, CONSUMER, ALICE) as editor:
            editor.erase()

    for at in range(7):  # Two records of two parts each, and the key.
        dynamodb.park_first(parked_key(), dynamodb.fitted(parked(1)))
        dynamodb.park_behind(CONSUMER, ALICE, [dynamodb.fitted(parked(2))])
        calls = count(-at)

        def interrupted(calls=calls, **request):
            if next(calls) == 0:
                raise Killed
            return delete(**request)

        monkeypatch.setattr(client, "delete_item", interrupted)
        with pytest.raises(Killed):
            erase()
        erase()
        assert client.scan(TableName=TABLE)["Items"] == []
