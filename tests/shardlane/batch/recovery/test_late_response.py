"""Batches that leave little time for parking or for the function's own write. Time is virtual."""

import pytest

from shardlane import FailurePolicy
from shardlane.errors import StoreUnavailable
from tests.shardlane.batch.chunks import in_chunks
from tests.shardlane.batch.function import aggregate, drop, hangs, rows
from tests.support.delivery import TIMEOUT


def with_slow_write(function, write_s):
    batch = function.function

    def write_after_the_batch(event, context):
        before = len(function.committed)
        response = batch(event, context)
        pending, function.committed[before:] = function.committed[before:], []
        function.process.sleep_s(write_s)
        function.committed += pending
        return response

    function.function = write_after_the_batch
    return function


@pytest.mark.parametrize("is_decorated", [True, False])
@pytest.mark.parametrize("count", [17, 30])
def test_a_slow_call_that_uses_up_the_margin_costs_one_timeout(deploy, count, is_decorated):
    function = with_slow_write(deploy(lambda n: 13.5 if n == 16 else 1), 1)
    function.is_decorated = is_decorated
    ends = function.deliver(rows(count))
    assert (ends.count(TIMEOUT), ends[-1]) == (1, None)
    assert (function.committed, function.parked()) == (list(range(count)), {})


def test_a_write_that_needs_more_than_the_margin_does_not_block_the_shard(deploy):
    function = with_slow_write(deploy(lambda n: 1), 8)
    assert function.deliver(rows(60))[-1] is None
    assert (function.committed, function.parked()) == (list(range(60)), {})


@pytest.mark.parametrize("policy", [FailurePolicy.park, drop])
def test_a_late_chunk_does_not_block_the_shard(deploy, policy):
    function = in_chunks(deploy(lambda n: 4.5 if n == 25 else 1, policy), 5)
    assert with_slow_write(function, 1).deliver(rows(40))[-1] is None
    assert (function.committed, function.dropped) == (list(range(40)), 0)


def test_a_late_failure_inside_an_aggregate_does_not_block_the_shard(deploy):
    function = with_slow_write(deploy(lambda n: 20 if n < 0 else 1.9, drop), 1)
    assert function.deliver(aggregate(rows(6, bad=[5])))[-1] is None
    assert function.committed == list(range(5))


def test_the_next_delivery_deletes_the_note_of_a_late_response(deploy, tmp_path):
    function = deploy(lambda n: 13.5 if n == 16 else 1)
    assert function.deliver(rows(20)) == [17, None]
    assert (list(tmp_path.glob("*/*")), function.store.keys("orders", 51)) == ([], [])


def test_a_late_response_keeps_the_noted_timeout_of_a_later_record(deploy):
    durations = {0: 1, 1: 28}
    function = deploy(hangs(2))
    assert function.deliver(rows(4), 1) == [TIMEOUT]
    function.seconds = lambda n: durations.get(n) or hangs(2)(n)
    assert function.deliver(rows(4)).count(TIMEOUT) == 1
    assert (function.committed, list(function.parked())) == ([0, 1, 3], ["k2"])


def test_a_pair_is_split_after_a_late_timeout_although_calls_are_now_interrupted(deploy):
    function = with_slow_write(deploy(lambda n: (1, 27.5)[n]), 2)
    assert function.deliver(rows(2), 1) == [TIMEOUT]
    function.settings["interrupt_on_timeout"] = True
    assert (function.deliver(rows(2))[-1], function.committed) == (None, [0, 1])


def throttle_parking(function, until_s):
    def throttle(request):
        if request == "park_first" and function.process.monotonic_s() < until_s:
            raise StoreUnavailable("throttled")

    function.before_request = throttle
    return function


@pytest.mark.parametrize(
    ("count", "call_s"),
    [(2, 24.5), (25, 2.5)],
    ids=["slow call ends before the margin", "quick call ends in the margin"],
)
def test_parking_after_a_late_attempt_may_use_the_margin(deploy, count, call_s):
    function = deploy(lambda n: call_s if n < 0 else 1, lambda lot: FailurePolicy.park(lot, 1))
    throttle_parking(function, until_s=28)  # The margin begins after 27 s.
    assert function.deliver(rows(count + 1, bad=[count])) == [None]
    assert (function.committed, list(function.parked())) == (list(range(count)), [f"k{count}"])


def test_parking_after_an_early_attempt_leaves_the_margin_to_the_write(deploy):
    function = throttle_parking(with_slow_write(deploy(lambda n: 1), 2), until_s=30)
    assert function.deliver(rows(3, bad=[2])) == [2, None]
    assert (function.committed, list(function.parked())) == ([0, 1], ["k2"])
