"""The commands on the page about redriving run as printed, against two parked keys."""

import json
from pathlib import Path

import pytest

from shardlane_cli.main import main
from tests.cli.incident import bad, corrected, good, incident, lines, write_lines
from tests.e2e.docs.blocks import named
from tests.e2e.docs.commands import commands

__all__ = ["incident"]

BLOCKS = [
    "repair-list",
    "repair-inspect",
    "repair-redrive",
    "repair-after-deployment",
    "repair-replace-first",
    "repair-import",
    "repair-undo",
    "repair-skip",
    "repair-skip-from-file",
    "repair-skip-first",
    "repair-erase",
]


@pytest.fixture
def lot(incident, monkeypatch):
    """Bob's first order lacks a field, and Carol's is a test order. The page's files exist."""
    bill = incident.bill

    def bill_real_orders(record):
        if "test" in record.json():
            raise ValueError("test order")
        bill(record)

    monkeypatch.setattr(incident, "bill", bill_real_orders)
    incident.send("bob", bad(1), good(2))
    incident.send("carol", {"test": True}, good(2))
    incident.run("export", "--key", "carol", "--output", "unwanted.jsonl")
    Path("payload.json").write_text(json.dumps(good(1)))
    return incident


def prepare(words, lot, monkeypatch):
    """Does what the page tells the reader to do before the command."""
    if "--overwrite" in words:
        lot.run("export", "--key", "bob", "--output", "wrong.jsonl")
        write_lines("wrong.jsonl", [each | {"data": "{}"} for each in lines("wrong.jsonl")])
        lot.run("import", "wrong.jsonl", "--backup", words[3], "--yes", status=1)
    elif words[0] == "import":
        write_lines(words[3], [corrected(each) for each in lines(words[3])])
    elif words[0] == "redrive" and not any(each.endswith("-first") for each in words):
        monkeypatch.setattr(lot, "bill", lambda record: None)


@pytest.mark.parametrize("name", BLOCKS)
def test_a_block_runs_as_printed(name, lot, monkeypatch, capsys):
    block = named(name)
    before, is_changing = lot.parked(), False
    for program, *words in commands(block.text):
        if program == "shardlane":
            prepare(words, lot, monkeypatch)
            is_changing = words[0] not in ("parked", "export")
            # The page explains that a restored record fails again.
            assert main([*words, *["--yes"] * is_changing]) == int("--overwrite" in words)
    if "--overwrite" in block.text:
        assert lot.parked() == before
    else:
        assert (len(lot.parked()) < 2) == is_changing, capsys.readouterr()


def test_removing_every_record_deletes_only_what_the_export_contains(incident):
    export, skip = (words[1:] for words in commands(named("repair-remove-all").text))
    orders = [(f"key-{key}", bad(n)) for key in range(5) for n in range(3)]
    for key, order in orders:
        incident.send(key, order)
    assert main(export) == 0
    incident.send("key-0", bad(3))
    assert main([*skip, "--yes"]) == 1
    saved = [(line["key"], json.loads(line["data"])) for line in lines("parked.jsonl")]
    assert sorted(saved, key=str) == orders
    assert incident.parked() == {"key-0": [bad(3)]}

    assert main(export) == 2  # An export never replaces a file.
    Path("parked.jsonl").rename("first.jsonl")
    assert (main(export), main([*skip, "--yes"])) == (0, 0)
    assert (incident.parked(), incident.handled) == ({}, {})
