"""The rule that says whether a redrive may try a key now."""

from dataclasses import replace

import pytest

from shardlane.parking.keys import DAY_MS, MINUTE_MS, UNTRIED, ParkedKey, Tries
from shardlane.parking.redrive.eligibility import Attempt, Recovered, attempt_for
from shardlane.parking.redrive.scope import KeyScope

NOW = 100 * DAY_MS
ANY = KeyScope()


def failed(minutes_ago, **fields):
    """Return a key whose fifth redrive failed this long ago, so that it waits for 16 minutes."""
    tried_ms = NOW - round(minutes_ago * MINUTE_MS)
    key = ParkedKey(consumer="c", key="k", version=1, since_ms=0, reason="ValueError: bad")
    tries = Tries(5, tried_ms - 15 * MINUTE_MS, tried_ms + 16 * MINUTE_MS)
    return replace(key, **{"tries": tries} | fields)


def recovered(minutes_ago, round_minutes_ago=None):
    round_ms = round_minutes_ago and NOW - round_minutes_ago * MINUTE_MS
    return Recovered(NOW - minutes_ago * MINUTE_MS, round_ms)


CRASHED = "ProcessCrashed: the process ended"
ORDERS = KeyScope(stream="orders")
CASES = {
    "never redriven": (failed(0, tries=UNTRIED), ANY, None, Attempt.DUE),
    "wait is over": (failed(16), ANY, None, Attempt.DUE),
    "schedule fires slightly early": (failed(15.8), ANY, None, Attempt.DUE),
    "crashed and due": (failed(16, reason=CRASHED), ANY, None, Attempt.DUE),
    "waiting": (failed(5), ANY, None, Attempt.PROBE),
    "tried within this minute": (failed(0.5), ANY, recovered(0), None),
    "class recovered since": (failed(5), ANY, recovered(1), Attempt.EARLY),
    "failed after the class recovered": (failed(2), ANY, recovered(3), Attempt.PROBE),
    "failed before this round": (failed(3), ANY, recovered(1, 2), Attempt.EARLY),
    "failed in this round": (failed(2), ANY, recovered(1, 3), Attempt.PROBE),
    "failed in an earlier round": (failed(2), ANY, recovered(1, 4), Attempt.EARLY),
    "own stream": (failed(5, stream="orders"), ORDERS, None, Attempt.PROBE),
    "unknown stream": (failed(5), ORDERS, None, Attempt.PROBE),
    "other stream": (failed(5, stream="refunds"), ORDERS, recovered(1), None),
    "not admitted": (failed(5), KeyScope(admits=lambda key: False), recovered(1), None),
    "held": (failed(5, holder="a1", hold_until_ms=NOW + 1), ANY, recovered(1), None),
    "crashed": (failed(5, reason=CRASHED), ANY, recovered(1), None),
    "busy": (failed(5, count=1_000), ANY, None, None),
}


@pytest.mark.parametrize(("key", "scope", "evidence", "expected"), CASES.values(), ids=CASES)
def test_attempt_for_a_key(key, scope, evidence, expected):
    assert attempt_for(key, NOW, scope, evidence) is expected
