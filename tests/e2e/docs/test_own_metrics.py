"""Compares the count that the Lambda guide's recipe publishes with the orders that were written."""

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import FailurePolicy
from tests.e2e.docs.blocks import named
from tests.functions.order_latency import Output
from tests.support.entries import Context, reported
from tests.support.parking_function import NO_WAIT, Deployment, event_from

IDS = list(range(500))
ORDERS = [(f"customer-{number % 50}", {"id": number}) for number in IDS]
FLAKY, BAD = 7, 320


class Sink:
    """Rejects one order once, and another until ``is_fixed`` is set."""

    def __init__(self):
        self.written, self.has_failed, self.is_fixed = [], False, False

    def write(self, record):
        number = record.json()["id"]
        if number == FLAKY and not self.has_failed:
            self.has_failed = True
            raise RuntimeError("try again")
        if number == BAD and not self.is_fixed:
            raise RuntimeError("unknown product")
        self.written.append(number)

    async def write_async(self, record):
        self.write(record)


def recipe(deployment, handler):
    names = {
        "processor": deployment.processor,
        "record_handler": handler,
        "process_partial_response": process_partial_response,
    }
    exec(named("own-metrics").text, names)
    return names["lambda_handler"]


def counted(capsys):
    return sum(Output(capsys.readouterr().out).values("OrdersBilled"))


@pytest.mark.parametrize("method", ["write", "write_async"])
def test_retried_and_redriven_records_count_once(method, capsys):
    deployment, sink = Deployment(workers=4), Sink()
    function = recipe(deployment, getattr(sink, method))
    assert reported(function(event_from(ORDERS), Context())) is None
    assert counted(capsys) == len(sink.written) == 496
    deployment.redrive(function)
    assert counted(capsys) == 0
    sink.is_fixed = True
    deployment.redrive(function)
    assert counted(capsys) == 4
    assert (sorted(sink.written), deployment.parked()) == (IDS, {})


def test_a_redelivered_record_counts_again(capsys):
    policy = FailurePolicy.stop(attempts=2, backoff=NO_WAIT)
    deployment, sink = Deployment(policy=lambda _: policy, workers=4), Sink()
    function = recipe(deployment, sink.write)
    position = reported(function(event_from(ORDERS), Context()))
    assert counted(capsys) == (first_count := len(sink.written))
    sink.is_fixed = True
    assert reported(function(event_from(ORDERS[position:], start=position), Context())) is None
    assert counted(capsys) == len(sink.written) - first_count == len(IDS) - position
    assert set(sink.written) == set(IDS)
