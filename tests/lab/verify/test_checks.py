"""What each check says about the evidence of a passing run, and about changes to it."""

import json

import pytest

from shardlane_lab.verify.aggregate import PARTS
from shardlane_lab.verify.checks import ASSUMPTIONS, progress_restarts_retries
from shardlane_lab.verify.evidence import Transition
from shardlane_lab.verify.plan import KEYS, PARK, PARK_FAN_OUT, STOP, STOP_FAN_OUT
from shardlane_lab.verify.report import NOT_CHECKED, PARTLY_CHECKED, PASSED, report, statuses
from tests.lab.verify.passing_evidence import CRASH, OUTAGE, SENT, FunctionLog, passing_evidence
from tests.lab.verify.runs import failed


@pytest.fixture
def evidence():
    return passing_evidence()


def is_success(event, seq):
    return event["probe"] == "handled" and event["seq"] == seq


def edit(evidence, label, change):
    """Replaces each of the function's events, or removes it if ``change`` returns None."""
    others = [each for each in evidence.lines[label] if not each.startswith('{"probe"')]
    changed = filter(None, map(change, evidence.events(label)))
    evidence.lines[label] = [*others, *map(json.dumps, changed)]


def test_complete_evidence_passes_every_assumption(evidence):
    text = report("", evidence, [], "")
    assert set(statuses(evidence).values()) == {PASSED}, text
    assert "fired during creation: Park-dead;" in " ".join(text.split())


def changed(label, kind, **values):
    return lambda found: edit(found, label, lambda x: x | values if x["probe"] == kind else x)


def removed(label, source):
    return lambda found: edit(found, label, lambda x: None if x["source"] == source else x)


def with_success(label, fault, change):
    def apply(found):
        seq = found.with_fault(label, fault)[0]
        edit(found, label, lambda x: change(x) if is_success(x, seq) else x)

    return apply


def lost(label, fault):
    return with_success(label, fault, lambda _: None)


def overtaken(label, fault):
    return with_success(label, fault, lambda x: x | {"at_ns": 9 * x["at_ns"]})


def discarded(label, fault):
    return with_success(label, fault, lambda x: x | {"source": "operator"})


def reworded(old, new):
    return lambda x: x.lines.update({PARK: [line.replace(old, new) for line in x.lines[PARK]]})


def new_environments(found):
    edit(found, PARK, lambda x: x | {"environment": x["process"]} if "process" in x else x)


def blocked_after_the_hang(found):
    (hung,) = found.with_fault(PARK, "hang")
    edit(found, PARK, lambda x: None if x["probe"] == "handled" and x["seq"] >= hung else x)


def crash_not_isolated(found):
    edit(found, PARK, lambda x: x | {"records": [1, 2]} if x.get("records") == [CRASH] else x)


def without_transition(alarm, state):
    def apply(found):
        found.transitions = [x for x in found.transitions if (x.alarm, x.state) != (alarm, state)]

    return apply


def dead_fires_while_idle(found):
    at_ms = found.started_ms["idle"]
    found.transitions += [Transition(at_ms, "ParkFanOut-dead", each) for each in ("ALARM", "OK")]


def resumed_with(found, label, records):
    edit(
        found, label, lambda x: x | {"records": list(records)} if x.get("records") == [SENT] else x
    )


def last_part_resent(found):
    resent = {"source": "operator"}
    edit(found, STOP_FAN_OUT, lambda x: x | resent if is_success(x, PARTS[-1]) else x)


BROKEN = {
    "a mapping does not deliver": ("deploy", lambda x: x.lines[STOP_FAN_OUT].clear()),
    "a permission is missing": ("deploy", lambda x: x.lines[PARK].append("AccessDeniedException")),
    "no scheduled event": ("schedule", removed(PARK_FAN_OUT, "schedule")),
    "the ID is not replaced": ("schedule", changed(PARK_FAN_OUT, "start", event_id="shard:<id>")),
    "the idle redrive fails": ("schedule", changed(PARK_FAN_OUT, "end", error="no table")),
    "the bad record is not parked": ("parking", lambda x: x.parked[PARK_FAN_OUT].pop("key-0")),
    "the bad record is lost": ("parking", lost(PARK_FAN_OUT, "bad")),
    "the bad record is overtaken": ("parking", overtaken(PARK_FAN_OUT, "bad")),
    "a key stays parked": ("parking", lambda x: x.still_parked.update({PARK_FAN_OUT: 1})),
    "progress uses retries": ("retries", discarded(STOP, "slow")),
    "progress restores no retries": ("retries", discarded(STOP_FAN_OUT, "flaky")),
    "no note": ("timeout", reworded("about to time out", "")),
    "an exit is reported": ("timeout", reworded("Task timed out", "Runtime exited")),
    "another environment": ("environment", new_environments),
    "the note is gone": ("environment", changed(PARK, "start", notes=0)),
    "initialization never ends": ("small", blocked_after_the_hang),
    "the hang is not parked": ("recovery", lambda x: x.parked[PARK].pop("key-9")),
    "the hang is lost": ("recovery", lost(PARK, "hang")),
    "more timeouts": ("recovery", changed(PARK, "crash", probe="hang")),
    "the crash is not isolated": ("recovery", crash_not_isolated),
    "the outage loses a record": ("outage", lost(PARK_FAN_OUT, "outage")),
    "the outage parks every key": (
        "outage",
        lambda x: x.parked[PARK_FAN_OUT].update({f"key-{n}": "Outage" for n in range(1, KEYS)}),
    ),
    "no on-failure message": ("on-failure", lambda x: x.resent.pop(STOP_FAN_OUT)),
    "the message is kept": ("on-failure", lambda x: x.resent.update({STOP: (1, "kept")})),
    "the resent record is lost": ("on-failure", lost(STOP_FAN_OUT, "bad")),
    "only a resend delivers a part": ("aggregate", last_part_resent),
    "a metric is empty": ("metrics", lambda x: x.metrics.update({"Shardlane ParkedKeys": False})),
    "a widget is invalid": ("metrics", lambda x: x.dashboard_messages.append("/widgets/0")),
    "dead fires while idle": ("alarms", dead_fires_while_idle),
    "dead never clears": ("alarms", without_transition("Park-dead", "OK")),
    "dead does not fire": ("alarms", without_transition("StopFanOut-dead", "ALARM")),
    "failed does not fire": ("alarms", without_transition("ParkFanOut-failed", "ALARM")),
    "a resume skips records": ("resume", lambda x: resumed_with(x, STOP, [])),
    "a resume starts over": ("resume", lambda x: resumed_with(x, STOP_FAN_OUT, range(SENT + 1))),
    "parked-age does not clear": ("alarms", without_transition("ParkFanOut-parked-age", "OK")),
}


@pytest.mark.parametrize("case", BROKEN)
def test_a_check_fails_when_its_assumption_is_false(evidence, case):
    name, change = BROKEN[case]
    change(evidence)
    assert name in failed(evidence)


def test_every_assumption_has_a_false_case():
    assert {name for name, _ in BROKEN.values()} == {each.id for each in ASSUMPTIONS}


def test_batches_too_small_to_reach_the_retry_limit_prove_nothing(evidence):
    edit(evidence, STOP, lambda x: x | {"records": x["records"][:4]} if "records" in x else x)
    assert statuses(evidence)["retries"] == PARTLY_CHECKED


@pytest.mark.parametrize("label", [STOP, STOP_FAN_OUT])
def test_splitting_a_batch_is_no_evidence_about_retries(evidence, label):
    evidence.lines[label].clear()
    log = FunctionLog(evidence, label)
    for size in (100, 50, 25, 12, 6, 3, 1, 1):
        log.invoke(range(size), reported=0)
    log.invoke(range(SENT), range(SENT))
    holds = [finding.holds for finding in progress_restarts_retries(evidence)]
    assert holds == ([None, True] if label == STOP else [True, None])


@pytest.mark.parametrize(
    ("line", "is_timeout"),
    [
        ("REPORT RequestId: {}\tDuration: 4000.00 ms\tMemory Size: 128 MB\tStatus: timeout", True),
        ("2026-01-01T00:00:00.000Z {} Task timed out after 4.01 seconds", True),
        ("REPORT RequestId: {}\tStatus: error\tError Type: Runtime.ExitError", False),
        ("INIT_REPORT Init Duration: 4000.00 ms\tPhase: invoke\tStatus: timeout", False),
    ],
)
def test_the_log_formats_of_lambda_are_recognized(evidence, line, is_timeout):
    reworded("Task timed out", "")(evidence)
    evidence.lines[PARK] += [line.format(each.request) for each in evidence.deliveries(PARK)]
    assert ("timeout" not in failed(evidence)) == is_timeout


def test_a_note_that_misses_the_table_is_reported_but_is_no_failure(evidence):
    evidence.lines[PARK].append(
        "Could not write a note for the next delivery: the store did not respond"
    )
    assert not failed(evidence)
    assert "2 notes, 1 copies not written" in " ".join(report("", evidence, [], "").split())


def test_the_report_has_the_longest_delay_before_a_retry(evidence):
    # Each invocation has a request ID, a start and an end. The last gap follows a success.
    seconds = (1, 1, 2, 2, 4, 5, 3, 13, 14, 4, 99, 100)
    log = FunctionLog(evidence, PARK_FAN_OUT, numbers=(each * 10**9 for each in seconds))
    for reported in (OUTAGE, OUTAGE, None, None):
        log.invoke([OUTAGE], reported=reported)
    assert "the longest delay before a retry was 8.0 s" in " ".join(
        report("", evidence, [], "").split()
    )


def test_a_resume_may_repeat_the_last_batch(evidence):
    resumed_with(evidence, STOP, [SENT - 1, SENT])
    assert not failed(evidence)


def test_a_run_that_ends_during_the_resume_keeps_its_other_results(evidence):
    evidence.finished.remove("resume")
    resumed_with(evidence, STOP, [])
    assert statuses(evidence)["resume"] == NOT_CHECKED
    assert "13 passed, 0 failed, 0 partly checked, 1 not checked" in report("", evidence, [], "")


def test_an_assumption_with_a_part_that_needs_aws_is_partly_checked(evidence):
    evidence.on_aws = False
    text = report("", evidence, [], "")
    assert "PARTLY CHECKED  alarms" in text
    assert "10 passed, 0 failed, 3 partly checked, 1 not checked" in text
