"""Evaluates the synthesized `mostly-parked` alarms over the metrics that consumers publish."""

from contextlib import contextmanager

import pytest
from aws_cdk import App, Stack
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import Drop, FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.consumer import EmbeddedMetricStats, Source
from shardlane.parking.stores import MemoryParkingStore
from shardlane_lab.aws.cloudwatch import embedded_data
from shardlane_lab.aws.trial import FUNCTION, MAPPING_UUID, STREAM, MappingTrial, split_options
from shardlane_lab.virtual_time import EPOCH_MS
from shardlane_lab.worker_trial import WorkerTrial
from stacks.constructs.alarms import AlarmProps, ConsumerAlarms, WorkerAlarms
from stacks.constructs.metrics import Watched
from tests.stacks.metric_math import firing_minutes
from tests.support.packed import packed
from tests.support.stepped_clock import SteppedClock

MAPPINGS = ("standard", "efo")
every_consumer = pytest.mark.parametrize("kind", [*MAPPINGS, "worker", "efo-worker"])
both_mappings = pytest.mark.parametrize("kind", MAPPINGS)


@pytest.fixture(scope="module")
def alarms(tmp_path_factory):
    app = App(outdir=str(tmp_path_factory.mktemp("assembly")))
    stack = Stack(app, "shop")
    watched = Watched(
        function_name=FUNCTION, mapping_id=MAPPING_UUID, consumer="billing", stream_name=STREAM
    )
    ConsumerAlarms(stack, "Function", watched, AlarmProps())
    ConsumerAlarms(stack, "Second", watched, AlarmProps(), name="second", mapping_only=True)
    WorkerAlarms(stack, "Worker", stream_name=STREAM, application="billing", props=AlarmProps())
    resources = app.synth().stacks[0].template["Resources"].values()
    return {each["Properties"]["AlarmName"]: each["Properties"] for each in resources}


@pytest.fixture(autouse=True)
def in_lambda(monkeypatch):
    monkeypatch.setenv("AWS_LAMBDA_FUNCTION_NAME", FUNCTION)


def keys(**counts):
    """Returns distinct keys whose names start with `good`, `bad` or `skipped`."""
    return [f"{name}-{number}" for name, count in counts.items() for number in range(count)]


class Consumer:
    """Runs a consumer in virtual time. Its `bad` keys fail until it is repaired."""

    def __init__(self, kind, *, parks=True, **options):
        self.kind, self.options = kind, options
        lot = ParkingLot(consumer="billing", store=MemoryParkingStore())
        park = FailurePolicy.park(lot, attempts=1)
        self.policy = park if parks else {KeyError: FailurePolicy.stop(), Exception: park}
        self.data, self.sent, self.stored = [], {}, {}
        self.is_repaired, self.minutes = False, 0

    def handle(self, record):
        key = record.partition_key
        if key.startswith("skipped"):
            raise Drop("another application handles it")
        if key.startswith("bad") and not self.is_repaired:
            raise KeyError("cents")
        self.stored.setdefault(key, []).append(record.data)

    def publish(self, line):
        self.data += embedded_data(line)

    @contextmanager
    def _start_function(self):
        clock = SteppedClock()
        clock.wall_ms = lambda: EPOCH_MS + clock.now_s * 1000
        processor = KeyedBatchProcessor(on_failure=self.policy, clock=clock)
        processor.metrics.write_line = self.publish
        function = processor.entrypoint(
            lambda event, context: process_partial_response(event, self.handle, processor, context)
        )

        def invoke(event, context):
            clock.now_s = trial.now_s
            return function(event, context)

        options = {"source": self.kind, "redrives": True, "timeout_s": 30} | self.options
        with MappingTrial(invoke, *split_options(None, options)) as trial:
            yield trial
        self.data += trial.metrics

    def _start_worker(self):
        return WorkerTrial(
            self.handle,
            on_failure=self.policy,
            report_to=EmbeddedMetricStats(STREAM, "billing", write=self.publish),
            source=Source.fan_out("billing") if self.kind == "efo-worker" else Source.polling(),
        )

    def run(self, minute_keys, minutes=6, *, aggregated=False, repaired_after=None):
        """Sends a record for each of the keys in every minute, after a minute to start."""
        self.minutes = minutes
        with self._start_function() if self.kind in MAPPINGS else self._start_worker() as trial:
            trial.run(65 - trial.now_s)
            for minute in range(minutes):
                self.is_repaired |= minute == repaired_after
                records = [(key, f"{minute}.{at}".encode()) for at, key in enumerate(minute_keys)]
                for key, data in records:
                    self.sent.setdefault(key, []).append(data)
                for key, data in [("aggregate", packed(records))] if aggregated else records:
                    trial.put(data, key)
                trial.run(60)
        return self

    def total(self, name):
        return sum(each.value for each in self.data if each.name == name)

    def firing(self, alarms):
        alarm = alarms[f"shop-{'billing' if self.kind in MAPPINGS else 'worker'}-mostly-parked"]
        return firing_minutes(alarm, self.data, EPOCH_MS + 60_000, self.minutes)


@every_consumer
@pytest.mark.parametrize("aggregated", [False, True])
@pytest.mark.parametrize(
    "traffic",
    [keys(bad=10), keys(bad=2), keys(good=9, bad=10), keys(bad=1) * 5],
    ids=["every key", "two keys", "just over half", "the only key"],
)
def test_alarm_fires_within_minutes_if_most_records_are_parked(alarms, kind, traffic, aggregated):
    firing = Consumer(kind).run(traffic, aggregated=aggregated).firing(alarms)
    # A worker reports once a minute, with the number of keys that its last redrive found.
    assert firing[0] in ((3,) if kind in MAPPINGS else (4, 5))
    assert firing[-1] == 6


@every_consumer
@pytest.mark.parametrize(
    ("traffic", "aggregated"),
    [
        pytest.param([], False, id="idle"),
        pytest.param(keys(good=10), False, id="healthy"),
        pytest.param(keys(good=5, bad=5), False, id="half"),
        pytest.param(keys(good=38, bad=2), True, id="two keys in each aggregate"),
        pytest.param(keys(bad=1) * 4, False, id="one key on a quiet stream"),
        pytest.param(keys(good=1) + keys(bad=1) * 9, False, id="one busy key"),
        pytest.param(keys(good=1, skipped=8, bad=2), False, id="skipped records"),
    ],
)
def test_alarm_ignores_a_few_parked_keys(alarms, kind, traffic, aggregated):
    consumer = Consumer(kind).run(traffic, aggregated=aggregated)
    assert consumer.firing(alarms) == []
    assert consumer.stored == {key: sent for key, sent in consumer.sent.items() if "good" in key}
    assert bool(consumer.total("ParkedKeys")) == ("bad-0" in traffic)


@both_mappings
@pytest.mark.parametrize(("good", "expected"), [(18, []), (0, [3, 4, 5, 6])])
def test_alarm_covers_all_streams_of_a_function(alarms, kind, good, expected):
    first, second = Consumer(kind).run(keys(good=1)), Consumer(kind).run(keys(good=good, bad=2))
    first.data += [datum for datum in second.data if datum.namespace == "Shardlane"]
    assert first.firing(alarms) == expected
    assert "shop-second-mostly-parked" not in alarms


@both_mappings
def test_alarm_fires_with_the_longest_batching_window(alarms, kind):
    consumer = Consumer(kind, maximum_batching_window_s=300).run(keys(bad=10), 20)
    assert 11 <= consumer.firing(alarms)[0] <= 18


@every_consumer
def test_alarm_ends_within_15_minutes_of_a_recovery(alarms, kind):
    consumer = Consumer(kind).run(keys(bad=10), 22, repaired_after=5)
    assert 17 <= consumer.firing(alarms)[-1] <= 20
    assert consumer.stored == consumer.sent


@every_consumer
def test_alarm_ignores_a_failure_of_one_minute(alarms, kind):
    consumer = Consumer(kind).run(keys(bad=10), repaired_after=1)
    assert consumer.firing(alarms) == []
    assert consumer.stored == consumer.sent


@every_consumer
def test_alarm_ignores_failures_under_stop(alarms, kind):
    consumer = Consumer(kind, parks=False).run(keys(bad=10))
    assert consumer.total("FailedRecords") + consumer.total("HandlerFailures") > 0
    assert consumer.firing(alarms) == []


def test_alarm_stays_ok_with_a_library_that_publishes_no_total(alarms):
    consumer = Consumer("standard").run(keys(bad=10))
    consumer.data = [datum for datum in consumer.data if datum.name != "ReceivedRecords"]
    assert consumer.firing(alarms) == []
