"""Runs the ``model=`` example of docs/guides/lambda.md under each failure policy."""

import logging
from logging.handlers import BufferingHandler

import pytest

from tests.e2e.docs.blocks import named

BILLED = {"park": [1, 4], "stop": [1, 3, 4], "drop": [1, 3, 4]}
ORDERS = [
    ({"id": 1, "cents": 1200}, "alice"),
    ({"id": 2}, "bob"),
    ({"id": 3, "cents": 800}, "bob"),
    ({"id": 4, "cents": 1750}, "carol"),
]


@pytest.fixture
def log():
    handler, logger = BufferingHandler(capacity=10_000), logging.getLogger("billing")
    logger.addHandler(handler)
    yield handler.buffer
    logger.removeHandler(handler)


@pytest.fixture
def start(kinesis_mapping, monkeypatch):
    def start(policy, orders=ORDERS):
        """Run the example until the mapping has passed the orders. Return its trial and names."""
        monkeypatch.setenv("FAILURE_POLICY", policy)
        monkeypatch.setenv("PARKING_TABLE", "parked-orders")
        monkeypatch.setenv("PARKING_CONSUMER", "billing")
        names = {}

        def deployed_function(event, context):
            return names["lambda_handler"](event, context)

        trial = kinesis_mapping(deployed_function, redrives=True)
        exec(named("guide-function").text + named("model-function").text, names)
        trial.put_all(orders)
        trial.settle()
        return trial, names

    return start


def billed(log):
    return [line.order for line in log if line.msg == "Billed"]


@pytest.mark.parametrize(("policy", "discarded"), [("park", 0), ("stop", 1), ("drop", 0)])
def test_each_policy_bills_the_orders_in_the_table(start, log, policy, discarded):
    trial, _ = start(policy)
    trial.run(300)
    assert billed(log) == BILLED[policy]
    assert sum(batch["KinesisBatchInfo"]["batchSize"] for batch in trial.on_failure) == discarded
    assert any(named("model-reason").text.strip() in line.getMessage() for line in log)


def test_parked_orders_are_billed_once_the_model_is_fixed(start, log):
    trial, names = start("park")
    exec(named("model-function").text.replace("cents: int", "cents: int = 0"), names)
    trial.run(300)
    assert billed(log) == [1, 4, 2, 3]


def test_drop_discards_every_record_that_is_invalid(start, log):
    trial, _ = start("drop", [("not JSON", f"key-{number}") for number in range(600)])
    assert (billed(log), trial.on_failure, len(trial.handled())) == ([], [], 600)


@pytest.mark.parametrize(
    "encoding", ["utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-be"]
)
def test_the_model_accepts_each_encoding(start, log, encoding):
    start("park", [('{"id": 1, "cents": 1200}'.encode(encoding), "alice")])
    assert billed(log) == [1]
