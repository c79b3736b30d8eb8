"""A function that calls the processor more than once in an invocation."""

from functools import partial

import pytest

from shardlane import FailurePolicy, KeyedBatchProcessor, ShardlaneError
from tests.shardlane.batch.chunks import in_chunks, merged
from tests.shardlane.batch.function import HANG, drop, hangs, rows
from tests.support.delivery import TIMEOUT
from tests.support.parking_function import event_from

decorated_or_not = pytest.mark.parametrize("is_decorated", [True, False])


def stop(lot):
    return FailurePolicy.stop()


def with_audit(function, *, first=False):
    """Pass every batch to a second handler, which is quick and never fails."""

    def audit(event, context):
        function.processor(event["Records"], lambda record: None, context).process()
        return function.processor.response()

    steps = [audit, function.function] if first else [function.function, audit]
    function.function = lambda event, context: merged(step(event, context) for step in steps)
    return function


def test_a_chunk_does_not_overtake_an_unsettled_record_of_its_key(deploy):
    function = in_chunks(deploy(hangs(), stop), 2)
    assert function.deliver([("a", -1), ("b", 1), ("c", 2), ("b", 3), ("a", 4)], 1) == [0]
    assert function.committed == [2]


def test_a_key_continues_after_the_function_has_retried_its_chunk(deploy):
    errors = [ConnectionError()]

    def fails_once(n):
        if errors:
            raise errors.pop()
        return 0

    def with_retry(write, event, context):
        response = write(event, context)
        return write(event, context) if response["batchItemFailures"] else response

    def write(event, context):
        function.processor(event["Records"], fails_once, context).process()
        return function.processor.response()

    function = deploy(None, stop)
    function.function = partial(with_retry, write)
    assert in_chunks(function, 2).deliver([("a", n) for n in range(4)]) == [None]


@decorated_or_not
@pytest.mark.parametrize("hung", [3, 4, 5])
def test_the_chunks_before_a_hang_are_acknowledged(deploy, hung, is_decorated):
    function = in_chunks(deploy(hangs(hung), stop), 3, is_decorated)
    assert function.deliver(rows(9), 3) == [TIMEOUT, hung, TIMEOUT]


@decorated_or_not
@pytest.mark.parametrize("size", [1, 3])
def test_a_long_batch_in_chunks_never_times_out(deploy, size, is_decorated):
    function = in_chunks(deploy(lambda n: 7), size, is_decorated)
    assert (function.deliver(rows(9)), function.committed) == ([3, 6, None], list(range(9)))


@decorated_or_not
def test_the_drop_limit_covers_all_chunks_of_a_delivery(deploy, is_decorated):
    function = in_chunks(deploy(hangs(), drop), 5, is_decorated)
    function.deliver(rows(100, bad=range(100)), 1)
    assert 5 <= function.dropped <= 30


def test_a_slow_handler_does_not_hold_back_a_quick_one(deploy):
    function = with_audit(deploy(lambda n: 13 if n == 9 else 0))
    assert function.deliver(rows(10)) == [None]


def test_a_second_handler_gets_as_far_as_the_first(deploy):
    assert with_audit(deploy(lambda n: 5)).deliver(rows(10)) == [5, None]
    assert with_audit(deploy(hangs(20))).deliver(rows(30)) == [TIMEOUT, 20, TIMEOUT, 21, None]


def test_another_handlers_success_does_not_end_an_outage(deploy):
    function = with_audit(deploy(lambda n: HANG * (function.now_s < 200), drop), first=True)
    assert function.deliver([("a", 0), ("a", 1)], 20)[-1] is None
    assert (function.committed, function.dropped) == ([0, 1], 0)


@pytest.mark.parametrize(("stream", "dropped"), [("order-events", 1), ("clicks", 0)])
def test_only_a_success_on_the_same_stream_allows_dropping_a_hang(deploy, stream, dropped):
    function, other = deploy(hangs(0), drop), event_from([("b", 50)], 50)
    (entry,) = other["Records"]
    entry["eventSourceARN"] = entry["eventSourceARN"].replace("order-events", stream)
    function.before_delivery = partial(function.invoke, other)
    function.deliver(rows(1))
    assert function.dropped == dropped


def test_a_later_record_does_not_block_an_earlier_one_that_is_passed_after_it(deploy):
    function = deploy(hangs(), stop)
    write = function.function
    function.function = lambda event, context: merged(
        write({"Records": [entry]}, context) for entry in reversed(event["Records"])
    )
    assert function.deliver([("a", 0), ("a", -1)], 1) == [1]


def test_a_second_processor_starts_the_first_record_after_a_slow_call(deploy):
    function = deploy(lambda n: 13)

    def both(event, context, write=function.function):
        response, audit = write(event, context), KeyedBatchProcessor(clock=function.process)
        audit(event["Records"], lambda record: None, context).process()
        return merged([response, audit.response()])

    function.function = both
    assert function.deliver(rows(1)) == [None]


def test_chunks_of_a_function_with_its_own_response_finish_in_the_next_delivery(deploy):
    function = in_chunks(deploy(lambda n: 13 if n == 0 else 1), 2)

    def own_response(event, context, write=function.function):
        write(event, context)
        return {"batchItemFailures": []}

    function.function = own_response
    with pytest.raises(ShardlaneError, match="not processed"):
        function.deliver(rows(6))
    assert function.deliver(rows(6)) == [None]
