"""The worker logs a handler's error while its attempts keep failing without an outcome."""

import asyncio
import logging
import weakref
from contextlib import ExitStack
from itertools import count, pairwise
from typing import NamedTuple

import pytest

from shardlane import FailurePolicy, Park, ParkingLot, PartialFailure
from shardlane.consumer import Position, Source, by_key, workers
from shardlane.errors import StoreUnavailable
from shardlane.parking.stores import MemoryParkingStore
from shardlane_lab.virtual_time import EPOCH_MS
from shardlane_lab.worker_trial import WorkerTrial

WARNING = "failed and will be retried"
TIMEOUT = "TimeoutError: the database did not answer"
FORMS = {
    "one worker": {},
    "several workers": {"plan": workers(4, by_key)},
    "partial failure": {"batches": {"size": 5}},
}
EACH_FORM = pytest.mark.parametrize("form", FORMS)


class FixedBackoff(NamedTuple):
    delay_s: float

    def wait_ms(self, failures, draw):
        return 1000 * self.delay_s


class Line(NamedTuple):
    at_s: float
    level: int
    text: str


class Worker(logging.Handler):
    """Runs a worker, and collects its log, the times of its failures and its committed records.

    ``write`` takes a key, and returns the duration of the call and its error, if any.
    """

    def __init__(self, write, form="one worker", **options):
        super().__init__()
        self.write, self.form = write, form
        self.lines, self.failed_s, self.committed, self.sent = [], [], [], []
        self._numbers = count()
        handler = self._handle if form in ("one worker", "several workers") else self._handle_all
        self.trial = WorkerTrial(
            handler, **{"on_failure": park(), **FORMS.get(form, {}), **options}
        )

    def emit(self, record):
        self.lines.append(Line(self.trial.now_s, record.levelno, self.format(record)))

    async def _handle(self, record):
        await self._handle_all([record])

    async def _handle_all(self, records):
        # Pop the raised error, because it would form a reference cycle with this frame.
        if errors := await self._write_all([record.partition_key for record in records]):
            raise PartialFailure(errors) if self.form == "partial failure" else errors.popitem()[1]

    async def _write_all(self, keys):
        """Return the errors by index. Only a partial failure commits the call's other records."""
        results = [self.write(key) for key in keys]
        await asyncio.sleep(max(call_s for call_s, _ in results))
        errors = {index: error for index, (_, error) in enumerate(results) if error}
        if errors:
            self.failed_s.append(self.trial.now_s)
        if not errors or self.form == "partial failure":
            self.committed += [key for index, key in enumerate(keys) if index not in errors]
        return errors

    def feed(self, seconds, *kinds):
        """Put a record with a new key for each of ``kinds``, once per second."""
        for _ in range(seconds):
            keys = [f"{kind}-key-{next(self._numbers)}" for kind in kinds]
            self.trial.put_all([("private payload", key) for key in keys])
            self.sent += keys
            self.trial.run(1)

    def find(self, *texts):
        return [line for line in self.lines if all(text in line.text for text in texts)]

    def first_warning_after_s(self, text):
        return self.find(WARNING, text)[0].at_s - self.failed_s[0]


@pytest.fixture
def start(caplog):
    caplog.set_level(logging.WARNING, "shardlane.consumer")
    logger = logging.getLogger("shardlane.consumer")
    with ExitStack() as closing:

        def start(*arguments, **options):
            worker = Worker(*arguments, **options)
            logger.addHandler(worker)
            closing.callback(logger.removeHandler, worker)
            closing.enter_context(worker.trial)
            return worker

        yield start


def park(store=None, **options):
    lot = ParkingLot(consumer="app", store=store or MemoryParkingStore())
    return FailurePolicy.park(lot, **options)


def timeout():
    return TimeoutError("the database did not answer")


def outage(call_s):
    return lambda key: (call_s, timeout())


def by_kind(key):
    """Reject bad records at once, let the tenant's calls time out, and accept the others."""
    if key.startswith("bad"):
        return 0, ValueError("unknown currency")
    return (5, timeout()) if key.startswith("tenant") else (0, None)


@EACH_FORM
@pytest.mark.parametrize("call_s", [1, 30])
@pytest.mark.parametrize("source", [Source.polling(), Source.fan_out("app")], ids=["poll", "efo"])
def test_outage_is_logged_within_15_seconds_and_every_record_is_committed_later(
    start, form, call_s, source
):
    worker = start(outage(call_s), form, source=source)
    worker.feed(35, *["order"] * 6)
    assert worker.first_warning_after_s(TIMEOUT) <= 15
    worker.write = lambda key: (0, None)
    worker.trial.run(120)
    assert sorted(worker.committed) == sorted(worker.sent)


@pytest.mark.parametrize("action", ["park", "stop", "drop"])
def test_bug_that_fails_every_record_is_logged_with_a_position_and_a_traceback(start, action):
    policy = park() if action == "park" else getattr(FailurePolicy, action)(attempts=3)
    worker = start(lambda key: (2, KeyError("amount")), on_failure=policy)
    number = worker.trial.put("private payload", "first-key")
    worker.feed(15, "order")
    first = worker.lines[0]
    heading = f"shardId-000000000000: record {number} {WARNING}: KeyError: 'amount'\nTraceback"
    assert (first.level, first.text[: len(heading)]) == (logging.WARNING, heading)
    assert "in _handle_all" in first.text
    assert not worker.find("-key") + worker.find("private")


def test_warnings_and_their_tracebacks_are_limited(start):
    worker = start(outage(0.5))
    worker.feed(80, "order", "order", "order")
    gaps_s = [b.at_s - a.at_s for a, b in pairwise(worker.find(WARNING))]
    assert len(gaps_s) >= 6
    assert min(gaps_s) >= 10
    first, second = worker.find(WARNING, "Traceback")
    assert second.at_s - first.at_s >= 60


@pytest.mark.parametrize(("delay_s", "after_s"), [(7, 14), (9, 9), (40, 40)])
def test_long_backoff_delays_the_warning_only_until_the_next_failure(start, delay_s, after_s):
    worker = start(outage(0), on_failure=FailurePolicy.stop(9, FixedBackoff(delay_s)))
    worker.feed(1, "order")
    worker.trial.run(45)
    assert worker.first_warning_after_s(TIMEOUT) == pytest.approx(after_s, abs=0.1)


def test_recent_failure_of_another_record_does_not_delay_the_warning(start):
    worker = start(outage(0), on_failure=FailurePolicy.stop(9, FixedBackoff(7.8)))
    worker.feed(1, "order")
    worker.trial.run(6.2)
    worker.feed(1, "order")
    worker.trial.run(10)
    assert worker.first_warning_after_s(TIMEOUT) == pytest.approx(7.8, abs=0.1)


def test_bulk_call_that_is_split_is_logged_when_one_record_fails_alone(start):
    worker = start(lambda key: (5, KeyError("amount")), "bulk", batches={"size": 16})
    worker.feed(1, *["order"] * 16)
    worker.trial.run(35)
    calls_of_16_8_4_2_and_1 = worker.failed_s[:5]
    assert worker.find(WARNING, "KeyError")[0].at_s == calls_of_16_8_4_2_and_1[-1]


def test_slow_bulk_call_is_logged_although_the_batch_wait_is_long(start):
    worker = start(outage(30), "partial failure", batches={"size": 2, "wait_ms": 60_000})
    worker.feed(1, "order", "order")
    worker.trial.run(35)
    assert worker.first_warning_after_s(TIMEOUT) == 0


@EACH_FORM
@pytest.mark.parametrize("others", ["bad", "bad bad bad bad", "healthy healthy healthy"])
def test_timeouts_are_logged_beside_other_records(start, form, others):
    worker = start(by_kind, form)
    worker.feed(20, *others.split(), *["tenant"] * 2)
    assert worker.first_warning_after_s(TIMEOUT) <= 15


def test_slow_call_that_rejects_bad_records_first_is_logged_with_its_timeout(start):
    worker = start(lambda key: (9, by_kind(key)[1]), "partial failure")
    worker.feed(10, "bad", "tenant")
    assert worker.find(WARNING, TIMEOUT, "Traceback") == worker.lines[:1] != []


@pytest.mark.parametrize("form", ["one worker", "partial failure"])
@pytest.mark.parametrize("message", ["unknown currency", "unknown currency in {key}"])
def test_bad_records_do_not_hide_an_error_of_the_same_class(start, form, message):
    def write(key):
        if key.startswith("bad"):
            return 0, RuntimeError(message.format(key=key))
        return 5, RuntimeError("the database is down")

    worker = start(write, form)
    worker.feed(45, "bad", "tenant")
    assert worker.find(WARNING, "the database is down")


def test_bad_records_do_not_hide_an_error_that_other_code_raises(start):
    def write(key):
        try:
            if key.startswith("bad"):
                raise RuntimeError(f"unknown currency in {key}")
            raise RuntimeError("the database is down")
        except RuntimeError as error:
            return (0 if key.startswith("bad") else 5), error

    worker = start(write)
    worker.feed(25, *["bad"] * 9, "tenant")
    assert worker.find(WARNING, "the database is down")


def test_bad_records_that_are_parked_neither_silence_nor_fill_the_warnings(start):
    def write(key):
        return (0, KeyError("amount")) if key.startswith("tenant") else by_kind(key)

    policies = {KeyError: FailurePolicy.stop(99, FixedBackoff(3)), Exception: park()}
    worker = start(write, on_failure=policies)
    worker.feed(1, "bad", "tenant")
    worker.feed(40, "bad", "healthy")
    assert len(worker.find("was parked")) >= 40
    assert worker.first_warning_after_s("KeyError") <= 15
    assert len(worker.find(WARNING)) == len(worker.find(WARNING, "KeyError")) >= 3


def test_outage_does_not_hide_a_bug(start):
    worker = start(lambda key: (1, timeout() if key.startswith("tenant") else KeyError("amount")))
    worker.feed(30, "tenant", "order")
    assert worker.find(WARNING, TIMEOUT)
    assert worker.find(WARNING, "KeyError")


def test_warnings_follow_an_error_that_changes(start):
    worker = start(outage(1))
    worker.feed(10, "order", "order")
    worker.write = lambda key: (1, PermissionError("wrong password"))
    worker.feed(35, "order", "order")
    assert ["wrong password" in line.text for line in worker.find(WARNING)[-2:]] == [True, True]


def test_warning_names_the_latest_error_of_its_record(start):
    worker = start(outage(0), on_failure=FailurePolicy.stop(99, FixedBackoff(1)))
    worker.feed(1, "order")
    worker.write = lambda key: (0, PermissionError("wrong password"))
    worker.trial.run(10)
    assert worker.first_warning_after_s("wrong password") <= 15


class ThrottledStore(MemoryParkingStore):
    def park_first(self, *arguments, **options):
        raise StoreUnavailable("throttled")


def test_error_is_logged_while_the_parking_table_rejects_the_record(start):
    worker = start(by_kind, on_failure=park(ThrottledStore(), attempts=1))
    worker.feed(1, "bad")
    worker.trial.run(20)
    assert worker.find("is waiting for the parking table")
    assert worker.first_warning_after_s("unknown currency") <= 15


def test_warning_has_only_the_reason_of_a_park(start):
    def write(key):
        error = Park("not a number")
        error.__cause__ = ValueError("private payload")
        return 0, error

    worker = start(write, on_failure=park(ThrottledStore()))
    worker.feed(1, "bad")
    worker.trial.run(20)
    assert worker.find(WARNING)[0].text.endswith(f"{WARNING}: Park: not a number")


@pytest.mark.parametrize("form", ["one worker", "partial failure"])
def test_warning_omits_the_message_if_asked(start, form):
    worker = start(outage(2), form, error_messages=False)
    worker.feed(15, *["order"] * 3)
    assert worker.find(f"{WARNING}: TimeoutError\nTraceback")
    assert not worker.find("did not answer")


def test_outcome_keeps_its_traceback_after_a_warning(start):
    worker = start(outage(5))
    worker.feed(1, "order")
    worker.trial.run(20)
    warning, outcome = worker.lines
    assert worker.find(WARNING, "Traceback") == [warning]
    assert worker.find("was parked with its key after 3 attempts", "Traceback") == [outcome]


@pytest.mark.parametrize("attempts", [1, 3])
def test_record_that_blocks_its_key_has_had_its_outcome(start, attempts):
    policies = {KeyError: FailurePolicy.stop(999), Exception: FailurePolicy.stop(attempts)}
    worker = start(outage(0), on_failure=policies)
    worker.feed(1, "order")
    worker.trial.run(20)
    worker.write = lambda key: (0, KeyError("amount") if "order" in key else ValueError())
    worker.feed(1, "bad")
    worker.trial.run(20)
    assert worker.lines == worker.find("blocks its key")
    assert len(worker.lines) == 2


def test_record_of_a_repeated_bulk_call_is_logged_when_it_fails_alone(start):
    """The record is listed as held because of the bulk call, but never logged as blocking."""
    worker = start(outage(0), "bulk", batches={"size": 2}, on_failure=FailurePolicy.stop())
    worker.feed(1, "bad", "healthy")
    worker.write = by_kind
    worker.trial.run(20)
    assert worker.committed == ["healthy-key-1"]
    assert worker.find(WARNING, "unknown currency")


LONG_WAIT = {"batches": {"size": 100, "wait_ms": 60_000}}
QUIET_FORMS = pytest.mark.parametrize(
    ("form", "options"),
    [("one worker", {}), ("bulk", LONG_WAIT), ("partial failure", LONG_WAIT)],
    ids=["one worker", "bulk", "partial failure"],
)


@QUIET_FORMS
@pytest.mark.parametrize("error", [ValueError, ConnectionError])
def test_bad_record_that_is_parked_soon_logs_no_warning(start, form, options, error):
    worker = start(lambda key: (0.05, error() if "bad" in key else None), form, **options)
    worker.trial.put("private payload", "bad")
    worker.feed(1, *["healthy"] * (error is ValueError))
    worker.trial.run(70)
    assert worker.find("was parked with its key")
    assert not worker.find(WARNING)


@QUIET_FORMS
@pytest.mark.parametrize("delay_s", [0.1, 20])
def test_quick_error_that_a_retry_ends_logs_no_warning(start, form, options, delay_s):
    errors = [ValueError()]
    worker = start(
        lambda key: (0.05, errors.pop() if errors else None),
        form,
        on_failure=park(backoff=FixedBackoff(delay_s)),
        **options,
    )
    worker.feed(1, "order")
    worker.trial.run(90)
    assert worker.committed == worker.sent
    assert worker.lines == worker.find("succeeded on a retry") != []


def test_quick_errors_early_and_late_in_a_long_batch_log_no_warning(start):
    results = [(0, ValueError()), *[(1, None)] * 22, (0, ValueError()), (0, None)]
    worker = start(lambda key: results.pop(0), "bulk", batches={"size": 50, "unique_keys": True})
    worker.trial.put_all([("private payload", key) for key in ["other", *["key"] * 21]])
    worker.trial.settle()
    assert worker.lines == worker.find("succeeded on a retry") != []


def test_bad_record_in_a_long_call_that_accepts_others_logs_no_warning(start):
    worker = start(lambda key: by_kind(key) if "bad" in key else (10, None), "partial failure")
    worker.feed(1, "bad", "healthy")
    worker.trial.run(20)
    assert worker.lines == worker.find("was parked with its key") != []


def test_bad_key_logs_no_warning_after_a_long_batch_wait(start):
    worker = start(by_kind, "bulk", key=lambda record: record.json()["id"], **LONG_WAIT)
    worker.feed(1, "order")
    worker.trial.run(70)
    assert worker.lines == worker.find("was parked with its key") != []


class Keys:
    """A key function whose results live as long as the worker keeps their records."""

    class Key(str):
        """Unlike ``str``, a subclass supports weak references."""

    def __init__(self):
        self._references = []

    def __call__(self, record):
        key = self.Key(record.partition_key)
        self._references.append(weakref.ref(key))
        return key

    def count_kept(self, kind):
        keys = [reference() for reference in self._references]
        return sum(key is not None and key.startswith(kind) for key in keys)


@pytest.mark.usefixtures("without_collector")
@pytest.mark.parametrize("attempts", [1, 99], ids=["blocking", "retried"])
@pytest.mark.parametrize("end", ["success", "seek"])
def test_finished_record_is_freed_by_the_next_report(start, attempts, end):
    keys, policy = Keys(), FailurePolicy.stop(attempts, FixedBackoff(0.5))
    worker = start(outage(0), plan=workers(1, keys), on_failure=policy)
    trial = worker.trial
    worker.feed(3, "order")
    assert keys.count_kept("order") == 3
    if end == "seek":
        trial.do(trial.subscription.seek(Position.timestamp(int(EPOCH_MS + 1000 * trial.now_s))))
    worker.write = by_kind
    worker.feed(3, "healthy")  # An idle worker would still refer to its last record.
    trial.run(60)
    assert keys.count_kept("order") == 0


@pytest.mark.usefixtures("without_collector")
def test_finished_records_do_not_accumulate_between_reports(start):
    keys, policy = Keys(), FailurePolicy.drop(attempts=2)
    worker = start(by_kind, plan=workers(1, keys), on_failure=policy)
    worker.feed(20, "bad", "healthy")
    assert len(worker.find("was dropped")) >= 19
    assert keys.count_kept("bad") <= 3
