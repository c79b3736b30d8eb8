"""What ``stuck`` concludes from the log of a function that runs out of time inside an aggregate."""

import json
import re
from dataclasses import replace

import pytest

from shardlane.parking.redrive import redrive_event
from shardlane_cli.stuck.command import as_json
from shardlane_cli.stuck.diagnosis import Stall, diagnose, find_still_failing
from shardlane_cli.stuck.function_log import FILTER_PATTERN, Line, summarize_log
from tests.cli.made import CONSUMER_ARN, NOW_MS, counted, facts, failing, held, mapping, series
from tests.shardlane.batch.conftest import deploy as deploy
from tests.shardlane.batch.function import HANG
from tests.shardlane.batch.long_aggregates import PART_S, POLICIES, deliver, deploy_logged, parts
from tests.support.entries import sequence

pytestmark = pytest.mark.long("it handles tens of thousands of parts")

FORMS = {
    "text": lambda entry: f"[WARNING]\t2026-11-30T08:00:00.000Z\t7a3c\t{entry.message}",
    "JSON": lambda entry: json.dumps({"message": entry.message, **entry.fields}),
}
MISLEADING = "hangs|fix the handler|discard|lower BatchSize|FailurePolicy.park"
FAILING_METRICS = counted(Invocations=series(2, 2), Errors=series(2, 2))


def read(log, form="text", policy="stop", age_s=0, **fields):
    """Return the facts that ``stuck`` would read ``age_s`` after the last delivery."""
    terms, now_s = re.findall('"(.*?)"', FILTER_PATTERN), log.function.now_s + age_s
    lines = [Line(NOW_MS - round(1000 * (now_s - e.at_s)), FORMS[form](e)) for e in log.entries]
    logged = summarize_log(line for line in lines if any(term in line.text for term in terms))
    named = find_still_failing(logged, is_stalled=True, now_ms=NOW_MS)
    variables = {"Variables": {"FAILURE_POLICY": policy}}
    found = {
        "logged": logged,
        "held": tuple(held(each, sequence_number=each.sequence_number) for each in named),
        "function": {"Timeout": log.function.timeout_s, "Environment": variables},
    }
    return facts(**found | fields)


def report(found):
    return as_json(diagnose(found, NOW_MS), keys=False)


@pytest.mark.parametrize("interrupts", [False, True], ids=["timeout", "interrupt"])
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("policy", POLICIES)
def test_the_remedies_come_first_after_every_delivery(deploy, policy, form, interrupts):
    """Under ``park``, the fifth delivery parks a healthy part that two timeouts have cut off."""
    function, log = deploy_logged(deploy, policy=policy, interrupt_on_timeout=interrupts)
    for _ in range(7):
        deliver(function, 1)
        found = report(read(log, form, policy))
        assert found["status"] == "blocked"
        (block,) = found["blocks"]
        assert block["sequence_number"] == sequence(0)
        assert re.search(r"timeout of 30 s \(\d+ of its 500 parts", block["reason"])
        timeout, bulk, workers, peek = found["advice"]
        assert "Raise the function's timeout" in timeout
        assert "bulk handler" in bulk
        assert re.search("50 keys.*workers.*must not share a database connection", workers)
        assert "shardlane peek" in peek
    assert bool(function.parked()) == (policy == "park" and not interrupts)


@pytest.mark.parametrize("fan_out", [False, True], ids=["polling", "fan-out"])
@pytest.mark.parametrize("remedy", ["timeout", "bulk"])
@pytest.mark.parametrize("policy", POLICIES)
def test_following_the_advice_commits_every_part(deploy, policy, remedy, fan_out):
    function, log = deploy_logged(deploy, policy=policy)
    assert None not in deliver(function, 5, fan_out=fan_out)
    source = {"mapping": mapping(source_arn=CONSUMER_ARN)} if fan_out else {}
    advice = report(read(log, policy=policy, **source))["advice"]
    assert ("lower BatchSize" in " ".join(advice)) == fan_out
    if remedy == "timeout":
        function.timeout_s = int(re.search(r"--timeout (\d+)$", advice[0])[1])
        assert "--timeout" not in report(read(log, policy=policy))["advice"][0]
    else:
        function.settings["bulk_size"] = 100
    function.process.close(function.threads)  # A deployment replaces the process.
    assert deliver(function, 3, fan_out=fan_out)[-1] is None
    if function.parked():  # Under ``park``, the timeouts can park a healthy key.
        function.now_s += 7_200
        function.invoke(redrive_event())
    assert (sorted(set(function.committed)), function.parked()) == (list(range(500)), {})


def test_more_workers_are_not_suggested_for_one_key(deploy):
    function, log = deploy_logged(deploy)
    deliver(function, 2, parts(keys=1))
    assert "workers" not in " ".join(report(read(log))["advice"])


@pytest.mark.parametrize(
    ("part_s", "suggested_s"), [(PART_S, 112), (0.9, 900), (1.5, 900), (2.1, 1_800)]
)
def test_the_timeout_is_twice_the_estimate_but_at_most_900_s_while_that_is_enough(
    deploy, part_s, suggested_s
):
    function, log = deploy_logged(deploy, lambda n: part_s)
    assert deliver(function, 1) == [0]
    assert report(read(log))["advice"][0].endswith(f"--timeout {suggested_s}")
    function.timeout_s = suggested_s
    assert "The current timeout should be enough" in report(read(log))["advice"][0]
    function.process.close(function.threads)  # A deployment replaces the process.
    assert deliver(function, 1) == [None]


def test_a_timeout_that_lambda_rejects_is_not_suggested(deploy):
    function, log = deploy_logged(deploy, lambda n: 5)
    deliver(function, 1)
    first = report(read(log))["advice"][0]
    assert "over 1,800 s" in first
    assert "--timeout" not in first


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("failure", ["hang", "error"])
def test_a_later_failure_of_a_part_replaces_the_diagnosis(deploy, form, failure):
    function, log = deploy_logged(deploy)
    deliver(function, 2)
    function.seconds = lambda n: HANG if n == 100 and failure == "hang" else PART_S
    for _ in range(3):
        deliver(function, 1, parts(bad=[100] if failure == "error" else []))
        advice = " ".join(report(read(log, form))["advice"])
        assert "If a dependency is down, restore it. Otherwise, fix the handler" in advice
        assert ("where the handler hangs" in advice) == (failure == "hang")
        assert "bulk handler" not in advice


def test_another_shards_bad_record_keeps_its_advice_except_for_discarding(deploy):
    function, log = deploy_logged(deploy)
    deliver(function, 2)
    found = read(log)
    found = replace(found, held=(*found.held, held(failing(), shard_id="shardId-000000000002")))
    advice = " ".join(report(found)["advice"])
    assert re.search("bulk handler.*fix the handler", advice)
    assert "discard" not in advice


def test_the_log_is_enough_if_the_record_cannot_be_read(deploy):
    function, log = deploy_logged(deploy)
    deliver(function, 3)
    advice = report(read(log, held=(), counted=FAILING_METRICS))["advice"]
    assert "Raise the function's timeout" in advice[0]
    assert not re.search(MISLEADING, " ".join(advice))
    old = report(read(log, age_s=900, counted=FAILING_METRICS))["advice"]
    assert "fix the handler" in old[0]


@pytest.mark.parametrize(("stalled_s", "is_cause"), [(120, False), (480, True)])
def test_an_aggregate_is_not_blamed_for_a_stall_that_began_later(deploy, stalled_s, is_cause):
    function, log = deploy_logged(deploy)
    deliver(function, 2)
    since_ms = NOW_MS - 1000 * stalled_s
    stall = Stall(from_ms=since_ms, to_ms=since_ms, since_ms=since_ms, periods=2)
    advice = report(read(log, age_s=360, held=(held(None),), standstill=stall))["advice"]
    assert ("Raise the function's timeout" in advice[0]) == is_cause
    assert "fix the handler" in " ".join(advice)


@pytest.mark.parametrize("age_s", [0, 450, 850])
def test_the_remedies_last_through_deliveries_with_a_long_timeout(deploy, age_s):
    """Only every other delivery names the cause, because the others end before a noted part."""
    function, log = deploy_logged(deploy, lambda n: 2.1)
    function.timeout_s = 900
    deliver(function, 5)
    since_ms = NOW_MS - 3_600_000
    stall = Stall(from_ms=since_ms, to_ms=NOW_MS, since_ms=since_ms, periods=5)
    fields = {"held": (held(None),), "counted": FAILING_METRICS, "standstill": stall}
    advice = report(read(log, age_s=age_s, **fields))["advice"]
    assert re.search("Raise the function's timeout.*--timeout 1800$", advice[0], re.S)
    assert "discard" not in " ".join(advice)


def test_an_aggregate_that_finishes_in_its_second_delivery_does_not_block(deploy):
    function, log = deploy_logged(deploy, lambda n: 0.056)
    assert deliver(function, 2) == [0, None]
    assert find_still_failing(read(log).logged, is_stalled=False, now_ms=NOW_MS) == []
    metrics = counted(IteratorAge=series(*[100] * 5), Invocations=series(*[2] * 5))
    found = report(read(log, held=(), counted=metrics))
    (advice,) = found["advice"]
    assert found["status"] == "moving"
    assert "If that recurs, raise the function's timeout" in advice
