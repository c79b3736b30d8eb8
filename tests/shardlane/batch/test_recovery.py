"""Consecutive deliveries in Lambda, where a timeout ends the process. Time is virtual."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import Drop, FailurePolicy, KeyedBatchProcessor, Outage, ParkingLot
from shardlane.errors import HandlerTimeout, StoreUnavailable
from shardlane.parking.redrive import redrive_event
from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.histories.sandbox import Sandbox
from tests.shardlane.parking.hooked_store import hooked
from tests.support.entries import reported
from tests.support.packed import packed
from tests.support.parking_function import event_from

HANG = 100
TIMEOUT = "timeout"


def drop(lot):
    return FailurePolicy.drop()


class Function:
    """Has a timeout of 30 s, and commits its rows after the batch. ``seconds`` maps a payload to
    the duration of its call."""

    def __init__(self, threads, seconds, policy=FailurePolicy.park, init_s=0, **settings):
        self.threads, self.seconds, self.init_s, self.settings = threads, seconds, init_s, settings
        self.store, self.requests, self.committed = MemoryParkingStore(), [], []
        self.before_request, self.before_delivery = self.requests.append, lambda: None
        store = hooked(self.store, self.request)
        self.policy = policy(ParkingLot(consumer="orders", store=store))
        self.now_s, self.process, self.dropped = 0.0, None, 0

    def request(self, name):
        self.before_request(name)

    def deliver(self, pairs, deliveries=11):
        """Return how each delivery ended: with the reported position, None or a timeout."""
        start, ends = 0, []
        while start is not None and len(ends) < deliveries:
            self.before_delivery()
            ends.append(self.invoke(event_from(pairs[start:], start)))
            start = start if ends[-1] == TIMEOUT else ends[-1]
        return ends

    def invoke(self, event):
        init_s = self.init_s if self.process and self.process.closed else 0
        if self.process is None or self.process.closed:
            self.process = Sandbox(lambda: self.now_s, 30)
            self.processor = KeyedBatchProcessor(
                on_failure=self.policy, clock=self.process, draw=lambda: 0.3, **self.settings
            )
            self.processor._runner.loop = self.process.loop
            self.processor._runner.watch = self.process.watch

        def run():
            self.process.sleep_s(init_s)
            left = self.process.get_remaining_time_in_millis
            context = SimpleNamespace(get_remaining_time_in_millis=left)
            return self.processor.entrypoint(self.function)(event, context)

        try:
            return reported(self.process.run(self.threads, run))
        except SystemExit:
            return TIMEOUT
        finally:
            self.now_s = min(self.process.monotonic_s(), self.now_s + 30) + 1

    def function(self, event, context):
        rows = []

        def write(argument):
            new = [each.json() for each in (argument if type(argument) is list else [argument])]
            self.process.sleep_s(max(map(self.seconds, new)))
            if min(new) < 0:
                raise ValueError("bad row")
            rows.extend(new)

        response = process_partial_response(event, write, self.processor, context)
        self.committed += rows
        self.dropped += self.processor.outcome.dropped
        return response

    def parked(self):
        keys = self.store.keys("orders")
        return {key.key: self.store.parked("orders", key.key_hash) for key in keys}


@pytest.fixture
def deploy(monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_LAMBDA_RUNTIME_API", "unused")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    functions = []
    with ThreadPoolExecutor(1) as threads:

        def create(*args, **settings):
            functions.append(Function(threads, *args, **settings))
            return functions[-1]

        yield create
        for each in functions:
            each.process.close(threads)


def rows(count, bad=()):
    return [(f"k{n}", -1 if n in bad else n) for n in range(count)]


def aggregate(pairs):
    return [("outer", packed([(key, b"%d" % n) for key, n in pairs]))]


def hangs(*numbers):
    return lambda n: HANG if n in numbers else 0.01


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


def test_an_aggregate_that_needs_the_margin_gets_it(deploy):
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
