"""What ``stuck`` reports when ``max_parked_keys`` is reached, from real functions' logs."""

import json
import os
import subprocess
import sys

import pytest

from shardlane_cli.stuck.command import as_json
from shardlane_cli.stuck.diagnosis import Stall, diagnose, find_still_failing
from shardlane_cli.stuck.function_log import Line, summarize_log
from tests.cli.made import NOW_MS, facts, held, mapping
from tests.support.entries import sequence
from tests.support.releases import checkout

RELEASE_0_7 = "a6f8ad0"
FUNCTION = """
import json
from aws_lambda_powertools.utilities.batch import process_partial_response
from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.stores import MemoryParkingStore
from tests.support.entries import Context, entry, sequence

logs = {}

def fail(record):
    raise ValueError("bad; really")

class Function:
    def __init__(self, name, limit):
        self.entries, self.store = logs.setdefault(name, []), MemoryParkingStore()
        self.deploy(limit)

    def deploy(self, limit):
        lot = ParkingLot(consumer="billing", store=self.store, max_parked_keys=limit)
        policy = FailurePolicy.park(lot, attempts=1)
        self.processor = KeyedBatchProcessor(on_failure=policy, logger=self)

    def warning(self, message, *args, extra=None):
        self.entries.append({"message": message % args, **(extra or {})})

    def deliver(self, *numbers):
        for _ in range(3):  # Like Lambda, from the record that was reported.
            event = {"Records": [entry(each, f"key-{each}") for each in numbers]}
            response = process_partial_response(event, fail, self.processor, Context(30_000))
            if not response["batchItemFailures"]:
                return
            first = int(response["batchItemFailures"][0]["itemIdentifier"])
            numbers = [each for each in numbers if int(sequence(each)) >= first]

function = Function("separate batches", 3)
for number in (6, 7, 8, 9):
    function.deliver(number)

Function("one batch", 2).deliver(7, 8, 9, 10)
Function("many parked in one batch", 6).deliver(*range(3, 11))

for name, following in (("second round", [9]), ("limit raised", [])):
    function = Function(name, 1)
    function.deliver(7, 8)
    function.deploy(2)
    function.deliver(8)
    for number in following:
        function.deliver(number)

print(json.dumps(logs))
"""
BLOCKED = ["separate batches", "one batch", "many parked in one batch", "second round"]


def logs_of(root, layer):
    environment = os.environ | {"PYTHONPATH": str(layer / "layers/shardlane/python")}
    command = [sys.executable, "-c", FUNCTION]
    output = subprocess.check_output(command, cwd=root, env=environment, text=True, timeout=120)
    return json.loads(output.splitlines()[-1])


@pytest.fixture(scope="module")
def current_logs(pytestconfig):
    return logs_of(pytestconfig.rootpath, pytestconfig.rootpath)


@pytest.fixture(scope="module")
def earlier_logs(pytestconfig):
    logs = logs_of(pytestconfig.rootpath, checkout(RELEASE_0_7))
    assert "looks like an outage" in logs["one batch"][-1]["message"]
    return logs


@pytest.fixture(
    params=["current", pytest.param("earlier", marks=pytest.mark.long("needs the Git history"))]
)
def logs(request):
    return request.getfixturevalue(f"{request.param}_logs")


@pytest.fixture(params=["text", "JSON"])
def report(request):
    """Returns the JSON report on a mapping that has logged the entries in the last few seconds."""

    def of(entries, *, can_read_stream=True, **settings):
        texts = [
            each["message"] if request.param == "text" else json.dumps(each) for each in entries
        ]
        found = summarize_log(
            Line(NOW_MS - 1000 * (len(texts) - n), each) for n, each in enumerate(texts)
        )
        named = find_still_failing(found, is_stalled=True, now_ms=NOW_MS) if can_read_stream else []
        known = facts(
            mapping=mapping(retries=2000, partial=True, **settings),
            function={"Environment": {"Variables": {"FAILURE_POLICY": "park"}}},
            logged=found,
            held=tuple(held(each, sequence_number=each.sequence_number) for each in named),
            standstill=Stall(from_ms=0, to_ms=0, since_ms=NOW_MS - 120_000, periods=2),
        )
        return as_json(diagnose(known, NOW_MS), keys=False)

    return of


@pytest.mark.parametrize("parallelization", [1, 2])
@pytest.mark.parametrize("case", BLOCKED)
def test_report_names_only_the_record_that_the_lot_refuses(case, parallelization, logs, report):
    found = report(logs[case], parallelization=parallelization)
    assert [each["sequence_number"] for each in found["blocks"]] == [sequence(9)]
    assert "max_parked_keys" in found["blocks"][0]["reason"]
    remedy, peek, listing = found["advice"]
    assert "Repair or skip parked keys" in remedy
    assert "raise max_parked_keys" in remedy
    assert peek.endswith(f"--sequence {sequence(9)}")
    assert listing.endswith("shardlane parked --function billing")


def test_advice_needs_no_access_to_the_stream(logs, report):
    advice = " ".join(report(logs["one batch"], can_read_stream=False)["advice"])
    assert "The parking lot is full" in advice
    assert "fix the handler" not in advice


def test_record_stops_blocking_when_it_is_parked(logs, report):
    found = report(logs["limit raised"])
    assert (found["status"], found["blocks"]) == ("recovering", [])
    assert "has parked" in found["notes"][0]
    assert "is full" not in " ".join(found["advice"])


@pytest.mark.parametrize("case", BLOCKED)
def test_log_says_that_the_lot_is_full(case, current_logs):
    lines = [each["message"].splitlines()[0] for each in current_logs[case]]
    assert not any("outage" in each for each in lines)
    for line in lines[-3:]:
        assert "and the parking lot is full; " in line
        assert f"{sequence(9)} Not parked: " in line
        assert line.endswith(f"; unsettled from {sequence(9)}")


def test_json_entry_of_0_7_names_a_blocker_that_its_list_omits():
    reason = "Not parked: max_parked_keys=3 is reached. KeyError: 'cents'"
    failures = [{"sequence_number": sequence(n), "reason": reason} for n in range(2, 7)]
    entry = {"shardlane": {"failed": 6, "first_unsettled": sequence(1), "failures": failures}}
    (found,) = summarize_log([Line(1, json.dumps(entry))]).failing
    assert found.sequence_number == sequence(1)
    assert found.reason == "Not parked: max_parked_keys=3 is reached"


def test_text_entry_of_0_7_names_a_blocker_ahead_of_parked_records_when_it_repeats():
    text = f"1 of 9 records failed, 3 parked; the first: {sequence(1)} TimeoutError"
    assert summarize_log([Line(1, text)]).failing == ()
    (found,) = summarize_log([Line(1, text), Line(2, text)]).failing
    assert (found.sequence_number, found.invocations) == (sequence(1), 2)
