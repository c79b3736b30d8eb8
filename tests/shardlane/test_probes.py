"""When a bulk call that fails like an outage waits, and when one of its records is passed alone."""

import pytest

from shardlane.handling.probes import Probes, Step, Suspicion, first_of_random_key

CALL = [1, 2, 3]
EVENTS = {
    "fails": lambda probes: probes.record_failure(CALL),
    "succeeds": lambda probes: probes.record_success(CALL, is_repeated=False),
    "succeeds-unchanged": lambda probes: probes.record_success(CALL, is_repeated=True),
    "waits": Probes.record_wait,
    "probe-succeeds": lambda probes: probes.record_probe(1, probes.next_step, has_succeeded=True),
    "probe-fails": lambda probes: probes.record_probe(2, probes.next_step, has_succeeded=False),
    "splits": Probes.record_split,
    "record-fails": lambda probes: probes.record_failure([2]),
    "record-recovers": lambda probes: probes.record_success([2], is_repeated=True),
}
SEARCH = "fails probe-succeeds splits"
BAD_ROW = f"waits {SEARCH} record-fails |"
OVERSIZED = f"waits {SEARCH} succeeds |"
MISS = f"{SEARCH} succeeds |"
FAILING = "fails | " * 5
OVERDUE = f"{FAILING} | | |"

# The events of consecutive batches, separated by "|" and by two seconds, and
# the step after the next failed call.
CASES = {
    "a new process waits": ("fails", Step.WAIT),
    "other successes do not end the wait": ("fails succeeds", Step.WAIT),
    "five failed batches in ten seconds are too quick": (f"{FAILING} fails", Step.WAIT),
    "four in sixteen seconds are too few": ("fails | " * 4 + "| | | | fails", Step.WAIT),
    "five in sixteen seconds are enough": (f"{OVERDUE} fails", Step.PROBE_SINK),
    "a success restarts that time": (f"{OVERDUE} succeeds | fails", Step.WAIT),
    "they justify only one probe": (f"{OVERDUE} fails probe-fails", Step.WAIT),
    "what that probe shows is remembered": (f"{OVERDUE} {MISS} {MISS} {MISS}", Step.PROBE_SINK),
    "a successful probe starts the search": ("waits probe-succeeds", Step.PROBE_RECORD),
    "a failed probe does not": ("waits probe-fails", Step.WAIT),
    "a success after a failed probe does": ("waits probe-fails succeeds", Step.PROBE_RECORD),
    "a failed probe interrupts the search": (f"waits {SEARCH} probe-fails", Step.WAIT),
    "an outage that ends teaches nothing": ("waits probe-succeeds succeeds |", Step.WAIT),
    "an outage that lasts teaches nothing": ("waits probe-fails record-fails |", Step.WAIT),
    "a bad row is remembered": (BAD_ROW, Step.PROBE_SINK),
    "an oversized call is remembered": (OVERSIZED, Step.PROBE_SINK),
    "a failed first probe blames no record": (f"{BAD_ROW} fails probe-fails", Step.PROBE_SINK),
    "healthy batches change nothing": (BAD_ROW + " succeeds |" * 9, Step.PROBE_SINK),
    "one miss is tolerated": (f"{BAD_ROW} {MISS}", Step.PROBE_SINK),
    "two misses in a row are not": (f"{BAD_ROW} {MISS} {MISS}", Step.WAIT),
    "a healthy batch separates misses": (f"{BAD_ROW} {MISS} succeeds | {MISS}", Step.PROBE_SINK),
    "so does a bad row": (f"{BAD_ROW} {MISS} {SEARCH} probe-fails | {MISS}", Step.PROBE_SINK),
    "a failed batch does not": (f"{BAD_ROW} {MISS} fails probe-fails | {MISS}", Step.WAIT),
    "a failed first probe is no bad row": (
        f"{BAD_ROW} {MISS} fails probe-fails {MISS}",
        Step.WAIT,
    ),
    "a recovered record is a miss": (f"{BAD_ROW} {MISS} record-recovers |", Step.WAIT),
    "it also interrupts the search": (f"{BAD_ROW} {SEARCH} record-recovers", Step.PROBE_SINK),
    "it is not remembered": (f"waits {SEARCH} record-fails record-recovers |", Step.WAIT),
    "searches never find an oversized call's cause": (OVERSIZED + f" {MISS}" * 9, Step.PROBE_SINK),
    "a bad row does not replace it": (f"{OVERSIZED} {BAD_ROW} {MISS} {MISS}", Step.PROBE_SINK),
    "an unchanged success forgets a bad row": (f"{BAD_ROW} succeeds-unchanged", Step.WAIT),
    "it forgets an oversized call": (f"{OVERSIZED} succeeds-unchanged |", Step.WAIT),
    "a recovered record forgets it too": (f"{OVERSIZED} record-recovers |", Step.WAIT),
    "it discards the batch's search": (f"waits {SEARCH} succeeds-unchanged |", Step.WAIT),
}


@pytest.mark.parametrize(("history", "step"), CASES.values(), ids=CASES)
def test_the_step_after_a_failed_call(history, step):
    suspicion, now_s = Suspicion(), 0
    probes = Probes(suspicion, now_s)
    for event in history.split():
        if event == "|":
            probes.end_batch()
            probes = Probes(suspicion, now_s := now_s + 2)
        else:
            EVENTS[event](probes)
    assert probes.next_step is step


def test_a_probe_never_overtakes_a_record_of_its_key():
    assert [first_of_random_key("abab", draw / 4) for draw in range(4)] == [0, 1, 0, 1]
