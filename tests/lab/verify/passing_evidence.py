"""The evidence of a full run on AWS that passes, built without running anything."""

import json
from itertools import count

from shardlane_lab.verify.aggregate import PARTS
from shardlane_lab.verify.checks import ASSUMPTIONS
from shardlane_lab.verify.evidence import Evidence, Sent, Transition
from shardlane_lab.verify.plan import (
    KEYS,
    PARK,
    PARK_FAN_OUT,
    PARKING,
    SMALL,
    STOP,
    STOP_FAN_OUT,
    STOPPING,
    Plan,
)

SENT = 3 * KEYS
"""The number of records before the pause, which is also the index of the one sent during it."""
BAD, HANG, CRASH, OUTAGE, DISCARDED = 0, 9, 21, 30, 35
SLOW = range(18)


class FunctionLog:
    """Writes the lines of ``functions/verification`` into one consumer's log."""

    def __init__(self, evidence, label, numbers=None):
        self.lines, self._numbers = evidence.lines[label], numbers or count(1)

    def invoke(self, records, handled=(), source="mapping", ending="end", notes=0, reported=None):
        request = f"request-{next(self._numbers):04}"

        def log(what, **values):
            line = {"probe": what, "at_ns": next(self._numbers), "invocation": request}
            self.lines.append(json.dumps(line | {"source": source} | values))

        log(
            "start",
            request=request,
            records=list(records),
            event_id="shardId-000000000000:0e1d-42",
            environment="first",
            process=request,
            notes=notes,
            remaining_ms=25_000,
        )
        for seq in handled:
            log("handled", seq=seq)
        log(ending, reported=reported)
        if ending == "hang":
            self.lines.append("The invocation is about to time out")
            self.lines.append(f"{request} Task timed out after 30.00 seconds")

    def park_and_redrive(self, *culprits, notes=0):
        parked = [seq for seq in range(SENT) if seq % KEYS in culprits]
        self.invoke(range(SENT), [seq for seq in range(SENT) if seq not in parked], notes=notes)
        self.invoke(parked, parked, "operator")


def passing_evidence():
    found = Evidence(on_aws=True, plan=Plan(), finished={each.step for each in ASSUMPTIONS})
    found.sent = [Sent(f"key-{seq % KEYS}", {}) for seq in range(SENT)]
    for seq in SLOW:
        found.sent[seq].faults.update({STOP: "slow", STOP_FAN_OUT: "flaky"})
    found.sent[BAD].faults[PARK_FAN_OUT] = "bad"
    found.sent[HANG].faults.update({PARK: "hang", SMALL: "hang"})
    found.sent[CRASH].faults[PARK] = "crash"
    found.sent[OUTAGE].faults[PARK_FAN_OUT] = "outage"
    found.sent[DISCARDED].faults.update(dict.fromkeys(STOPPING, "bad"))

    park = FunctionLog(found, PARK)
    park.invoke(range(SENT), ending="hang")
    park.invoke([HANG], ending="hang", notes=1)
    park.invoke([CRASH], ending="crash", notes=1)
    park.park_and_redrive(HANG, CRASH)
    found.parked[PARK] = {f"key-{HANG}": "HandlerTimeout", f"key-{CRASH}": "ProcessCrashed"}

    fan_out = FunctionLog(found, PARK_FAN_OUT)
    fan_out.invoke([], source="schedule")
    fan_out.park_and_redrive(BAD, OUTAGE)
    found.parked[PARK_FAN_OUT] = {f"key-{BAD}": "ValueError", f"key-{OUTAGE}": "Outage"}
    found.still_parked = dict.fromkeys(PARKING, 0)

    found.sent_while_disabled = [SENT]
    for label in STOPPING:
        stop = FunctionLog(found, label)
        for seq in SLOW[::3]:
            stop.invoke(range(seq, SENT), reported=seq)
            stop.invoke(range(seq, SENT), reported=seq + 3)
        stop.invoke(range(SENT), [seq for seq in range(SENT) if seq != DISCARDED])
        stop.invoke([DISCARDED], [DISCARDED], "operator")
        found.resent[label] = 0, "1 message was sent again"
        stop.invoke(PARTS, reported=PARTS[0])
        stop.invoke(PARTS, PARTS)
        found.deliveries_before_resume[label] = len(found.deliveries(label))
        stop.invoke([SENT], [SENT])

    found.metrics = {"Shardlane ParkedKeys": True, "AWS/Lambda Throttles": False}
    found.started_ms = {"faults": 100, "idle": 200}
    cleared = [f"{PARK_FAN_OUT}-failed", f"{PARK_FAN_OUT}-parked-age"]
    cleared += [f"{label}-on-failure" for label in STOPPING]
    found.transitions = [
        *(Transition(1, "Park-dead", "ALARM"), Transition(2, "Park-dead", "OK")),
        *(Transition(100, each, "ALARM") for each in cleared),
        *(Transition(201, each, "OK") for each in cleared),
        *(Transition(202, f"{label}-dead", "ALARM") for label in STOPPING),
    ]
    return found
