"""``stuck`` reads the same reason from every log format, even if it contains semicolons."""

import io
import json
import uuid

import pytest
from aws_lambda_powertools import Logger
from awslambdaric.lambda_runtime_log_utils import JsonFormatter

from shardlane import FailurePolicy
from shardlane_cli.stuck.command import as_json, format_report
from shardlane_cli.stuck.diagnosis import diagnose
from shardlane_cli.stuck.failure_entry import parse_failure_entry
from shardlane_cli.stuck.function_log import Line, summarize_log
from tests.cli.made import NOW_MS, facts, held
from tests.cli.stuck.log_lines import Lines
from tests.support.entries import Context, sequence
from tests.support.parking_function import Deployment, event_from

POLICIES = {
    "stop": lambda lot: FailurePolicy.stop(attempts=1),
    "park": lambda lot: FailurePolicy.park(lot, attempts=1, max_new_keys=1),
    "drop": lambda lot: FailurePolicy.drop(attempts=1),
}
MESSAGES = {
    "SQL": "bad SQL; check the text near 'form orders'",
    "last character": "SELECT 1;",
    "short number": "a; 1234567890123456789 b; c",
    "settled": "'a; all records are settled' is 'a'; all records are settled",
    "unsettled": "a; unsettled from 5; b",
}


def log_of_blocked_batch(policy, message):
    """Returns the line of a batch whose records all fail, in each format."""
    lines, output = Lines(), io.StringIO()
    logger = Logger(service=uuid.uuid4().hex, stream=output)
    logger.addHandler(lines)

    def handle(record):
        raise ValueError(message)

    function = Deployment(policy=POLICIES[policy], logger=logger).function(handle)
    event = event_from([(f"key-{number}", number) for number in range(150)])
    assert function(event, Context(600_000))["batchItemFailures"]
    logger.handlers.clear()
    return {
        "text": lines.as_text()[-1],
        "Powertools": output.getvalue().splitlines()[-1],
        "Lambda JSON": JsonFormatter().format(lines.records[-1]),
    }


@pytest.mark.parametrize("message", MESSAGES.values(), ids=MESSAGES)
@pytest.mark.parametrize("policy", POLICIES)
def test_report_has_the_whole_reason_in_every_log_format(policy, message):
    log = log_of_blocked_batch(policy, message)
    logged = json.loads(log["Powertools"])["shardlane"]
    number = logged["first_unsettled"]
    (reason,) = [each["reason"] for each in logged["failures"] if each["sequence_number"] == number]
    assert reason.endswith(f"ValueError: {message}")
    for line in log.values():
        (failing,) = summarize_log([Line(NOW_MS, line)]).failing
        assert failing.sequence_number == number
        finding = diagnose(facts(held=(held(failing),)), NOW_MS)
        assert as_json(finding, keys=False)["blocks"][0]["reason"] == reason
        text = " ".join(format_report([finding], NOW_MS, keys=False).split())
        assert f"error: {reason} mapping " in text


@pytest.mark.parametrize("traceback", ["", "\nRecord 1:\nE: a; b", "\rRecord 1:\rE: a; b"])
@pytest.mark.parametrize(
    ("second", "blocker"),
    [("E: c; d", (1, "E: a; b")), ("Not parked: c; d", (2, "Not parked: c; d"))],
)
def test_line_of_release_0_7_keeps_its_blocking_record(second, blocker, traceback):
    line = f"2 of 9 records failed; the first: {sequence(1)} E: a; b; {sequence(2)} {second}"
    found = parse_failure_entry({}, line + traceback).blocker
    assert (found.sequence_number, found.reason) == (sequence(blocker[0]), blocker[1])


def test_message_of_release_0_7_is_not_taken_for_the_end_of_the_list():
    failures = f"{sequence(1)} E: a; unsettled from 5 b; {sequence(2)} Not parked: c"
    entry = parse_failure_entry({}, f"2 of 9 records failed; the first: {failures}")
    assert entry.blocker.sequence_number == sequence(2)


def test_reason_omits_the_rest_of_a_line_whose_newlines_are_escaped():
    line = f"level=warning msg={json.dumps(log_of_blocked_batch('stop', 'a; b')['text'])} user=ann"
    assert parse_failure_entry({}, line).blocker.reason == "ValueError: a; b"
