"""Copies the Lambda guide's ``idempotent_function`` to the two steps of a concurrent handler."""

import re
from contextlib import ExitStack

import pytest

from shardlane import FailurePolicy, KeyedBatchProcessor, ParkingLot
from shardlane.parking.stores import MemoryParkingStore
from tests.e2e.docs.blocks import named
from tests.e2e.docs.idempotency_table import create_table
from tests.shardlane.consumer.processes.consumer_process import ConsumerProcess
from tests.shardlane.consumer.processes.local_services import local_services

pytestmark = pytest.mark.long("it runs local services and workers in real time")

COUNT, KEYS = 24, 8
ORDERS = [(str(number), f"key-{number % KEYS}") for number in range(COUNT)]
STEPS = """
failing = {{"3", "13"}}

def commit(step, record):
    with open(os.environ["STEPS_FILE"], "a") as file:
        file.write(step + " " + record.text() + "\\n")

{decorator}
def charge(record):
    commit("charge", record)

{decorator}
def mail(record):
    if record.text() in failing:
        failing.remove(record.text())
        commit("failed", record)
        raise ValueError("no address")
    commit("mail", record)

def record_handler(record):
    charge(record=record)
    mail(record=record)
    commit("done", record)
"""


@pytest.fixture(scope="module")
def services():
    with local_services() as services:
        yield services


@pytest.fixture
def program():
    example = named("idempotent-function").text
    decorator = re.search(r"(?s)@idempotent_function.*?(?=\ndef )", example)[0]
    return named("guide-function").text + example + STEPS.format(decorator=decorator)


@pytest.fixture
def steps(tmp_path):
    (path := tmp_path / "steps").touch()
    return path


@pytest.fixture
def variables(services, steps):
    table = create_table(services.dynamodb)
    own = {"IDEMPOTENCY_TABLE": table, "STEPS_FILE": str(steps), "FAILURE_POLICY": "stop"}
    return services.variables | own


def committed(steps, step):
    return [int(number) for number in re.findall(rf"{step} (\d+)\n", steps.read_text())]


def assert_each_step_ran_once_and_in_order(steps):
    assert sorted(committed(steps, "failed")) == [3, 13]
    for step in ("charge", "mail"):
        by_key = sorted(committed(steps, step), key=lambda number: number % KEYS)
        assert by_key == [number for key in range(KEYS) for number in range(key, COUNT, KEYS)]


@pytest.mark.parametrize(("policy", "source"), [("stop", "standard"), ("park", "efo")])
def test_a_function_runs_both_steps_once(
    program, variables, steps, kinesis_mapping, monkeypatch, policy, source
):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    # With one attempt, the failed records are parked, and a redrive runs their second step.
    lot = ParkingLot(consumer="billing", store=MemoryParkingStore())
    on_failure = FailurePolicy.park(lot, attempts=1) if policy == "park" else FailurePolicy.stop()
    names = {"__name__": "billing"}
    names["four_workers"] = KeyedBatchProcessor(on_failure=on_failure, workers=4)
    exec(
        program.replace("KeyedBatchProcessor(on_failure=policy, logger=logger)", "four_workers"),
        names,
    )
    assert names["processor"] is names["four_workers"]
    trial = kinesis_mapping(names["lambda_handler"], source=source, timeout_s=120)
    trial.put_all(ORDERS)
    trial.run(180)
    assert_each_step_ran_once_and_in_order(steps)


@pytest.mark.parametrize(("policy", "source"), [("stop", "efo:billing"), ("park", "polling")])
def test_a_worker_runs_both_steps_once(
    services, program, variables, steps, tmp_path, policy, source
):
    (tmp_path / "billing.py").write_text(program + named("worker-deadline").text)
    stream = f"orders-{policy}"
    services.create_stream(stream, 1)
    services.create_parking_table(stream)
    services.put(stream, *ORDERS)
    arguments = (
        *(stream, "--handler", "billing:record_handler", "--start", "horizon", "--source", source),
        *("--on-failure", policy, "--parking-table", stream, "--workers", "4", "--by-key"),
    )
    with ExitStack() as closing:
        worker = ConsumerProcess(
            "c", tmp_path, variables | {"PYTHONPATH": str(tmp_path)}, *arguments
        )
        closing.callback(worker.kill)
        worker.until(lambda: len(set(committed(steps, "done"))) == COUNT, "last order")
        assert worker.stop().status == 0
    assert_each_step_ran_once_and_in_order(steps)
