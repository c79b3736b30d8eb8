"""A batch redrives the due keys behind which it parks records."""

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy
from shardlane.parking.redrive import redrive_event
from tests.support.entries import Context
from tests.support.parking_function import Deployment, event_from


class Shop:
    """Parks the key ``bad``. No scheduled redrive runs."""

    def __init__(self, has_entrypoint=True, **settings):
        self.deployment = deployment = Deployment(**settings)
        self.error, self.call_s, self.written, self._sent = KeyError, 0, [], 0

        def function(event, context):
            return process_partial_response(event, self._handle, deployment.processor, context)

        self.function = deployment.processor.entrypoint(function) if has_entrypoint else function
        self.send(after_s=0)

    def _handle(self, record):
        self.deployment.clock.now_s += self.call_s
        if self.error:
            raise self.error("rejected")
        self.written.append(record.json())

    def send(self, after_s):
        """Deliver the key's next record, and return how long the invocation took."""
        clock, event = self.deployment.clock, event_from([("bad", self._sent)], self._sent)
        clock.now_s += after_s
        began_s, self._sent = clock.now_s, self._sent + 1
        assert self.function(event, Context()) == {"batchItemFailures": []}
        return clock.now_s - began_s


def test_a_due_key_is_redriven_ten_seconds_after_it_was_parked():
    shop = Shop()
    shop.error = None
    shop.send(after_s=5)
    assert shop.written == []
    shop.send(after_s=6)
    shop.send(after_s=1)
    assert (shop.written, shop.deployment.parked()) == ([0, 1, 2, 3], {})


def test_a_failed_attempt_neither_postpones_the_schedule_nor_repeats_in_every_batch():
    shop = Shop()
    shop.send(after_s=20)
    shop.error = None
    shop.send(after_s=20)
    assert shop.written == []
    shop.function(redrive_event(), Context())
    assert shop.written == [0, 1, 2]


def test_a_due_key_is_left_to_the_schedule_without_entrypoint():
    shop = Shop(has_entrypoint=False)
    shop.error = None
    shop.send(after_s=20)
    assert (shop.written, shop.deployment.parked()) == ([], {"bad": 2})


def test_batches_do_not_let_a_broken_handler_drop_parked_records():
    def policy(lot):
        return {KeyError: FailurePolicy.park(lot, attempts=1), Exception: FailurePolicy.drop()}

    shop = Shop(policy=policy)
    shop.error = AttributeError
    shop.send(after_s=20)
    assert shop.deployment.parked() == {"bad": 2}


@pytest.mark.parametrize("call_s", [2, 10])
def test_a_key_that_fails_slowly_rarely_delays_the_stream(call_s):
    shop = Shop()
    shop.error, shop.call_s = TimeoutError, call_s
    delays_s = [shop.send(after_s=10) for _ in range(120)]
    assert 0 < sum(delays_s) <= (1_200 + sum(delays_s)) / 20 + call_s


def test_a_slow_failure_does_not_repeat_in_every_batch_while_another_key_drains():
    deployment, slow_calls = Deployment(), []
    clock, fixed_s = deployment.clock, deployment.clock.now_s + 15

    def handler(record):
        if clock.now_s > fixed_s and record.partition_key == "slow":
            slow_calls.append(record)
            clock.now_s += 31
        if clock.now_s < fixed_s or record.partition_key == "slow":
            raise KeyError("rejected")

    function, pairs = deployment.function(handler), [("busy", 0), ("slow", 0)]
    function(event_from(pairs[:1] * 50 + pairs), Context(300_000))
    clock.now_s += 20
    for number in range(10):
        function(event_from(pairs, 100 + 2 * number), Context(300_000))
    assert len(slow_calls) == 1


class Killed(BaseException):
    """Stands for the end of the process."""


@pytest.mark.parametrize(("call_s", "max_repeats"), [(0, 5), (30, 1)], ids=["crash", "timeout"])
@pytest.mark.parametrize("is_warm", [False, True], ids=["cold", "warm"])
def test_due_keys_that_end_the_process_do_not_block_the_stream(
    monkeypatch, call_s, max_repeats, is_warm
):
    monkeypatch.setenv("AWS_LAMBDA_RUNTIME_API", "127.0.0.1:1")
    first, keys = Deployment(), [(f"key-{number}", 0) for number in range(20)]
    store, clock = first.store, first.clock

    def handler(record):
        if record.partition_key == "healthy":
            return
        if not clock.now_s > deployed_s:
            raise KeyError("rejected")
        clock.now_s += call_s
        raise Killed

    deployed_s, function = clock.now_s + 15, first.function(handler)
    function(event_from(keys), Context(30_000))
    clock.now_s += 20
    repeats = []
    for number in range(1, 6):
        repeats.append(0)
        while True:
            try:
                function(event_from(keys, number * len(keys)), Context(30_000))
                break
            except Killed:
                repeats[-1] += 1
                function = Deployment(store, clock=clock).function(handler)
                if is_warm:  # Another shard's batch reaches the new process first.
                    function(event_from([("healthy", 0)]), Context(30_000))
    assert (max(repeats), sum(repeats)) == (1, max_repeats)
    assert first.parked() == {key: 6 for key, _ in keys}
