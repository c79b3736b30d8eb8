"""Plays the timeline of docs/concepts/parking.md with the default policy and a stepped clock."""

from datetime import timedelta

from shardlane import FailurePolicy
from shardlane.parking.redrive import redrive_event
from tests.support.entries import Context
from tests.support.parking_function import Deployment, event_from
from tests.support.stepped_clock import SteppedClock

MINUTE_S = 60
NOON_S = 12 * 3_600
FIXED_S = NOON_S + 70 * MINUTE_S + 30
BATCHES = {
    NOON_S + 20: [("alice", 1), ("bob", 2), ("bob", 3), ("carol", 4)],
    NOON_S + 5 * MINUTE_S + 30: [("bob", 7)],
    NOON_S + 71 * MINUTE_S + 30: [("bob", 8)],
}
REDRIVES = range(NOON_S + MINUTE_S, NOON_S + 73 * MINUTE_S, MINUTE_S)


def test_the_handler_is_called_at_the_documented_times():
    clock, calls = SteppedClock(NOON_S), []

    def bill(record):
        calls.append((str(timedelta(seconds=int(clock.now_s))), record.json()))
        if record.json() == 2 and clock.now_s < FIXED_S:
            raise TypeError("the amount is a string")

    function = Deployment(policy=FailurePolicy.park, clock=clock).function(bill)
    for clock.now_s in sorted([*BATCHES, *REDRIVES]):
        orders = BATCHES.get(clock.now_s)
        event = event_from(orders, start=orders[0][1]) if orders else redrive_event()
        assert function(event, Context())["batchItemFailures"] == []

    assert sorted(calls[:5]) == [("12:00:20", order) for order in (1, 2, 2, 2, 4)]
    assert calls[5:-4] == [(str(timedelta(seconds=each)), 2) for each in REDRIVES[:70]]
    assert calls[-4:] == [("13:11:00", 2), ("13:11:00", 3), ("13:11:00", 7), ("13:11:30", 8)]
