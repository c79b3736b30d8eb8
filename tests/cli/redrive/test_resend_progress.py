"""What a resend shows on standard error while it runs."""

import io
import os
import sys
import threading
from contextlib import redirect_stderr, redirect_stdout

import pytest

from tests.cli.redrive.discarded import JOURNAL, S3, SQS, discarded

__all__ = ["discarded"]

HANG_S = 60


class WatchedStream(io.StringIO):
    def __init__(self, expected):
        super().__init__()
        self._expected, self.has_expected = expected, threading.Event()

    def write(self, text):
        if self._expected in text:
            self.has_expected.set()
        return super().write(text)


@pytest.fixture(autouse=True)
def without_interval(monkeypatch):
    monkeypatch.setattr("shardlane_cli.common.terminal.PROGRESS_INTERVAL_S", 0)


def test_progress_appears_while_the_first_invocation_hangs(discarded):
    stderr = WatchedStream("0 records sent, 0 failed; no response for")

    def hang(event, context):
        assert stderr.has_expected.wait(HANG_S)
        return {}

    discarded.discard(S3, ("bob", b"b1"))
    discarded.handler = hang
    with redirect_stderr(stderr):
        stdout = discarded.redrive(*S3)
    assert stdout == "s3://discarded/batch  deleted, 1 accepted by the function (unordered)\n"


def test_progress_counts_the_records_of_all_messages(discarded):
    discarded.store("first", (1, "bob", b"bad"), (2, "bob", b"held back"), (3, "al", b"a1"))
    discarded.store("second", (4, "al", b"a2"))
    assert "Message 2 of 2: 2 records sent, 1 failed" in discarded.redrive(*S3, status=1)


def test_progress_counts_a_message_that_arrives_during_the_resend(discarded):
    def discard_another(event, context):
        discarded.deploy("stop")
        discarded.enqueue(1, 1, 1)
        return {}

    discarded.discard(SQS, ("bob", b"b1"))
    discarded.handler = discard_another
    assert "Message 2 of 2: 1 record sent" in discarded.redrive(*SQS)


def test_resend_works_without_standard_error(discarded):
    discarded.discard(S3, ("bob", b"b1"))
    with redirect_stderr(None):
        assert "Message 1" not in discarded.redrive(*S3)
    assert discarded.handled == ["b1"]


def test_resend_continues_if_standard_error_is_a_broken_pipe(discarded):
    discarded.discard(S3, ("bob", b"b1"), ("bob", b"b2"))
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "w", encoding="utf-8") as stderr, redirect_stderr(stderr):
        discarded.redrive(*S3)
    assert discarded.handled == ["b1", "b2"]


def test_resend_in_a_terminal_works_without_standard_output(discarded, monkeypatch):
    monkeypatch.setattr("shardlane_cli.common.terminal.get_terminal_columns", lambda _: 80)
    discarded.discard(S3, ("bob", b"b1"))
    events = []
    # The usual function would write its metrics to this process's standard output.
    discarded.handler = lambda event, context: events.append(event) or {}
    with redirect_stdout(None):
        discarded.redrive(*S3)
    assert len(events) == 1


def test_error_in_a_terminal_restores_standard_output(discarded, monkeypatch):
    monkeypatch.setattr("shardlane_cli.common.terminal.get_terminal_columns", lambda _: 80)
    discarded.discard(S3, ("bob", b"b1"))
    discarded.errors["invoke"], stdout = RuntimeError(), sys.stdout
    with pytest.raises(RuntimeError):
        discarded.redrive(*S3, *JOURNAL)
    assert sys.stdout is stdout
