"""``stuck`` reads the processor's text and JSON log lines, and the runtime's lines."""

from __future__ import annotations

import json
import logging
import re
from typing import Any

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot, Record
from shardlane.parking.stores import MemoryParkingStore
from shardlane_cli.stuck.function_log import FILTER_PATTERN, FailureHistory, Line, summarize_log
from tests.cli.stuck.log_lines import REQUEST, Lines, platform
from tests.support.entries import Context, entry, sequence

SECOND_MS = 1_000


@pytest.fixture
def lines() -> Lines:
    return Lines()


def invoke(lines: Lines, *, park: bool = False, times: int = 1) -> None:
    """Invoke the processor repeatedly with a batch whose second record fails."""
    logger = logging.Logger("test")
    logger.addHandler(lines)
    lot = ParkingLot(consumer="billing", store=MemoryParkingStore())
    processor = KeyedBatchProcessor(
        on_failure=FailurePolicy.park(lot, attempts=1) if park else FailurePolicy.stop(attempts=2),
        log_keys=True,
        logger=logger,
        draw=lambda: 0.0,
    )

    def handle(record: Record) -> None:
        if record.sequence_number == sequence(2):
            raise ValueError("a bad amount; really")

    context: Any = Context(30_000)
    for _ in range(times):
        process_partial_response(
            event={"Records": [entry(1, "alice"), entry(2, "bob")]},
            record_handler=handle,
            processor=processor,
            context=context,
        )


def dated(texts: list[str]) -> list[Line]:
    return [Line(index * SECOND_MS, text) for index, text in enumerate(texts)]


def test_a_json_line_names_record_attempts_and_reason(lines: Lines) -> None:
    invoke(lines, times=3)
    (found,) = summarize_log(dated(lines.as_json())).failing
    assert found == FailureHistory(
        sequence_number=sequence(2),
        first_ms=0,
        last_ms=2 * SECOND_MS,
        invocations=3,
        longest_gap_ms=SECOND_MS,
        attempts=6,
        reason="ValueError: a bad amount; really",
    )


def test_a_text_line_names_record_and_reason(lines: Lines) -> None:
    invoke(lines, times=2)
    (found,) = summarize_log(dated(lines.as_text())).failing
    assert (found.sequence_number, found.invocations, found.attempts) == (sequence(2), 2, None)
    assert found.reason == "ValueError: a bad amount; really"


def test_parked_record_is_not_reported_as_failing(lines: Lines) -> None:
    invoke(lines, park=True)
    assert lines.records
    assert summarize_log(dated(lines.as_json())).failing == ()


def test_result_does_not_depend_on_the_order_of_log_lines(lines: Lines) -> None:
    invoke(lines, times=3)
    there = dated(lines.as_json())
    assert summarize_log(reversed(there)) == summarize_log(there)


def test_records_are_in_the_order_of_their_last_line() -> None:
    texts = [
        f"[WARNING] 1 of 2 records failed; the first: {sequence(number)} ValueError: x"
        for number in (5, 9, 5)
    ]
    found = summarize_log(dated(texts)).failing
    assert [each.sequence_number for each in found] == [sequence(9), sequence(5)]


def test_the_runtimes_errors_and_time_outs_are_counted_by_kind() -> None:
    texts = [
        "[ERROR] KeyError: 'a secret'\nTraceback (most recent call last):",
        "[ERROR]\t2026-11-30T08:00:00.000Z\t7a3c\tOrderRefused: alice",
        "[ERROR] KeyError: 'another'",
        "2026-11-30T08:00:00.000Z 7a3c Task timed out after 3.00 seconds",
        "START RequestId: 7a3c Version: $LATEST",
    ]
    found = summarize_log(dated(texts))
    assert dict(found.errors) == {"KeyError": 2, "OrderRefused": 1, "timeout": 1}
    assert "secret" not in repr(found)


def test_reason_for_an_unstarted_batch_is_read_from_the_log() -> None:
    text = "[WARNING] none of 7 records was started: table order-events-parking: throttled"
    assert summarize_log([Line(5, text)]).not_started == "table order-events-parking: throttled"


@pytest.mark.parametrize(
    "text",
    [
        "",
        "{",
        "[]",
        "null",
        '{"shardlane": {}}',
        '{"shardlane": {"first_unsettled": "1", "failures": null}}',
        '{"shardlane": 7, "message": 7}',
        "3 of 7 records failed",
    ],
    ids=repr,
)
def test_unrelated_log_lines_yield_no_failing_record(text: str) -> None:
    assert summarize_log([Line(1, text)]).failing == ()


REPORT = f"REPORT RequestId: {REQUEST}\tDuration: 3000.00 ms\tMemory Size: 128 MB"


def filtered(texts):
    terms = re.findall('"(.*?)"', FILTER_PATTERN)
    return dated([text for text in texts if any(term in text for term in terms)])


@pytest.mark.parametrize(
    ("texts", "kind"),
    [
        ([f"{REPORT}\tStatus: timeout\n"], "timeout"),
        ([f"{REQUEST} Task timed out after 3.00 seconds", f"{REPORT}\tStatus: timeout"], "timeout"),
        ([f"{REPORT}\tStatus: error\tError Type: Runtime.OutOfMemory"], "Runtime.OutOfMemory"),
        ([platform("runtimeDone", status="timeout"), platform(status="timeout")], "timeout"),
        ([platform(status="error", errorType="Runtime.OutOfMemory")], "Runtime.OutOfMemory"),
        ([json.dumps({"errorType": "KeyError", "errorMessage": "secret"})], "KeyError"),
    ],
)
def test_runtime_failures_are_counted_once_in_text_and_json_logs(texts, kind):
    healthy = dated([REPORT, platform(status="success"), '{"level": "ERROR", "_aws": {}}'])
    assert summarize_log(healthy + filtered(texts)).errors == ((kind, 1),)


TIMED_OUT = f"{REQUEST} Task timed out after 1.00 seconds"


@pytest.mark.parametrize("lag_ms", [0, 999, 2_500])
@pytest.mark.parametrize(
    "texts",
    [
        [TIMED_OUT],
        [f"{REPORT}\tStatus: timeout"],
        [TIMED_OUT, f"{REPORT}\tStatus: timeout"],
        [platform("runtimeDone", status="timeout"), platform(status="timeout")],
        [json.dumps({"message": TIMED_OUT}), platform(status="timeout")],
    ],
)
def test_each_timeout_counts_once_although_retries_repeat_the_request_id(texts, lag_ms):
    log = [
        Line(retry * 1_200 + index * lag_ms, text)
        for retry in range(20)
        for index, text in enumerate(texts)
    ]
    assert summarize_log(log).errors == (("timeout", 20),)


@pytest.mark.parametrize(
    ("remark", "traceback"),
    [("", ""), (", which looks like an outage", ""), (", 1 parked", "\rTraceback (most recent")],
)
def test_the_wording_of_every_release_is_understood(remark, traceback):
    text = f"[WARNING] 2 of 9 records failed{remark}; the first: {sequence(2)} E: x{traceback}"
    (found,) = summarize_log(filtered([text])).failing
    assert (found.sequence_number, found.reason) == (sequence(2), "E: x")
