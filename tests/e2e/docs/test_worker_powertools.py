"""Follows "Use Powertools" in docs/operations/worker.md, with real worker processes."""

import json
import signal
from contextlib import ExitStack

import pytest
from aws_lambda_powertools.metrics import SchemaValidationError, single_metric

from tests.e2e.docs.blocks import named
from tests.e2e.docs.idempotency_table import create_table, pass_one_minute
from tests.shardlane.consumer.processes.consumer_process import ConsumerProcess
from tests.shardlane.consumer.processes.local_services import local_services

pytestmark = pytest.mark.long("it runs workers in real time")

LOGGING = 'logger.info("Billed", order=record.json()["id"])'
BILLING = """if os.environ.get("CRASH") == record.text():
        os.kill(os.getpid(), signal.SIGKILL)
    note(record)
    with single_metric(name="Billed", unit="Count", value=1, namespace="Shop"):
        pass"""
IMPORTS = """
import signal
from aws_lambda_powertools.metrics import single_metric
from tests.shardlane.consumer.processes.handlers import note
"""


@pytest.fixture(scope="module")
def services():
    with local_services() as services:
        yield services


@pytest.mark.parametrize(("policy", "source"), [("stop", "polling"), ("park", "efo:billing")])
def test_the_record_of_a_crashed_call_is_stored_once_its_deadline_has_passed(
    services, tmp_path, policy, source
):
    program = named("idempotent-function").text.replace(LOGGING, BILLING)
    program = IMPORTS + named("guide-function").text + program + named("worker-deadline").text
    (tmp_path / "billing.py").write_text(program)
    table, stream = create_table(services.dynamodb), f"orders-{policy}"
    services.create_stream(stream, 1)
    services.create_parking_table(stream)
    services.put(stream, *((str(number), "alice") for number in range(5)))
    variables = services.variables | {"IDEMPOTENCY_TABLE": table, "PYTHONPATH": str(tmp_path)}
    variables["FAILURE_POLICY"] = "stop"
    arguments = (
        *(stream, "--handler", "billing:record_handler", "--start", "horizon", "--source", source),
        *("--leases", f"dynamodb:{stream}-leases", "--lease-ttl", "3"),
        *("--on-failure", policy, "--parking-table", stream, "--workers", "8", "--by-key"),
    )
    with ExitStack() as closing:
        first = ConsumerProcess("first", tmp_path, variables | {"CRASH": "2"}, *arguments)
        closing.callback(first.kill)
        assert first.ended().status == -signal.SIGKILL
        pass_one_minute(services.dynamodb, table)
        second = ConsumerProcess("second", tmp_path, variables, *arguments)
        closing.callback(second.kill)
        second.until_handled(3)
        assert second.stop().status == 0
    assert [each.data for each in first.handled + second.handled] == list("01234")
    assert [json.loads(line)["Billed"] for line in second.printed.splitlines()] == [[1]] * 3


def test_a_metric_without_a_namespace_fails_after_the_write():
    written = []
    with (
        pytest.raises(SchemaValidationError, match="namespace"),
        single_metric(name="Billed", unit="Count", value=1),
    ):
        written.append("order")
    assert written == ["order"]
