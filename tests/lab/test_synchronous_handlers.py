"""No event loop is running while a trial calls a synchronous handler, as in production."""

import asyncio
import os
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.consumer import Source, by_key, workers
from shardlane_lab.virtual_time import EPOCH_MS, wall_ms
from tests.support.full_setup import require_library

RECORDS = [("1", "alice"), ("2", "bob"), ("3", "bob"), ("4", "alice")]
HOSTS = ["function", "worker", "bulk_worker"]


def park():
    return FailurePolicy.park(ParkingLot(table="parking", consumer="billing"))


@pytest.fixture
def start(kinesis_mapping, kinesis_worker):
    """Starts a trial that passes each record to ``handle``."""

    def start(host, handle, policy, *, source="standard", worker_count=1):
        if host == "function":
            processor = KeyedBatchProcessor(workers=worker_count, on_failure=policy)

            @processor.entrypoint
            def lambda_handler(event, context):
                return process_partial_response(event, handle, processor, context)

            return kinesis_mapping(lambda_handler, source=source, timeout_s=900)

        def handle_all(records):
            for record in records:
                handle(record)

        reader = Source.fan_out("billing") if source == "efo" else Source.polling()
        options = {"on_failure": policy, "source": reader}
        if host == "bulk_worker":
            return kinesis_worker(handle_all, batches={"size": 1}, **options)
        return kinesis_worker(handle, workers(worker_count, by_key), **options)

    return start


@pytest.fixture(params=["asyncio.run", "own_loop"])
def run(request):
    if request.param == "asyncio.run":
        yield asyncio.run
    else:
        with closing(asyncio.new_event_loop()) as loop:
            yield loop.run_until_complete


class Sink:
    """An async sink that rejects the records of the keys in ``rejected``."""

    def __init__(self, *rejected):
        self.rejected = set(rejected)
        self.stored = []

    async def store(self, record):
        await asyncio.sleep(0)
        if record.partition_key in self.rejected:
            raise LookupError("no address")
        self.stored.append(record.text())


@pytest.mark.parametrize("source", ["standard", "efo"])
@pytest.mark.parametrize("host", HOSTS)
def test_handler_runs_an_event_loop_under_stop(start, run, host, source):
    sink = Sink()
    trial = start(host, lambda record: run(sink.store(record)), FailurePolicy.stop(), source=source)
    trial.put_all([(text, "alice") for text in "123"])
    trial.settle(within_s=30)
    assert sink.stored == ["1", "2", "3"]


@pytest.mark.parametrize("host", HOSTS)
def test_handler_runs_an_event_loop_in_a_redrive(start, run, host):
    sink = Sink("bob")
    trial = start(host, lambda record: run(sink.store(record)), park())
    trial.put_all(RECORDS)
    trial.settle(within_s=60)
    assert sink.stored == ["1", "4"]
    sink.rejected.clear()
    trial.run(180)
    assert sink.stored == ["1", "4", "2", "3"]


@pytest.mark.parametrize(
    ("host", "worker_count"), [*((host, 1) for host in HOSTS), ("function", 4), ("worker", 4)]
)
def test_wall_ms_is_virtual_in_a_handler_and_on_its_loop(start, host, worker_count):
    times_ms = []

    async def read_clock():
        return wall_ms()

    def handle(record):
        times_ms.append((wall_ms(), asyncio.run(read_clock())))

    trial = start(host, handle, park(), worker_count=worker_count)
    trial.run(5)
    trial.put_all(RECORDS)
    trial.settle(within_s=30)
    assert len(times_ms) == len(RECORDS)
    for outside_ms, inside_ms in times_ms:
        assert EPOCH_MS + 5000 <= outside_ms == inside_ms <= EPOCH_MS + trial.now_s * 1000


def test_trial_keeps_its_own_time_when_another_trials_handler_drives_it(kinesis_mapping):
    arrivals_s = []

    def receive(event, context):
        (record,) = event["Records"]
        arrivals_s.append(record["kinesis"]["approximateArrivalTimestamp"])

    second = kinesis_mapping(receive)
    first = kinesis_mapping(lambda event, context: second.put("forwarded"))
    first.run(10)
    first.put("original")
    first.settle()
    second.settle()
    assert arrivals_s == [EPOCH_MS / 1000]


def test_handler_that_needs_a_running_loop_fails(kinesis_mapping):
    trial = kinesis_mapping(
        lambda event, context: asyncio.get_running_loop().time(), maximum_retry_attempts=0
    )
    trial.put("1")
    trial.settle()
    assert trial.invocations[0].result.error["errorMessage"] == "no running event loop"


def test_handler_can_stop_its_worker(kinesis_worker):
    stored = []

    def handle(record):
        trial.subscription.stats()
        trial.subscription.stop()
        stored.append(record.text())

    trial = kinesis_worker(handle)
    trial.put("1")
    trial.run(5)
    trial.put("2")
    trial.run(5)
    assert stored == ["1"]


DJANGO_TESTS = """
import django
from django.conf import settings
from django.db import connection, models

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}})
django.setup()

class Order(models.Model):
    class Meta:
        app_label = "shop"

with connection.schema_editor() as editor:
    editor.create_model(Order)

def test_orders(kinesis_mapping, kinesis_worker):
    for trial in (
        kinesis_mapping(lambda event, context: Order.objects.create(id=1).id, timeout_s=900),
        kinesis_worker(lambda record: Order.objects.create(id=2)),
        kinesis_worker(lambda records: Order.objects.create(id=3), batches={}),
    ):
        trial.put("order")
        trial.settle(within_s=30)
"""


@pytest.mark.long("Django's settings are global, so it starts another pytest process")
def test_handler_commits_with_djangos_orm(tmp_path, monkeypatch):
    require_library("django")
    monkeypatch.delenv("DJANGO_ALLOW_ASYNC_UNSAFE", raising=False)
    (tmp_path / "test_shop.py").write_text(DJANGO_TESTS, encoding="utf-8")
    command = [sys.executable, "-m", "pytest", "-c", os.devnull, "--rootdir", ".", "test_shop.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        assert database.execute("select id from shop_order").fetchall() == [(1,), (2,), (3,)]
