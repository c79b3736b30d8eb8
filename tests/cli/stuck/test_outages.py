"""``stuck`` does not mistake an outage whose calls time out for a recovery."""

import json
import logging
from dataclasses import replace

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.stores import MemoryParkingStore
from shardlane_cli.stuck.command import as_json, format_report
from shardlane_cli.stuck.diagnosis import diagnose, find_stall, find_still_failing
from shardlane_cli.stuck.failure_entry import LongAggregate
from shardlane_cli.stuck.function_log import Line, summarize_log
from tests.cli.made import (
    CONSUMER_ARN,
    MINUTE_MS,
    NOW_MS,
    STREAM_ARN,
    facts,
    failing,
    held,
    mapping,
    series,
)
from tests.cli.stuck.log_lines import REQUEST, Lines
from tests.cli.stuck.report_text import advice, errors
from tests.support.entries import Context, entry, sequence
from tests.support.stepped_clock import SteppedClock

ERROR = "TimeoutError: timed out"
REFUSAL = f"Not parked: too many keys are failing. {ERROR}"
HANG = "HandlerTimeout: the handler was still running after 28.5 s"
RESTORE = "If a dependency is down, restore it."
RETRY_LIMIT = "--maximum-retry-attempts"
STALLED = series(*(minutes * MINUTE_MS for minutes in range(4, 10)))


def failed(number, reason, *, is_settled=False, is_parked=False):
    """Returns the processor's log entry for a batch of one failed record."""
    ending = "all records are settled" if is_settled else f"unsettled from {sequence(number)}"
    count = "1 of 1 records failed" + (", 1 parked" if is_parked else "")
    return {
        "message": f"{count}; the first: {sequence(number)} {reason}; {ending}",
        "shardlane": {
            "first_unsettled": None if is_settled else sequence(number),
            "failures": [{"sequence_number": sequence(number), "reason": reason}],
        },
    }


def refused(number):
    return failed(number, REFUSAL)


def parked(number, reason=ERROR):
    return failed(number, reason, is_settled=True, is_parked=True)


def dropped(number, reason=ERROR):
    return failed(number, reason, is_settled=True)


def refused_behind(first, number):
    """Returns the entry for a batch in which a refused record follows the first unsettled one."""
    found = failed(first, ERROR)
    found["message"] = found["message"].replace(ERROR, f"{ERROR}; {sequence(number)} {REFUSAL}")
    found["shardlane"]["failures"] += refused(number)["shardlane"]["failures"]
    return found


def hung(number):
    call = f"{sequence(number)} {HANG}"
    return {"message": f"The invocation is about to time out; the oldest running call: {call}"}


@pytest.fixture(params=["text", "JSON"])
def read(request):
    """Returns the facts of a mapping whose log has the given (age in seconds, entry) pairs.

    Each hundred records are in another shard. Without a failing record, record 1 is the estimate.
    """

    def run(*entries, ages=STALLED, **fields):
        encode = json.dumps if request.param == "JSON" else lambda each: each["message"]
        logged = summarize_log(
            Line(NOW_MS - round(1000 * age_s), encode(each)) for age_s, each in entries
        )
        stall = find_stall(ages, NOW_MS)
        shards = {sequence(number): f"shardId-{number // 100:012}" for number in range(400)}
        records = tuple(
            held(each, sequence_number=each.sequence_number, shard_id=shards[each.sequence_number])
            for each in find_still_failing(logged, is_stalled=stall is not None, now_ms=NOW_MS)
        )
        if stall and not records:
            records = (held(None, sequence_number=sequence(1)),)
        metrics = {"IteratorAge": ages, "IncomingRecords": series(9)}
        known = {"logged": logged, "held": records, "standstill": stall, "counted": metrics}
        return facts(**known | fields)

    return run


def data(known):
    return as_json(diagnose(known, NOW_MS), keys=False)


def text(known):
    return format_report([diagnose(known, NOW_MS)], NOW_MS, keys=False)


def blocks(known):
    return [each["sequence_number"] for each in data(known)["blocks"]]


# --- an outage that may continue ----------------------------------------------------------------

OUTAGES = {
    "long invocation": ([(60, refused(1)), (40, parked(1)), (20, refused(2))], REFUSAL, [2]),
    "just parked": ([(55, refused(1)), (30, refused(1)), (5, parked(1))], REFUSAL, []),
    "first refusal": ([(25, refused(1))], REFUSAL, [1]),
    "refusal of a later record": ([(25, refused_behind(1, 2))], REFUSAL, []),
    "shards fail together": ([(25, refused(1)), (25, refused(101))], REFUSAL, [101]),
    "one shard has parked": (
        [(45, refused(101)), (30, refused(1)), (20, parked(101))],
        REFUSAL,
        [1],
    ),
    "another error elsewhere": (
        [(30, refused(1)), (20, failed(101, "KeyError: 'id'")), (5, parked(1))],
        REFUSAL,
        [],
    ),
    "hang": ([(82, hung(1)), (52, hung(1)), (50, parked(1, HANG)), (20, hung(2))], HANG, [2]),
    "hangs in the same millisecond": ([(20, hung(1)), (20, hung(101))], HANG, [101]),
    "hung records were parked": (
        [(65, hung(1)), (63, parked(1, HANG)), (35, hung(2)), (5, hung(2)), (3, parked(2, HANG))],
        HANG,
        [],
    ),
    "parked just before a timeout": (
        [(125, hung(1)), (95, hung(1)), (65, hung(2)), (35, hung(2)), (3, parked(2, HANG))],
        HANG,
        [],
    ),
}


@pytest.mark.parametrize("late_min", [0, 3])
@pytest.mark.parametrize("case", OUTAGES)
def test_outage_looks_blocked_with_its_error_and_no_parked_record(read, case, late_min):
    entries, error, numbers = OUTAGES[case]
    known = read(*entries, ages=STALLED[: len(STALLED) - late_min])
    known = replace(known, invoked=(NOW_MS - 90_000, NOW_MS - 80_000))
    found = data(known)
    assert (found["status"], found["stuck"]) == ("looks blocked", True)
    assert blocks(known) == [sequence(number) for number in numbers]
    assert errors(text(known)) == [error]
    (note,) = found["notes"]
    assert note.startswith("the handler has hung on several" if error == HANG else "too many keys")
    assert [each.startswith(RESTORE) for each in found["advice"]].count(True) == 1
    assert any("where the handler hangs" in each for each in found["advice"]) == (error == HANG)
    assert RETRY_LIMIT not in text(known) + json.dumps(found)


def test_outage_looks_blocked_although_the_iterator_age_shows_no_stall(read):
    ages = series(100_000, 110_000, 120_000)
    known = read((35, refused(1)), (10, parked(1)), ages=ages)
    assert (known.standstill, data(known)["status"]) == (None, "looks blocked")


def test_estimated_record_is_omitted_because_it_may_be_parked(read):
    known = read(
        *OUTAGES["hung records were parked"][0], invoked=(NOW_MS - 99_000, NOW_MS - 98_000)
    )
    assert [(each.record.sequence_number, each.failing) for each in known.held] == [
        (sequence(1), None)
    ]
    assert sequence(1) not in text(known)


@pytest.mark.parametrize(
    "other",
    [
        failing(reason="Not parked: max_parked_keys=5 is reached"),
        failing(aggregate=LongAggregate(90, 10, 1, 30)),
    ],
    ids=["full lot", "long aggregate"],
)
def test_other_cause_does_not_hide_the_advice_for_an_outage(read, other):
    known = read((40, hung(1)), (20, hung(2)))
    settled = replace(known.held[-1].failing, is_settled=True)
    known = replace(known, held=(held(settled),), logged=replace(known.logged, failing=(other,)))
    assert any(each.startswith(RESTORE) for each in advice(text(known)))


@pytest.mark.parametrize(("age_s", "status"), [(65, "looks blocked"), (66, "recovering")])
def test_outage_ends_when_its_next_failure_is_overdue(read, age_s, status):
    known = read((age_s + 25, refused(1)), (age_s, refused(2)))
    assert data(known)["status"] == status


def test_outage_ends_after_five_minutes_however_long_its_intervals_were(read):
    known = read((600, refused(1)), (301, refused(2)), (20, failed(3, "KeyError: 'id'")))
    assert data(known)["status"] == "recovering"


# --- no evidence of an outage -------------------------------------------------------------------

NEW_KEYS = f"Not parked: max_new_keys=1 is reached. {ERROR}"
FULL_LOT = f"Not parked: max_parked_keys=1 is reached. {ERROR}"
TIMEOUT = {"message": f"RequestId: {REQUEST} Error: Task timed out after 30.00 seconds"}
REDRIVE = {"message": f"Redrive of key sha256:0123456789ab failed at record {sequence(2)}: {HANG}"}
RECOVERIES = {
    "max_new_keys": [(40, failed(1, NEW_KEYS)), (30, parked(1)), (20, failed(2, NEW_KEYS))],
    "full lot": [(40, failed(1, FULL_LOT)), (20, failed(101, FULL_LOT))],
    "two dropped": [
        *((50, failed(1, ERROR)), (40, dropped(1))),
        *((30, failed(2, ERROR)), (20, dropped(2))),
    ],
    "two hung and dropped": [
        *((65, hung(1)), (63, dropped(1, HANG))),
        *((35, hung(2)), (33, dropped(2, HANG))),
    ],
    "other shards": [(40, failed(101, "KeyError")), (30, failed(201, ERROR)), (20, hung(1))],
    "redrive's timeout": [(20, hung(1)), (9, REDRIVE), (8, TIMEOUT)],
    "one parked": [(65, hung(1)), (35, hung(1)), (33, parked(1, HANG))],
    "one parked after a bulk call": [
        (98, hung(1)),
        *((63, hung(2)), (33, hung(2)), (30, parked(2, HANG))),
    ],
    "one fixed": [(60, failed(1, ERROR)), (50, failed(1, ERROR))],
    "quoted refusal": [(20, failed(1, f"ValueError: {REFUSAL}"))],
}


@pytest.mark.parametrize("case", RECOVERIES)
def test_other_failures_are_no_evidence_of_an_outage(read, case):
    found = data(read(*RECOVERIES[case], invoked=(NOW_MS - 90_000, NOW_MS - 80_000)))
    assert (found["status"], found["blocks"]) == ("recovering", [])
    assert found["advice"] == ["Check again in a minute, when the metrics have caught up."]
    assert "outage" not in " ".join(found["notes"])


@pytest.mark.parametrize(
    ("fields", "status"),
    [
        ({"ages": series(900, 900, 900), "counted": {"Invocations": series(9)}}, "moving"),
        ({"mapping": mapping(state="Disabled")}, "disabled"),
        ({"function": {"ReservedConcurrentExecutions": 0}}, "throttled"),
    ],
)
def test_outage_changes_no_other_status(read, fields, status):
    found = data(read((25, refused(1)), **fields))
    assert (found["status"], found["notes"]) == (status, [])


# --- the order of the advice --------------------------------------------------------------------


@pytest.mark.parametrize("source", [STREAM_ARN, CONSUMER_ARN], ids=["polling", "fan-out"])
@pytest.mark.parametrize("policy", ["stop", "park"])
def test_dependency_precedes_the_record_if_too_many_keys_fail(read, policy, source):
    fields = {
        "function": {"Environment": {"Variables": {"FAILURE_POLICY": policy}}},
        "mapping": mapping(source_arn=source),
    }
    outage = data(read((20, refused(1)), (5, refused(1)), **fields))
    usual = data(read((20, failed(1, ERROR)), (5, failed(1, ERROR)), **fields))
    assert outage["status"] == usual["status"] == "blocked"
    peek, restore, *others = usual["advice"]
    assert peek.startswith("Inspect the record")
    assert outage["advice"] == [restore, peek, *others]


def test_dependency_precedes_a_refused_record_whose_retries_are_minutes_apart(read):
    found = data(read((340, refused(1)), (100, refused(1))))
    assert found["status"] == "blocked"
    assert found["advice"][0].startswith(RESTORE)


def test_dependency_precedes_an_estimated_record_too(read):
    known = read((5, refused(2)), held=(held(None),), ages=STALLED[:-3])
    first, second, *_ = data(known)["advice"]
    assert first.startswith(RESTORE)
    assert second.startswith("Inspect the record")


def test_processors_own_refusal_is_recognized():
    def time_out(record):
        raise TimeoutError("timed out")

    logger, lines = logging.Logger("function"), Lines()
    logger.addHandler(lines)
    policy = FailurePolicy.park(ParkingLot(consumer="a", store=MemoryParkingStore()), attempts=1)
    processor = KeyedBatchProcessor(on_failure=policy, logger=logger, clock=SteppedClock())
    event = {"Records": [entry(number, f"key-{number}") for number in range(1, 100)]}
    process_partial_response(event, time_out, processor, Context(30_000))
    logged = summarize_log(Line(NOW_MS - 20_000, each) for each in lines.as_text())
    known = facts(logged=logged, held=(held(*logged.failing),))
    assert data(known)["status"] == "looks blocked"
    assert errors(text(known)) == [REFUSAL]
