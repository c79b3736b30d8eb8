"""The manual's form for dropping only bad records survives a long outage, recognized or not."""

import json
from functools import cache, partial
from itertools import product
from random import Random

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response

from shardlane import BadRecord, FailurePolicy, KeyedBatchProcessor
from shardlane_lab.aws.template import read_assembly
from tests.e2e.docs.blocks import named
from tests.shardlane.sink_errors import plain_error
from tests.stacks.quick_start_app import synthesized
from tests.support.entries import Countdown
from tests.support.stepped_clock import SteppedClock

pytestmark = pytest.mark.long("it synthesizes apps and simulates outages of over an hour")

SOURCES = ["standard", "efo"]
DROP = ", mapping=MappingProps(policy=Policy.DROP)"


@pytest.fixture(scope="module")
def mapping_of(tmp_path_factory):
    """Returns the mapping that the quick start's ``KeyedConsumer`` has with further arguments."""

    @cache
    def synthesize(arguments=""):
        app = named("billing-app").text
        before, call, after = app.partition("KeyedConsumer(")
        assert call
        after = after.replace(")\n", f"{arguments})\n", 1)
        source = f"from shardlane_cdk import MappingProps, Policy\n{before}{call}{after}"
        folder = synthesized(source, tmp_path_factory.mktemp("app")).folder
        return read_assembly(folder).mappings[0].config

    return synthesize


@pytest.fixture
def printed(monkeypatch):
    monkeypatch.setenv("PARKING_TABLE", "parked-orders")
    monkeypatch.setenv("PARKING_CONSUMER", "billing")
    exec(named("drop-only-bad-records").text, names := {})
    return names["on_failure"]


@pytest.fixture(params=SOURCES)
def deploy(request, kinesis_mapping):
    return partial(Billing, partial(kinesis_mapping, source=request.param))


class Billing:
    """A function whose sink raises ``error`` while it is set. Its retries take virtual time."""

    def __init__(self, kinesis_mapping, on_failure, config):
        self.committed, self.error, clock = [], None, SteppedClock()
        processor = KeyedBatchProcessor(on_failure=on_failure, clock=clock, draw=Random(0).random)
        self._lot = processor.lot

        @processor.entrypoint
        def function(event, context):
            return process_partial_response(event, self.bill, processor, context)

        def invoke(event, context):
            clock.now_s = max(clock.now_s, self.trial.epoch_ms / 1000 + self.trial.now_s)
            clock.slept_s.clear()
            return function(event, Countdown(clock))

        self.trial = kinesis_mapping(
            invoke,
            config=config,
            redrives=True,
            timeout_s=30,
            duration_s=lambda event: sum(clock.slept_s),
        )

    def bill(self, record):
        order = record.json()
        if self.error:
            raise self.error()
        self.committed.append(order)

    def run_outage(self, error, keys=12, seconds=75 * 60):
        """Write a record that is not JSON and the orders of ``keys`` keys, while the sink fails
        for ``seconds``. Return the orders once the stream and the lot are empty."""
        orders = [[key, 0] for key in range(keys)] + [[key, 1] for key in range(0, keys, 6)]
        self.error = error
        self.trial.put("{", "0")
        for order in orders:
            self.trial.put(json.dumps(order), str(order[0]))
        self.trial.run(seconds)
        self.error = None
        self.trial.settle()
        self.trial.run_until(lambda: not self.count_parked_keys(), within_s=2 * 3_600)
        return sorted(orders)

    def count_parked_keys(self):
        return self._lot.open().count_keys("billing") if self._lot else 0

    def list_committed_by_key(self):
        return sorted(self.committed, key=lambda order: order[0])


def deny():
    return plain_error("AccessDeniedException", 400)


@pytest.mark.parametrize(
    ("deploy", "error", "keys"),
    [
        *product(SOURCES, [deny, ConnectionError], [12]),
        # A recognized outage parks fewer keys in an hour, so the others wait in the stream.
        ("efo", ConnectionError, 60),
    ],
    indirect=["deploy"],
)
def test_the_printed_form_commits_every_order(deploy, printed, mapping_of, error, keys):
    function = deploy(printed, mapping_of())
    orders = function.run_outage(error, keys)
    assert (function.list_committed_by_key(), function.trial.on_failure) == (orders, [])


def test_drop_alone_discards_healthy_orders(deploy, mapping_of):
    function = deploy(FailurePolicy.drop(), mapping_of(DROP))
    function.run_outage(deny, keys=4, seconds=40)
    assert (function.committed, function.trial.on_failure) == ([], [])


def test_the_mapping_limits_of_drop_discard_orders(deploy, printed, mapping_of):
    function = deploy(printed, mapping_of(DROP))
    orders = function.run_outage(ConnectionError, keys=60)
    assert function.trial.on_failure
    assert len(function.committed) < len(orders)


def test_a_redrive_discards_a_parked_bad_record(deploy, printed, mapping_of):
    function = deploy(printed, mapping_of())
    function.error = deny
    function.trial.put(1, "alice")
    function.trial.run(10)
    assert function.count_parked_keys() == 1
    function.error = BadRecord
    function.trial.run(300)
    assert (function.count_parked_keys(), function.committed) == (0, [])
