"""Nothing that a handler does to one record moves a checkpoint or ends the run."""

import asyncio
import contextvars
import logging
import sys
from functools import wraps

import pytest
from aws_lambda_powertools import Logger
from aws_xray_sdk import core as xray

from tests.shardlane.consumer.handlers.short_run import consume

KINDS = ["thread", "async", "batch in thread", "async batch"]


@pytest.mark.parametrize("kind", KINDS)
def test_assigning_to_a_record_changes_no_checkpoint_retry_or_parked_record(kind):
    seen = set()

    def handle(record):
        seen.add(data := record.data)
        record.sequence_number, record.sub_sequence_number = "9" * 60, 99
        record.partition_key = record.shard_id = record.state = record.key = "settled"
        del record.data
        if data == b"bad":
            raise ValueError

    (parked,) = consume(kind, handle, on_batch=list.clear)
    assert (parked.key, parked.shard_id) == ("bad", "shardId-000000000000")
    assert seen == {b"a", b"bad", b"c"}


class Panic(BaseException):
    """Rust extensions raise such an exception."""


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "error", [Panic, GeneratorExit, SystemExit, StopIteration, asyncio.CancelledError]
)
def test_any_exception_fails_only_its_record(kind, error):
    def handle(record):
        if record.data == b"bad":
            raise error

    assert len(consume(kind, handle)) == 1


@pytest.mark.parametrize("kind", ["async", "async batch"])
def test_a_handler_that_cancels_its_own_task_does_not_end_the_run(kind):
    assert consume(kind, lambda record: asyncio.current_task().cancel()) == []


def test_a_key_function_that_exits_fails_only_its_record():
    (parked,) = consume("thread", repr, key=lambda x: sys.exit(3) if x.data == b"bad" else 1)
    assert parked.key == "bad#?"


@pytest.mark.parametrize("kind", KINDS)
def test_the_callers_logging_context_reaches_the_handler(kind):
    logger, request, seen = Logger(service="worker-context"), contextvars.ContextVar("id"), []

    def handle(record):
        seen.append((request.get(None), logger.thread_safe_get_current_keys().get("release")))

    def main():
        request.set("r-1")
        logger.thread_safe_append_keys(release="v7")
        try:
            consume(kind, handle)
        finally:
            logger.thread_safe_clear_keys()

    contextvars.copy_context().run(main)
    assert seen == [("r-1", "v7")] * 3


@pytest.mark.parametrize("kind", ["thread", "batch in thread"])
def test_the_callers_trace_reaches_the_handler(kind, monkeypatch):
    recorder, segment, seen = xray.xray_recorder, xray.models.segment.Segment("worker"), []
    monkeypatch.setattr(recorder, "context", xray.context.Context())
    recorder.context.put_segment(segment)  # It is never closed, so nothing is sent.
    consume(kind, lambda record: seen.append(recorder.get_trace_entity()))
    assert seen == [segment] * 3


def test_a_decorator_receives_the_record_by_keyword():
    seen = []

    @wraps(lambda record: None)
    def decorated(*args, **kwargs):
        seen.append(kwargs["record"].data)

    consume("thread", decorated)
    assert sorted(seen) == [b"a", b"bad", b"c"]


@pytest.mark.parametrize("error_messages", [True, False])
def test_the_first_and_last_tracebacks_are_logged_and_stored(error_messages, caplog):
    errors = [KeyError("secret-2"), ValueError("secret-1")]

    def charge_card(record):
        if record.data == b"bad":
            raise errors.pop()

    with caplog.at_level(logging.INFO):
        (parked,) = consume("thread", charge_card, error_messages=error_messages)
    for text in (caplog.text, parked.reason + parked.traceback):
        assert all(each in text for each in ("in charge_card", "ValueError", "KeyError"))
        assert ("secret" in text) == error_messages
