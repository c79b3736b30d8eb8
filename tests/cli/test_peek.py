"""What ``peek`` shows of a record, and what it omits."""

from __future__ import annotations

import gzip
import io
import json
import sys
from typing import Any

import pytest

from shardlane import Record
from shardlane_cli.common.payloads import describe_payload, format_payload
from shardlane_cli.common.terminal import format_duration, format_key, format_time, pluralize
from shardlane_cli.common.text import format_shell_command, printable
from shardlane_cli.main import main
from shardlane_cli.peek import describe_record
from shardlane_cli.redrive.on_failure import parse_messages, read_batch_records
from tests.cli.redrive.failed_batch import MESSAGE
from tests.support.entries import entry, sequence
from tests.support.packed import packed


def record(data: bytes, key: Any = "alice@example.org") -> Record:
    return Record(
        stream="order-events",
        shard_id="shardId-000000000000",
        sequence_number="4711",
        partition_key=key,
        data=data,
        arrival_ms=1_780_000_000_071,
    )


@pytest.mark.parametrize(
    ("data", "kind"),
    [
        (b'{"n": 1}', "JSON object"),
        (b"[1]", "JSON array"),
        (b'"x"', "JSON string"),
        (b"1.5", "JSON number"),
        (b"true", "JSON boolean"),
        (b"null", "JSON null"),
        (b"hello", "text that is not JSON"),
        (b"", "empty"),
        (b"\xef\xbb\xbf{}", "JSON object with a byte order mark"),
        ("{}".encode("utf-16"), "JSON object in UTF-16"),
        (b"[" * 100_000 + b"]" * 100_000, "text with brackets nested more than 100 levels deep"),
        (b"\xff\x00", "binary (not UTF-8 at byte 0)"),
        (gzip.compress(b"{}", mtime=0), "gzip"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_payload_format_is_detected(data: bytes, kind: str) -> None:
    assert describe_payload(data) == kind


def test_an_aggregate_says_how_many_records_it_has() -> None:
    assert describe_payload(packed([("a", b"1"), ("b", b"2")])) == "a KPL aggregate of 2 records"


def test_key_and_payload_are_shown_only_if_asked_for(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    payload = json.dumps({"Records": [entry(n, "alice", b'{"card": 4111}') for n in range(3)]})
    for options, there in (((), False), (("--payload", "--keys"), True)):
        monkeypatch.setattr(sys, "stdin", io.StringIO(json.dumps(MESSAGE | {"payload": payload})))
        assert main(["peek", "--message", "-", *options]) == 0
        said = capsys.readouterr()
        assert "3 records discarded at 2026-11-30T08:00:00.000Z after 4" in " ".join(
            said.err.split()
        )
        assert all(sequence(n) in said.out for n in range(3))
        assert ("alice" in said.out, '|   "card": 4111' in said.out) == (there, there)


def test_missing_partition_key_is_shown_as_none() -> None:
    found = describe_record(record(b"{}", None), keys=True, payload=False)
    assert found["key"] == "none"


def test_terminal_control_sequences_in_a_payload_are_escaped() -> None:
    assert format_payload(b"\x1b[2Jhello\nworld") == "\\x1b[2Jhello\nworld"
    assert format_payload(b"\xff") == "/w=="
    assert format_payload(b'"\\u009b2J"') == '"\\x9b2J"'
    assert format_payload(b"[" * 2000) == "[" * 2000


@pytest.mark.parametrize(
    "number",
    ["123456789012.345678", "19.90", "1E+3", "1e999", "1e-999", "-0", "9" * 30, "NaN", "-Infinity"],
)
def test_peek_shows_numbers_and_repeated_names_as_written(number, monkeypatch, capsys):
    data = f'{{"total":{number},"total":[{number}]}}'.encode()
    message = MESSAGE | {"payload": {"Records": [entry(n, "alice", data) for n in range(3)]}}
    monkeypatch.setattr(sys, "stdin", io.StringIO(json.dumps(message)))
    assert main(["peek", "--message", "-", "--payload"]) == 0
    shown = [line[4:] for line in capsys.readouterr().out.splitlines() if line.startswith("  | ")]
    assert shown[:6] == ["{", f'  "total": {number},', '  "total": [', f"    {number}", "  ]", "}"]
    assert format_payload(f" {number}\n".encode()) == number


@pytest.mark.parametrize("ensure_ascii", [True, False])
def test_payload_is_indented_and_escaped_as_json_dumps_does(ensure_ascii):
    texts = ["", "é😀", '"[{,:}] ', "\\", '\\"', "\n\x1b\x9b\u2028/"]
    value = [{text: [text, [], {}] for text in texts}, [[1, -2.5]], {"a": {"b": None}}, True]
    expected = printable(json.dumps(value, indent=2, ensure_ascii=False), multiline=True)
    for layout in ({"separators": (",", ":")}, {"indent": "\t", "separators": (" ,\r", " : ")}):
        text = json.dumps(value, ensure_ascii=ensure_ascii, **layout).replace("[]", "[ \n]")
        assert format_payload(text.encode()) == expected


def test_a_damaged_entry_is_shown_as_far_as_it_can_be_read() -> None:
    damaged: Any = entry(1, "alice")
    damaged["kinesis"]["data"] = "@@@@"
    (message,) = parse_messages(json.dumps(MESSAGE | {"payload": {"Records": [damaged]}}))
    nobody: Any = None
    (found,) = read_batch_records(message, nobody)
    shown = describe_record(found, keys=False, payload=True)
    assert "is not base64" in shown["data_error"]
    assert shown["sequence_number"] == sequence(1)


@pytest.mark.parametrize(
    ("ms", "text"),
    [
        (-5, "0 ms"),
        (850, "850 ms"),
        (61_000, "1 min 1 s"),
        (3_600_000, "1 h"),
        (3_601_000, "1 h"),
        (90_061_000, "1 d 1 h"),
    ],
    ids=str,
)
def test_durations_are_formatted_in_readable_units(ms: float, text: str) -> None:
    assert format_duration(ms) == text


def test_timestamps_counts_and_keys_are_formatted_for_display() -> None:
    assert format_time(0) == "1970-01-01 00:00:00 UTC"
    assert (pluralize(1, "key"), pluralize(2_000, "key")) == ("1 key", "2,000 keys")
    assert format_key("bob", show_key=False) == "sha256:81b637d8fcd2…"
    keyless = record(b"{}", None).order_key
    assert format_key(keyless, show_key=True) == "none"
    assert format_key(keyless, show_key=False).startswith("sha256:")


def test_long_command_is_wrapped_with_shell_line_continuations() -> None:
    command = f"shardlane peek --stream {'orders' * 5} --keys --sequence {'4' * 56}"
    lines = format_shell_command(command.split(), "  ").split(" \\\n")
    assert lines[1].startswith("    --sequence 4")
    assert max(map(len, lines)) <= 78
    assert " ".join(line.strip() for line in lines) == command
