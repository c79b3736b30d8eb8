"""Consecutive deliveries in Lambda, where a timeout ends the process. Time is virtual."""

import asyncio
import math
import os
from random import Random

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response
from aws_lambda_powertools.utilities.batch.exceptions import BatchProcessingError

from shardlane import Drop, FailurePolicy, Outage, PartialFailure
from shardlane.errors import HandlerTimeout, StoreUnavailable
from shardlane.handling.limits import parking_limits
from shardlane.parking.redrive import redrive_event
from tests.shardlane.batch.function import HANG, aggregate, drop, hangs, rows
from tests.support.delivery import TIMEOUT
from tests.support.parking_function import event_from


@pytest.mark.parametrize("seconds", [1, 7, 11, 16, 29])
def test_a_long_batch_never_times_out(deploy, seconds):
    function = deploy(lambda n: seconds)
    assert TIMEOUT not in function.deliver(rows(40), 40)
    assert (function.committed, function.parked()) == (list(range(40)), {})


def test_healthy_batches_make_one_request_each(deploy):
    function = deploy(lambda n: 7)
    assert function.deliver(rows(6)) == [3, None]
    assert function.requests == ["keys", "keys"]


def test_a_slow_part_does_not_keep_the_first_aggregate_from_finishing(deploy):
    function = deploy(lambda n: 20 if n == 0 else 1)
    assert function.deliver(aggregate(rows(5))) == [None]


def test_an_aggregate_may_use_the_time_margin_to_finish(deploy):
    function = deploy(lambda n: 1)
    assert function.deliver(aggregate(rows(29))) == [0, None]


@pytest.mark.parametrize("notes", ["both", "table", "folder"])
def test_a_hang_is_parked_after_two_timeouts(deploy, tmp_path, notes):
    function = deploy(hangs(2))

    def new_environment():
        for file in tmp_path.glob("*/*"):
            file.unlink()

    def reject_notes(name):
        if name == "write_note":
            raise StoreUnavailable("throttled")

    if notes == "table":
        function.before_delivery = new_environment
    elif notes == "folder":
        function.before_request = reject_notes
    assert function.deliver(rows(5)) == [TIMEOUT, 2, TIMEOUT, 3, None]
    (parked,) = function.parked()["k2"]
    assert (function.committed, parked.attempts) == ([0, 1, 3, 4], 2)
    assert "in write" in parked.traceback
    assert not list(tmp_path.glob("*/*"))


def test_two_retries_suffice_for_a_first_record_despite_the_initialization(deploy):
    assert deploy(hangs(0), init_s=9).deliver(rows(1)) == [TIMEOUT, TIMEOUT, None]


def test_a_damaged_note_is_ignored(deploy, tmp_path):
    function = deploy(hangs(1), drop)
    function.deliver(rows(3), 1)
    (note,) = tmp_path.glob("*/*")
    note.write_bytes(note.read_bytes()[:20])
    assert function.deliver(rows(3))[-1] is None


def test_stop_acknowledges_the_records_before_a_hang_and_logs_its_place(deploy, caplog):
    function = deploy(hangs(2), lambda lot: FailurePolicy.stop())
    assert function.deliver(rows(4), 5) == [TIMEOUT, 2, TIMEOUT, TIMEOUT, TIMEOUT]
    assert "in write" in caplog.messages[-1]


def test_a_hang_is_dropped_after_another_key_has_succeeded(deploy):
    function = deploy(hangs(0), drop)
    assert function.deliver(rows(3)) == [TIMEOUT, TIMEOUT, 1, None]
    assert (function.committed, function.dropped) == ([1, 2], 1)


def test_a_hang_inside_an_aggregate_is_dropped(deploy):
    function = deploy(hangs(1, 3), drop)
    assert function.deliver(aggregate(rows(8)))[-1] is None
    assert function.committed == [0, 2, 4, 5, 6, 7]


@pytest.mark.parametrize("first", [0, 2], ids=["all hang", "repeated records succeed"])
@pytest.mark.parametrize("named", [Exception, Outage, HandlerTimeout])
def test_nothing_is_dropped_while_every_new_call_hangs(deploy, named, first):
    policy = {Exception: FailurePolicy.drop(), named: FailurePolicy.drop()}
    function = deploy(
        lambda n: HANG if n >= first and function.now_s < 600 else 0, lambda _: policy
    )
    assert function.deliver(rows(6), 60)[-1] is None
    assert (set(function.committed), function.dropped) == (set(range(6)), 0)


def test_ending_the_process_does_not_renew_the_allowance_for_parking(deploy):
    function = deploy(lambda n: HANG)
    function.deliver(rows(100), 60)
    assert 1 < len(function.parked()) <= 1 + function.now_s / 90


def test_ending_the_process_does_not_renew_the_allowance_for_dropping(deploy):
    function = deploy(hangs(100), drop)
    pairs = [("k", -1)] * 100 + [("k", 100)]
    assert function.deliver(pairs, 2) == [TIMEOUT, 1]


def test_a_record_is_not_dropped_for_the_time_of_the_initialization(deploy):
    function = deploy(lambda n: HANG if function.now_s < 30 else 22 * (n == 0), drop, init_s=12)
    assert function.deliver(rows(3))[-1] is None
    assert (set(function.committed), function.dropped) == ({0, 1, 2}, 0)


@pytest.mark.parametrize("policy", [FailurePolicy.park, drop])
@pytest.mark.parametrize("pack", [list, aggregate])
@pytest.mark.parametrize("bad", [0, 137, 499])
@pytest.mark.parametrize("seconds", [5, 14])
def test_a_slow_bulk_call_is_narrowed_within_ten_retries(deploy, policy, pack, bad, seconds):
    function = deploy(lambda n: seconds, policy, bulk_size=500)
    ends = function.deliver(pack(rows(500, [bad])), 11 if pack is aggregate else 25)
    assert ends[-1] is None
    assert max(map(ends.count, ends)) <= 10
    assert set(function.committed) == set(range(500)) - {bad}


@pytest.mark.parametrize("bad", [0, 28, 39])
def test_a_search_keeps_its_progress_if_the_cause_looks_like_an_outage(deploy, bad):
    function = deploy(None, bulk_size=500)

    def write(records):
        numbers = [each.json() for each in records]
        function.process.sleep_s(5 + 0.22 * len(numbers))
        if -1 in numbers:
            function.process.sleep_s(10)
            raise TimeoutError
        function.committed += numbers

    function.function = lambda event, context: process_partial_response(
        event, write, function.processor, context
    )
    assert function.deliver(aggregate(rows(40, [bad])))[-1] is None
    assert (set(function.committed), list(function.parked())) == (
        set(range(40)) - {bad},
        [f"k{bad}"],
    )


@pytest.mark.parametrize("pack", [list, aggregate])
def test_a_hang_in_a_bulk_call_costs_four_timeouts(deploy, pack):
    function = deploy(hangs(137), bulk_size=500)
    ends = function.deliver(pack(rows(500)))
    assert (ends.count(TIMEOUT), ends[-1], list(function.parked())) == (4, None, ["k137"])
    assert set(function.committed) == set(range(500)) - {137}


def test_a_drop_by_one_handler_does_not_apply_to_another(deploy):
    function, audited = deploy(None, drop), []

    def both(event, context):
        responses = []
        for audits in (False, True):

            def handler(record, audits=audits):
                if audits:
                    audited.append(record.json())
                else:
                    raise Drop("obsolete") if record.json() == 0 else ConnectionError()

            responses.append(process_partial_response(event, handler, function.processor, context))
        return responses[0]

    function.function = both
    assert function.deliver(aggregate(rows(2)), 2) == [0, 0]
    assert audited == [0, 1, 0, 1]


def test_a_redrive_does_not_overtake_an_unwritten_record_behind_a_hang(deploy):
    function = deploy(None, workers=2)

    async def read(record):
        await asyncio.sleep(HANG if record.json() < 0 else 0)
        if record.json() == 2 and function.now_s < 30:
            raise LookupError("not found yet")
        return record.json()

    def write_after_the_batch(event, context):
        results = function.processor(event["Records"], read, context).process()
        function.committed += [row for status, row, _ in results if status == "success"]
        return function.processor.response()

    function.function, pairs = write_after_the_batch, [("x", -1), ("a", 1), ("a", 2)]
    assert function.deliver(pairs, 2) == [TIMEOUT, TIMEOUT]
    function.now_s += 60
    function.invoke(redrive_event())
    assert function.deliver(pairs)[-1] is None
    function.now_s += 400
    function.invoke(redrive_event())
    assert function.committed == [1, 2]


def test_a_crash_does_not_renew_the_allowance_for_dropping(deploy):
    function, pairs = deploy(hangs(), drop), [("k", -1)] * 300
    assert function.deliver(pairs, 1) == [100]
    for _ in range(2):
        function.process.close(function.threads)
        assert function.invoke(event_from(pairs[100:], 100)) == 100
    assert function.invoke(event_from([*pairs[100:150], ("healthy", 1)], 100)) is None


@pytest.mark.parametrize("request_name", ["read_note", "write_note", "delete_note"])
def test_the_local_note_suffices_while_the_table_is_slow_and_fails(deploy, tmp_path, request_name):
    function = deploy(hangs(2))

    def fail(name):
        function.process.sleep_s(0.05)
        if name == request_name:
            raise StoreUnavailable("throttled")

    def age_local_notes():  # The table's copy is written last.
        for file in tmp_path.glob("*/*"):
            os.utime(file, (file.stat().st_mtime - 0.01,) * 2)

    function.before_request, function.before_delivery = fail, age_local_notes
    assert function.deliver(rows(5)) == [TIMEOUT, 2, TIMEOUT, 3, None]


def test_an_unavailable_table_does_not_turn_a_late_response_into_a_timeout(deploy):
    function = deploy(lambda n: 29.3)

    def fail(name):
        if name == "delete_note":
            raise StoreUnavailable("throttled")

    def write_and_flush(event, context, write=function.function):
        response = write(event, context)
        function.process.sleep_s(0.3)
        return response

    function.before_request, function.function = fail, write_and_flush
    assert function.deliver(rows(1), 1) == [None]


def rejecting(function, rejects, after_s=0):
    """Write to a sink that names the rejected rows, and then work for ``after_s``."""

    def write(records):
        numbers = [each.json() for each in records]
        function.committed += [n for n in numbers if not rejects(n)]
        if errors := {at: ValueError() for at, n in enumerate(numbers) if rejects(n)}:
            raise PartialFailure(errors)

    def write_batch(event, context):
        response = process_partial_response(event, write, function.processor, context)
        function.process.sleep_s(after_s)
        return response

    function.function = write_batch
    return function


@pytest.mark.parametrize("policy", [FailurePolicy.park, drop])
def test_many_rejected_records_do_not_repeat_the_accepted_ones(deploy, policy):
    function = rejecting(deploy(None, policy, bulk_size=10_000), lambda n: n % 2)
    assert function.deliver(rows(1100)) == [None]
    assert function.committed == list(range(0, 1100, 2))


def test_parking_many_rejected_records_leaves_the_margin_to_the_function(deploy):
    function = rejecting(deploy(None, bulk_size=500), lambda n: n % 2, after_s=2)
    function.before_request = lambda name: function.process.sleep_s(0.5)
    assert TIMEOUT not in function.deliver(rows(200))
    assert len(function.parked()) == 100


def test_a_hang_is_dropped_after_the_timeout_was_lowered(deploy):
    function = deploy(hangs(0), drop)
    function.timeout_s = 90
    assert function.deliver(rows(3), 1) == [TIMEOUT]
    function.timeout_s = 30
    assert (function.deliver(rows(3))[-1], function.dropped) == (None, 1)


@pytest.mark.parametrize("error", [None, ConnectionError, PartialFailure])
@pytest.mark.parametrize("is_decorated", [True, False])
def test_redrives_of_a_bulk_handler_narrow_a_failure_to_its_record(deploy, error, is_decorated):
    def broken(n):
        raise ValueError

    def one_fails(n):
        if n == 16 and error:
            raise error
        return hangs(16)(n)

    function = deploy(broken, bulk_size=100)
    assert function.deliver([(f"k{n % 3}", n) for n in range(30)]) == [None]
    function.seconds, function.is_decorated = one_fails, is_decorated
    for _ in range(10):
        function.now_s += 3_600
        function.invoke(redrive_event())
    parked = [int(each.data) for records in function.parked().values() for each in records]
    assert parked == [16, 19, 22, 25, 28]
    if is_decorated:
        assert {*function.committed, *parked} == set(range(30))


def test_a_healthy_suspect_runs_before_a_hung_canary_is_repeated(deploy):
    function = deploy(lambda n: HANG if n == 1 or function.now_s < 30 else 0, drop)
    assert function.deliver(rows(2), 3) == [TIMEOUT, TIMEOUT, 1]


def test_a_hang_is_parked_even_if_the_function_never_leaves_it_half_of_the_timeout(deploy):
    function = deploy(hangs(0))

    def prepare_and_write(event, context, write=function.function):
        function.process.sleep_s(18)
        return write(event, context)

    function.function = prepare_and_write
    assert function.deliver(rows(3)) == [TIMEOUT, 0, TIMEOUT, 1, None]
    assert (function.committed, list(function.parked())) == ([1, 2], ["k0"])


def test_a_hang_is_dropped_after_an_outage_in_which_every_other_key_hung_too(deploy):
    function = deploy(lambda n: HANG if n == 0 or function.now_s < 200 else 0, drop)
    assert function.deliver(rows(3), 20)[-1] is None
    assert (set(function.committed), function.dropped) == ({1, 2}, 1)


def test_a_redrive_separates_the_keys_of_a_call_that_it_had_no_time_to_split(deploy):
    function, failing = deploy(None, bulk_size=100, workers=8), set(range(8))

    async def write(records):
        numbers = [each.json() for each in records]
        if failing.intersection(numbers):
            await asyncio.sleep(16 if failing == {3} else 0)
            raise ValueError("bad row")
        function.committed += numbers

    function.function = lambda event, context: process_partial_response(
        event, write, function.processor, context
    )
    assert (function.deliver(rows(8)), len(function.parked())) == ([None], 8)
    failing = {3}
    for _ in range(2):
        function.now_s += 3_600
        function.invoke(redrive_event())
    assert (set(function.committed), list(function.parked())) == (set(range(8)) - {3}, ["k3"])


def test_timeouts_do_not_restart_the_wait_for_a_large_lot(deploy, monkeypatch):
    monkeypatch.setattr(parking_limits, "LARGE_LOT_KEYS", 100)
    monkeypatch.setattr(parking_limits, "MAX_BLOCKED_AGE_MS", math.inf)
    ends, pairs = [], [(f"k{n}", -1 - n) for n in range(400)]

    def seconds(n):  # Every row fails, and in every fourth delivery a later one hangs.
        return HANG if n < -101 and len(ends) % 4 == 1 else 0.01

    function = deploy(seconds, lambda lot: FailurePolicy.park(lot, attempts=1))
    assert function.invoke(event_from(pairs)) == 100
    while "k100" not in function.parked() and len(ends) < 20:
        function.now_s += 10
        try:
            ends.append(function.invoke(event_from(pairs[100:], 100)))
        except BatchProcessingError:
            ends.append(100)
    assert TIMEOUT in ends
    assert "k100" in set(function.parked())


def test_a_dropped_part_is_not_written_after_a_later_one_when_its_aggregate_is_retried(deploy):
    def seconds(n):
        if is_first_delivery and n != 1:
            raise Drop("obsolete") if n == 0 else ConnectionError()
        return 0

    function, event = deploy(seconds, drop), aggregate([("a", 0), ("a", 1), ("b", 2)])
    is_first_delivery = True
    assert function.deliver(event, 1) == [0]
    is_first_delivery = False
    assert function.deliver(event, 1) == [None]
    assert function.committed == [1, 1, 2]


def test_a_record_is_written_after_an_outage_although_the_only_other_key_still_hangs(deploy):
    def seconds(n):
        return HANG if n == 1 or function.now_s < 300 else 0

    function = deploy(seconds, drop, draw=Random(0).random)
    function.deliver(rows(2), 30)
    assert function.committed == [0]


def test_a_noted_drop_does_not_apply_to_another_payload_at_its_position(deploy):
    function = deploy(hangs(1), lambda lot: FailurePolicy.drop(attempts=1))
    assert function.deliver(aggregate(rows(3, bad=[0])), 1) == [TIMEOUT]
    function.seconds = hangs()
    assert function.deliver(aggregate(rows(3)))[-1] is None
    assert set(function.committed) == {0, 1, 2}
