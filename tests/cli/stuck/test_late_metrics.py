"""What ``stuck`` reports while CloudWatch does not yet have a mapping's latest metrics."""

from datetime import UTC, datetime

import pytest

from shardlane_cli.common.mappings import Point, parse_mapping
from shardlane_cli.stuck.advice import suggest_actions
from shardlane_cli.stuck.diagnosis import Status, diagnose, find_stall
from shardlane_cli.stuck.function_log import LogSummary
from tests.cli.made import (
    CONSUMER_ARN,
    HOUR_MS,
    MINUTE_MS,
    NOW_MS,
    STREAM_ARN,
    facts,
    failing,
    mapping,
    series,
)

READS = ("PolledEventCount", "SubscribeToShard.Success")
either_source = pytest.mark.parametrize(
    "source", [STREAM_ARN, CONSUMER_ARN], ids=["polling", "fan-out"]
)


def status(source, metrics, now_ms, timeout_s=30, **fields):
    known = facts(
        mapping=mapping(source_arn=source, event_counts=True),
        function={"Timeout": timeout_s},
        counted=metrics,
        standstill=find_stall(metrics["IteratorAge"], now_ms),
        **fields,
    )
    return diagnose(known, now_ms).status


def busy(age_ms):
    """Returns the metrics of a busy mapping, whose last period ends at ``NOW_MS``."""
    counts = dict.fromkeys((*READS, "Invocations", "IncomingRecords"), series(*[60] * 20))
    return counts | {"IteratorAge": series(*[age_ms] * 20)}


@either_source
@pytest.mark.parametrize("timeout_s", [3, 900])
@pytest.mark.parametrize("age_ms", [2 * MINUTE_MS, 3 * HOUR_MS])
def test_a_backlog_is_reported_with_metrics_that_are_five_minutes_late(source, timeout_s, age_ms):
    moments = range(NOW_MS, NOW_MS + 6 * MINUTE_MS + 1, 10_000)
    assert {status(source, busy(age_ms), at, timeout_s) for at in moments} == {Status.BEHIND}


def test_a_backlog_is_reported_between_long_invocations():
    ages = tuple(Point(NOW_MS - minutes * MINUTE_MS, 3 * HOUR_MS) for minutes in (18, 12))
    assert status(CONSUMER_ARN, busy(0) | {"IteratorAge": ages}, NOW_MS, 360) is Status.BEHIND


def test_the_backlog_of_an_outage_is_not_hidden_by_its_recovery():
    stalled = series(*(3 * HOUR_MS + minute * MINUTE_MS for minute in range(20)))
    metrics = busy(0) | {"IteratorAge": stalled, "Errors": series(60, 60, 10)}
    logged = LogSummary(failing=(failing(),))
    assert status(STREAM_ARN, metrics, NOW_MS + 4 * MINUTE_MS, logged=logged) is Status.RECOVERING


@either_source
@pytest.mark.parametrize("timeout_s", [3, 900])
def test_a_mapping_that_has_caught_up_on_a_quiet_stream_is_idle_in_15_minutes(source, timeout_s):
    now_ms = NOW_MS + 14 * MINUTE_MS
    reads = dict.fromkeys(READS, series(*[1] * 20, last_ms=now_ms - 6 * MINUTE_MS))
    assert status(source, busy(3 * HOUR_MS) | reads, now_ms, timeout_s) is Status.IDLE


def diagnose_silent_mapping(source, changed_ago_s, **settings):
    response = {
        "EventSourceArn": source,
        "LastModified": datetime.fromtimestamp(NOW_MS / 1000 - changed_ago_s, UTC),
        "MetricsConfig": {"Metrics": ["EventCount"]},
    }
    metrics = {"IncomingRecords": series(9.0)}
    return diagnose(facts(mapping=parse_mapping(response | settings), counted=metrics), NOW_MS)


@either_source
@pytest.mark.parametrize(
    ("ago_s", "wait"), [(0, "6 minutes"), (90, "5 minutes"), (359, "1 minute")]
)
def test_a_starting_mapping_is_too_early_to_judge_for_six_minutes(source, ago_s, wait):
    finding = diagnose_silent_mapping(source, ago_s)
    (advice,) = suggest_actions(finding)
    assert finding.status is Status.TOO_EARLY
    assert advice.sentence.endswith(f"Check again in {wait}.")


@either_source
@pytest.mark.parametrize(("ago_s", "result"), [(360, "OK"), (0, "PROBLEM: Access denied")])
def test_a_silent_mapping_is_stuck_after_six_minutes_or_with_a_problem(source, ago_s, result):
    finding = diagnose_silent_mapping(source, ago_s, LastProcessingResult=result)
    assert finding.status is Status.NOT_POLLING


def test_a_starting_mapping_is_still_warned_about_its_age_limit():
    finding = diagnose_silent_mapping(STREAM_ARN, 0, MaximumRecordAgeInSeconds=3_600)
    assert "--maximum-record-age-in-seconds" in next(suggest_actions(finding)).command


def test_last_modified_in_a_template_is_ignored():
    assert parse_mapping({"LastModified": "yesterday"}) == parse_mapping({})
