"""``stuck`` names the cause, or prints the log, if a function fails before it reads a record."""

import json
import os
import re
import subprocess
import sys
import time
from dataclasses import replace

import pytest

from shardlane_cli.stuck.command import as_json, format_report
from shardlane_cli.stuck.diagnosis import Stall, diagnose
from shardlane_cli.stuck.failure_entry import LongAggregate
from shardlane_cli.stuck.function_log import FILTER_PATTERN, Line, LogSummary, summarize_log
from tests.cli.made import CONSUMER_ARN, MINUTE_MS, NOW_MS, facts, failing, held, mapping
from tests.cli.stuck.log_lines import REQUEST, platform
from tests.cli.stuck.report_text import advice, errors
from tests.support.full_setup import require_library

STALL = Stall(from_ms=0, to_ms=1, since_ms=NOW_MS - 4 * MINUTE_MS, periods=4)
RUNTIME = """
import sys, types
from awslambdaric import bootstrap
bootstrap.run(sys.argv[1], types.SimpleNamespace(post_init_error=lambda error: None))
"""
NUMPY_FOR_ANOTHER_PLATFORM = """
import sys

class Finder:
    def find_spec(self, name, *_):
        if name == "numpy._core._multiarray_umath":
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

sys.meta_path.insert(0, Finder())
import numpy
"""
IMPORT = "Runtime.ImportModuleError"
MISSING = f"[ERROR] {IMPORT}: No module named 'x'\rTraceback (most recent call last):\n"
CRASH = f"REPORT RequestId: {REQUEST}\tStatus: error\tError Type: Runtime.ExitError"
RETRY_LIMIT = "--maximum-retry-attempts"
READ_LOG = "Read the latest errors in the function's log (requires AWS CLI version 2): aws logs"


@pytest.fixture(params=["Text", "JSON"])
def load(request, tmp_path):
    """Returns the log events of the real runtime client, which fails to load the given module.

    As in Lambda, the client frames each event, so an event can have several lines.
    """

    def run(source, handler="billing.main"):
        (tmp_path / "billing.py").write_text(source, "utf-8")
        variables = {"AWS_LAMBDA_LOG_FORMAT": request.param, "_LAMBDA_TELEMETRY_LOG_FD": "2"}
        frames = subprocess.run(
            [sys.executable, "-W", "ignore", "-c", RUNTIME, handler],
            cwd=tmp_path,
            env=os.environ | variables,
            capture_output=True,
            timeout=120,
            check=False,
        ).stderr
        events = []
        while frames:
            end = 16 + int.from_bytes(frames[4:8])
            events.append(frames[16:end].decode())
            frames = frames[end:]
        return events

    return run


def log(*lines):
    """Summarizes the (age in seconds, text) pairs that the command's filter selects."""
    terms = re.findall('"(.*?)"', FILTER_PATTERN)
    return summarize_log(
        Line(NOW_MS - 1_000 * age_s, text)
        for age_s, text in lines
        if any(term in text for term in terms)
    )


def stalled(logged, **fields):
    return diagnose(
        facts(**{"standstill": STALL, "held": (held(None),), **fields}, logged=logged), NOW_MS
    )


def report(logged, options=(), **fields):
    return format_report([stalled(logged, **fields)], NOW_MS, keys=False, options=options)


def report_events(events):
    return report(log(*((7, event) for event in events)))


# --- the error line ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("source", "handler", "start", "end"),
    [
        ("import absent_driver", "billing.main", IMPORT, "No module named 'absent_driver'"),
        ("secret = = 1", "billing.main", "Runtime.UserCodeSyntaxError", "(billing.py, line 1)"),
        ("", "billing.main", "Runtime.HandlerNotFound", "'main' missing on module 'billing'"),
        ("", "billing", "Runtime.MalformedHandlerName: Bad handler 'billing'", "got 1)"),
        (
            r"raise ImportError('\nTraceback (most recent call last):\n  OSError: no libpq')",
            "billing.main",
            IMPORT,
            "OSError: no libpq",
        ),
        (
            r"raise ImportError('\x1b[2J\n    do: this')",
            "billing.main",
            IMPORT,
            r"\x1b[2J do: this",
        ),
    ],
    ids=["import", "syntax", "handler", "handler name", "quoted traceback", "control characters"],
)
def test_load_error_has_its_own_line_with_age_and_message(load, source, handler, start, end):
    text = report_events(load(source, handler))
    line, counts = errors(text)
    assert line.startswith(f"7 s ago, {start}")
    assert line.endswith(end)
    assert counts.startswith("in the last 60 min, the function logged Runtime.")
    assert "secret" not in text
    assert "\n    do: this" not in text


def test_numpys_import_error_keeps_its_start_and_its_cause(load):
    require_library("numpy")
    line, _ = errors(report_events(load(NUMPY_FOR_ANOTHER_PLATFORM)))
    message = line.removeprefix(f"7 s ago, {IMPORT}: ")
    assert message.startswith("Unable to import module 'billing': IMPORTANT: PLEASE READ")
    assert message.endswith("Original error was: No module named 'numpy._core._multiarray_umath'")
    assert len(message) == 300


@pytest.mark.parametrize(
    ("length", "shown"), [(300, "x" * 300), (301, f"{'x' * 149}…{'x' * 150}")], ids=["300", "301"]
)
def test_message_is_shortened_above_300_characters(length, shown):
    line, _ = errors(report_events([f"[ERROR] {IMPORT}: {'x' * length}"]))
    assert line == f"7 s ago, {IMPORT}: {shown}"


def test_other_error_during_initialization_is_left_to_the_log_command(load):
    text = report_events(load("import os\nos.environ['SECRET_NAME']"))
    assert errors(text) == ["in the last 60 min, the function logged KeyError (1)"]
    assert "SECRET_NAME" not in text
    assert advice(text)[0].startswith(READ_LOG)


@pytest.mark.parametrize(
    "line",
    [
        f"[ERROR] KeyError: '{IMPORT}: secret'",
        f"[ERROR] ValueError: x\n[ERROR] {IMPORT}: secret",
        f"[ERROR]\t2026-11-30T08:00:00.000Z\t{REQUEST}\t{IMPORT}: secret",
        "[ERROR] Runtime.UnmarshalError: secret",
        '{"errorType": "Runtime.MarshalError", "errorMessage": "secret"}',
    ],
    ids=["quoted", "second line", "handler's logger", "unmarshal", "marshal"],
)
def test_message_that_can_contain_a_payload_is_hidden(line):
    text = report_events([line])
    assert len(errors(text)) == 1
    assert "secret" not in text


def test_latest_load_error_is_shown_although_other_errors_are_more_frequent():
    frequent = [(age_s, f"[ERROR] {kind}Error: x") for kind in "ABC" for age_s in range(5)]
    reports = [
        (9, f"REPORT RequestId: {REQUEST}\tStatus: error\tError Type: {IMPORT}"),
        (8, platform(status="error", errorType=IMPORT)),
    ]
    logged = log((3_000, MISSING), (3_100, MISSING.replace("'x'", "'old'")), *reports, *frequent)
    assert errors(report(logged)) == [
        f"50 min ago, {IMPORT}: No module named 'x'",
        "in the last 60 min, the function logged AError (5), BError (5), CError (5)",
    ]


# --- the log command --------------------------------------------------------------------------


@pytest.mark.parametrize("policy", ["stop", "park", "drop"])
@pytest.mark.parametrize("records", [(), (held(None),)], ids=["not found", "estimated"])
@pytest.mark.parametrize(
    "line",
    [MISSING, CRASH, platform(status="error", errorType="Runtime.ExitError")],
    ids=["import", "crash", "crash in JSON"],
)
def test_first_command_prints_the_log_from_five_minutes_before_the_error(line, records, policy):
    function = {"Environment": {"Variables": {"FAILURE_POLICY": policy}}}
    text = report(log((30, line), (900, line)), held=records, function=function)
    assert NOW_MS == 1_779_999_960_000  # 2026-05-28T20:26:00Z
    assert advice(text)[0] == f"{READ_LOG} tail /aws/lambda/billing --since 2026-05-28T20:20:30Z"
    assert "roll" not in text.lower()


@pytest.mark.skipif(not hasattr(time, "tzset"), reason="the platform cannot change its time zone")
@pytest.mark.parametrize("zone", ["PST8", "IST-5:30"])
def test_log_command_starts_at_the_same_time_in_every_time_zone(zone, monkeypatch):
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", zone)
            time.tzset()
            assert time.timezone != 0
            text = report(log((30, MISSING)))
    finally:
        time.tzset()
    assert advice(text)[0].endswith("--since 2026-05-28T20:20:30Z")


@pytest.mark.parametrize(
    ("function", "group"),
    [({}, "/aws/lambda/billing"), ({"LoggingConfig": {"LogGroup": "#team"}}, "'#team'")],
    ids=["default", "custom"],
)
def test_log_command_names_the_group_of_an_alias_and_repeats_the_options(function, group):
    alias = mapping(function="billing:live", source_arn=CONSUMER_ARN)
    text = report(log((30, CRASH)), ["--region", "eu-west-1"], mapping=alias, function=function)
    assert re.fullmatch(rf".* tail {group} --since \S+ --region eu-west-1", advice(text)[0])


@pytest.mark.parametrize(
    ("fields", "first"),
    [
        (
            {"failing": (failing(reason="Not parked: max_parked_keys=5"),)},
            "The parking lot is full",
        ),
        (
            {"failing": (failing(aggregate=LongAggregate(90, 10, 1, 30)),)},
            "Lambda cannot acknowledge",
        ),
        ({"init_timeouts_ms": (NOW_MS - 20_000, NOW_MS - 10_000)}, "Raise the function's timeout"),
    ],
    ids=["full lot", "long aggregate", "initialization loop"],
)
def test_specific_advice_precedes_the_log_command(fields, first):
    text = report(replace(log((30, MISSING)), **fields))
    given = advice(text)
    assert given[0].startswith(first)
    assert [each.startswith(READ_LOG) for each in given[1:]].count(True) == 1
    assert f"30 s ago, {IMPORT}: No module named 'x'" in errors(text)


@pytest.mark.parametrize(
    "fields",
    [{"held": (held(),)}, {"standstill": None, "held": ()}, {"mapping": mapping(state="Disabled")}],
    ids=["named record", "idle", "disabled"],
)
def test_report_omits_both_unless_the_mapping_is_blocked_without_a_named_record(fields):
    text = report(log((30, MISSING)), **fields)
    assert "No module" not in text
    assert "aws logs" not in text


def test_log_without_errors_is_not_suggested():
    assert "aws logs" not in report(log((30, "[WARNING] a timeout setting is low")))


def test_json_report_has_neither_the_message_nor_the_command():
    without = as_json(stalled(LogSummary(errors=(("KeyError", 1),))), keys=False)
    (limit,) = (each for each in without["advice"] if RETRY_LIMIT in each)
    without["advice"].remove(limit)
    found = as_json(stalled(log((30, MISSING))), keys=False)
    assert json.dumps(found).replace(IMPORT, "KeyError") == json.dumps(without)


# --- the retry limit --------------------------------------------------------------------------


def offers_retry_limit(logged, **fields):
    """Returns whether the text report and the JSON report each offer it."""
    as_data = as_json(stalled(logged, **fields), keys=False)
    return RETRY_LIMIT in report(logged, **fields), RETRY_LIMIT in json.dumps(as_data)


@pytest.mark.parametrize("policy", ["stop", "drop"])
@pytest.mark.parametrize("records", [(), (held(None),)], ids=["not found", "estimated"])
@pytest.mark.parametrize(
    ("line", "is_offered"),
    [
        (MISSING, False),
        ("[ERROR] Runtime.HandlerNotFound: Handler 'main' missing on module 'billing'", False),
        (platform(status="error", errorType=IMPORT), False),
        (CRASH, True),
    ],
    ids=["import", "handler", "only the type", "crash"],
)
def test_retry_limit_is_not_offered_with_a_load_error(line, is_offered, records, policy):
    function = {"Environment": {"Variables": {"FAILURE_POLICY": policy}}}
    offered = offers_retry_limit(log((30, line)), held=records, function=function)
    assert offered == (is_offered, is_offered)


def init_report(is_json, phase, status, kind=None):
    if is_json:
        return platform("initReport", phase=phase, status=status, errorType=kind)
    ending = f"\tError Type: {kind}" if kind else ""
    return f"INIT_REPORT Init Duration: 190.52 ms\tPhase: {phase}\tStatus: {status}{ending}\n"


@pytest.mark.parametrize("phase", ["init", "invoke"])
def test_retry_limit_is_not_offered_if_the_handlers_module_raises(load, phase):
    events = load("import os\nos.environ['SECRET_NAME']")
    events.append(init_report(events[0].startswith("{"), phase, "error", "Runtime.Unknown"))
    logged = log(*((7, event) for event in events))
    assert offers_retry_limit(logged) == (False, False)
    assert errors(report(logged)) == ["in the last 60 min, the function logged KeyError (1)"]
    assert advice(report(logged))[0].startswith(READ_LOG)


@pytest.mark.parametrize(
    ("line", "is_offered"),
    [
        (init_report(True, "init", "failure", "Runtime.ExitError"), False),
        (init_report(True, "init", "success"), True),
        (init_report(True, "init", "error", "Sandbox.Timedout"), True),
        (init_report(False, "init", "error", "Sandbox.Timedout"), True),
        (init_report(False, "init", "timeout"), True),
        (f"[ERROR] ValueError: {init_report(False, 'init', 'error')}", True),
    ],
    ids=["failure", "success", "slow in JSON", "slow", "timeout", "quoted"],
)
def test_only_a_failed_initialization_withholds_the_retry_limit(line, is_offered):
    assert offers_retry_limit(log((40, line), (30, CRASH))) == (is_offered, is_offered)


@pytest.mark.parametrize(
    "line", [MISSING, init_report(False, "invoke", "error")], ids=["import", "initialization"]
)
def test_retry_limit_is_offered_for_a_named_record_after_a_load_error(line):
    assert offers_retry_limit(log((3_000, line)), held=(held(),)) == (True, True)
