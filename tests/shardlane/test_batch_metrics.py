from __future__ import annotations

import copy
import json
import multiprocessing
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot, Record, telemetry
from shardlane.errors import StoreUnavailable
from shardlane.parking.stores import MemoryParkingStore
from shardlane.telemetry import MIN_PUBLISH_INTERVAL_S, BatchMetrics
from tests.support.entries import entry
from tests.support.stepped_clock import SteppedClock


def handle(record: Record) -> None:
    if record.partition_key == "poison":
        raise ValueError("the payload 4711 is no order")


class Consumer:
    """A test consumer with a processor, which collects the processor's CloudWatch metric lines."""

    def __init__(self, policy: FailurePolicy) -> None:
        self.clock = SteppedClock()
        self.lines: list[dict[str, Any]] = []
        self.processor = KeyedBatchProcessor(on_failure=policy, clock=self.clock, draw=lambda: 0.5)
        self.processor.metrics = BatchMetrics("billing", write=self._take)

    def _take(self, line: str) -> None:
        self.lines.append(json.loads(line))

    def __call__(self, *keys: str) -> None:
        process_partial_response(
            event={"Records": [entry(place, key) for place, key in enumerate(keys)]},
            record_handler=handle,
            processor=self.processor,
        )


def parking(store: MemoryParkingStore) -> FailurePolicy:
    return FailurePolicy.park(ParkingLot(consumer="billing", store=store), attempts=2)


def test_metrics_count_failed_retried_parked_and_dropped_records() -> None:
    consumer = Consumer(parking(MemoryParkingStore()))
    consumer("a", "poison", "poison", "b")
    (line,) = consumer.lines
    names = ("FailedRecords", "RetriedRecords", "ParkedRecords", "DroppedRecords", "ParkedKeys")
    assert [line[name] for name in names] == [1, 1, 2, 0, 1]


def test_a_key_that_an_earlier_invocation_parked_is_reported_with_its_age() -> None:
    consumer = Consumer(parking(MemoryParkingStore()))
    consumer("poison")
    consumer.clock.now_s += 90
    consumer("a")
    first, second = consumer.lines
    assert (first["ParkedKeys"], first["OldestParkedKeyAge"]) == (1, 0)
    assert (second["ParkedKeys"], second["OldestParkedKeyAge"]) == (1, pytest.approx(90, abs=2))


def test_a_line_declares_its_namespace_dimensions_and_units() -> None:
    consumer = Consumer(parking(MemoryParkingStore()))
    consumer("a")
    (line,) = consumer.lines
    (directive,) = line["_aws"]["CloudWatchMetrics"]
    assert (directive["Namespace"], directive["Dimensions"]) == ("Shardlane", [["consumer"]])
    assert line["consumer"] == "billing"
    units = {each["Name"]: each["Unit"] for each in directive["Metrics"]}
    assert units == {
        "ReceivedRecords": "Count",
        "FailedRecords": "Count",
        "RetriedRecords": "Count",
        "ParkedRecords": "Count",
        "DroppedRecords": "Count",
        "ParkedKeys": "Count",
        "OldestParkedKeyAge": "Seconds",
    }
    assert set(units) | {"_aws", "consumer", "level", "timestamp"} == set(line)


def test_metrics_contain_neither_keys_nor_payloads() -> None:
    consumer = Consumer(parking(MemoryParkingStore()))
    consumer("poison")
    text = json.dumps(consumer.lines)
    assert "poison" not in text
    assert "4711" not in text


def test_healthy_batches_publish_periodically_and_failures_immediately() -> None:
    consumer = Consumer(parking(MemoryParkingStore()))
    consumer("a")
    consumer("b")
    assert len(consumer.lines) == 1
    consumer("poison")
    assert len(consumer.lines) == 2
    consumer.clock.now_s += MIN_PUBLISH_INTERVAL_S
    consumer("c")
    assert len(consumer.lines) == 3


def test_received_records_of_healthy_batches_are_added_to_the_next_line():
    consumer = Consumer(parking(MemoryParkingStore()))
    for keys in ("a", "bc", "def", ["poison"], "gh"):
        consumer(*keys)
    consumer.clock.now_s += MIN_PUBLISH_INTERVAL_S
    consumer("i")
    assert [line["ReceivedRecords"] for line in consumer.lines] == [1, 6, 3]


def outcome_of(*keys):
    consumer = Consumer(FailurePolicy.stop())
    consumer(*keys)
    return consumer.processor.outcome


def test_threads_that_share_a_publisher_count_each_record_once(monkeypatch):
    outcome, lines = outcome_of("a"), []
    metrics = BatchMetrics("billing", write=lines.append)
    metrics.tell(outcome, wall_ms=0, now_s=0)
    lock, waiting_or_done = telemetry._counter_lock, threading.Event()

    class ObservedLock:
        def __enter__(self):
            if not lock.acquire(blocking=False):
                waiting_or_done.set()
                lock.acquire()

        def __exit__(self, *_):
            lock.release()

    class PreemptedCount(int):
        def __radd__(self, total):
            """Runs another thread after the total was read, and before it is written."""
            other = pool.submit(metrics.tell, outcome, wall_ms=0, now_s=0)
            other.add_done_callback(lambda _: waiting_or_done.set())
            assert waiting_or_done.wait(60)
            return total + int(self)

    monkeypatch.setattr(telemetry, "_counter_lock", ObservedLock())
    with ThreadPoolExecutor(1) as pool:
        metrics.tell(outcome._replace(received=PreemptedCount(10)), wall_ms=0, now_s=0)
    metrics.tell(outcome, wall_ms=0, now_s=MIN_PUBLISH_INTERVAL_S)
    assert [json.loads(line)["ReceivedRecords"] for line in lines] == [1, 12]


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_child_that_is_forked_while_another_thread_counts_publishes_metrics(tmp_path):
    outcome, counting, forked = outcome_of("a"), threading.Event(), threading.Event()

    class PreemptedCount(int):
        def __radd__(self, total):
            counting.set()
            assert forked.wait(60)
            return total + int(self)

    def publish(name, received):
        metrics = BatchMetrics("billing", write=(tmp_path / name).write_text)
        metrics.tell(outcome._replace(received=received), wall_ms=0, now_s=0)

    child = multiprocessing.get_context("fork").Process(target=publish, args=("child", 2))
    thread = threading.Thread(target=publish, args=("parent", PreemptedCount(3)))
    thread.start()
    assert counting.wait(60)
    child.start()
    forked.set()
    thread.join(60)
    child.join(60)
    child.kill()
    child.join()
    counts = {x.name: json.loads(x.read_text())["ReceivedRecords"] for x in tmp_path.iterdir()}
    assert counts == {"child": 2, "parent": 3}


def test_received_records_includes_unsettled_records():
    consumer = Consumer(FailurePolicy.stop())
    consumer("a", "poison", "poison")
    assert consumer.processor.outcome.unsettled == 2
    assert [line["ReceivedRecords"] for line in consumer.lines] == [3]


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))])
def test_a_copy_of_the_publisher_publishes_metrics(capsys, clone):
    clone(BatchMetrics("billing")).tell(outcome_of("a", "b"), wall_ms=0, now_s=0)
    assert json.loads(capsys.readouterr().out)["ReceivedRecords"] == 2


def test_a_subclass_can_hold_its_own_lock_while_it_publishes():
    lines = []

    class Serialized(BatchMetrics):
        def __init__(self):
            super().__init__("billing", write=lines.append)
            self._lock = threading.Lock()

        def publish(self):
            with self._lock:
                self.tell(outcome_of("a"), wall_ms=0, now_s=0)

    thread = threading.Thread(target=Serialized().publish, daemon=True)
    thread.start()
    thread.join(60)
    assert [json.loads(line)["ReceivedRecords"] for line in lines] == [1]


def test_a_new_count_is_published_by_every_batch(monkeypatch):
    values = telemetry._build_metric_values
    monkeypatch.setattr(
        telemetry,
        "_build_metric_values",
        lambda outcome, wall_ms: values(outcome, wall_ms) | {"HandledRecords": outcome.handled},
    )
    consumer = Consumer(parking(MemoryParkingStore()))
    for _ in range(10):
        consumer("a", "b")
    assert sum(line["HandledRecords"] for line in consumer.lines) == 20


def test_a_parked_key_does_not_make_every_healthy_batch_publish():
    consumer = Consumer(parking(MemoryParkingStore()))
    consumer("poison")
    for _ in range(10):
        consumer.clock.now_s += MIN_PUBLISH_INTERVAL_S / 20
        consumer("a")
    assert len(consumer.lines) == 1


def test_an_unreadable_lot_is_not_reported_as_empty(monkeypatch: pytest.MonkeyPatch) -> None:
    store = MemoryParkingStore()

    def keys(*args, **kwargs) -> list[Any]:
        raise StoreUnavailable("down")

    monkeypatch.setattr(store, "keys", keys)
    consumer = Consumer(parking(store))
    consumer("a")
    (line,) = consumer.lines
    assert "ParkedKeys" not in line


def test_only_a_processor_that_parks_publishes_metrics_by_default(
    capsys: pytest.CaptureFixture[str],
) -> None:
    for policy in (FailurePolicy.stop(), parking(MemoryParkingStore())):
        processor = KeyedBatchProcessor(on_failure=policy)
        process_partial_response(
            event={"Records": [entry(0, "a")]}, record_handler=handle, processor=processor
        )
    (line,) = capsys.readouterr().out.splitlines()
    assert json.loads(line)["consumer"] == "billing"


def test_both_dimension_sets_are_published_in_lambda(monkeypatch):
    monkeypatch.setenv("AWS_LAMBDA_FUNCTION_NAME", "billing-prod")
    consumer = Consumer(FailurePolicy.stop())
    consumer("a")
    (directive,) = consumer.lines[0]["_aws"]["CloudWatchMetrics"]
    assert directive["Dimensions"] == [["consumer", "function"], ["consumer"]]
    assert consumer.lines[0]["function"] == "billing-prod"


@pytest.mark.parametrize(
    ("configured", "level"), [("", "INFO"), ("DEBUG", "INFO"), ("WARN", "WARN"), ("FATAL", "FATAL")]
)
def test_metrics_pass_the_application_log_level(monkeypatch, capsys, configured, level):
    monkeypatch.setenv("AWS_LAMBDA_LOG_LEVEL", configured)
    BatchMetrics("billing").write({"ParkedKeys": 1}, 1_700_000_000_250)
    line = json.loads(capsys.readouterr().out)
    assert (line["level"], line["timestamp"]) == (level, "2023-11-14T22:13:20.250Z")


def test_every_latency_is_published_with_at_most_100_per_line(capsys):
    BatchMetrics("billing", namespace="Shop").write_latencies(range(-1, 249), 0)
    lines = [json.loads(each) for each in capsys.readouterr().out.splitlines()]
    values = [each["ArrivalToHandlerLatency"] for each in lines]
    assert values == [[0, *range(99)], [*range(99, 199)], [*range(199, 249)]]
    (directive,) = lines[0]["_aws"]["CloudWatchMetrics"]
    assert (directive["Namespace"], directive["Metrics"][0]["Unit"]) == ("Shop", "Milliseconds")


def test_the_log_keeps_the_outage_field(caplog):
    Consumer(FailurePolicy.stop())("poison")
    assert caplog.records[0].shardlane["outage"] is False
