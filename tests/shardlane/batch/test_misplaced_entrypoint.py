"""``@processor.entrypoint`` warns if its function's first argument is not Lambda's event."""

from functools import partial
from types import SimpleNamespace

import pytest
from aws_lambda_powertools.utilities.batch import process_partial_response
from aws_lambda_powertools.utilities.data_classes import KinesisStreamEvent, SQSEvent, event_source

from shardlane import FailurePolicy
from tests.support.entries import Context
from tests.support.parking_function import Deployment, event_from

NEVER_AN_EVENT = ["method", "__call__", "class method", "leading object", "below a wrapper"]
LIKE_AN_EVENT = ["leading dictionary", "helper"]
CORRECT = ["function", "bound method", "static method", "data class"]
POLICIES = {
    "park": None,
    "stop": lambda _: FailurePolicy.stop(),
    "drop": lambda _: FailurePolicy.drop(),
}


def place(placement, entrypoint, body):
    """Returns a Lambda handler that calls ``body``, with the decorator in the named place."""
    second = entrypoint(lambda _, event, context: body(event, context))
    of_records = entrypoint(lambda records, context: body({"Records": records}, context))
    of_request = entrypoint(lambda request, context: body(request.event, context))

    @event_source(data_class=KinesisStreamEvent)
    def of_data_class(event, context):
        return body(event.raw_event, context)

    class App:
        method = __call__ = second
        of_class = classmethod(second)
        static = staticmethod(entrypoint(body))

        def handle(self, event, context):
            return body(event, context)

    return {
        "method": App().method,
        "__call__": App(),
        "class method": App.of_class,
        "leading object": partial(second, object()),
        "below a wrapper": lambda event, context: of_request(SimpleNamespace(event=event), context),
        "leading dictionary": partial(second, {"table": "orders"}),
        "helper": lambda event, context: of_records(event["Records"], context),
        "function": entrypoint(body),
        "bound method": entrypoint(App().handle),
        "static method": App().static,
        "data class": entrypoint(of_data_class),
    }[placement]


class Shop(Deployment):
    """Collects rows in a buffer, which is committed after the decorated function has returned."""

    def __init__(self, placement, **settings):
        super().__init__(**settings)
        self.unknown, self.buffer, self.committed = set(), [], []
        self.decorated = place(placement, self.processor.entrypoint, self.read)

    def read(self, event, context):
        self.buffer.clear()
        return process_partial_response(event, self.collect, self.processor, context)

    def collect(self, record):
        if record.partition_key in self.unknown:
            raise LookupError("unknown customer")
        self.buffer.append(record.json())

    def __call__(self, event, context):
        response = self.decorated(event, context)
        self.committed += self.buffer
        return response

    def park_first_record(self):
        self.unknown.add("a")
        self(event_from([("a", 1), ("b", 2)]), Context())
        self.unknown.clear()
        assert self.parked() == {"a": 1}


def warnings(caplog):
    return [record for record in caplog.records if "#methods-and-helpers" in record.getMessage()]


@pytest.mark.parametrize("policy", POLICIES)
@pytest.mark.parametrize("placement", NEVER_AN_EVENT)
def test_each_processor_warns_once_with_its_first_batch(caplog, placement, policy):
    for count in (1, 2):
        shop = Shop(placement, policy=POLICIES[policy])
        for number in range(2):
            shop(event_from([("a", number)], start=number), Context())
            assert [record.levelname for record in warnings(caplog)] == ["WARNING"] * count
        assert shop.committed == [0, 1]


@pytest.mark.parametrize("placement", LIKE_AN_EVENT + CORRECT)
def test_possible_event_warns_only_if_a_redrive_request_gets_past_the_decorator(caplog, placement):
    shop = Shop(placement)
    shop.park_first_record()
    assert not warnings(caplog)
    shop.redrive(shop)
    assert (shop.committed, shop.parked()) == ([2, 1], {})
    assert len(warnings(caplog)) == (placement in LIKE_AN_EVENT)


@pytest.mark.parametrize("placement", NEVER_AN_EVENT)
def test_due_key_waits_for_the_schedule_and_the_batch_keeps_its_rows(placement):
    shop = Shop(placement)
    shop.park_first_record()
    shop.clock.now_s += 120
    shop(event_from([("a", 3), ("b", 4)], start=2), Context())
    assert (shop.committed, shop.parked()) == ([2, 4], {"a": 2})
    shop.redrive(shop)
    assert (shop.committed, shop.parked()) == ([2, 4, 1, 3], {})


def test_stream_event_that_is_not_a_mapping_is_followed_by_a_redrive_without_a_warning(caplog):
    class Envelope:
        def __getitem__(self, name):
            return event_from([("a", 2)], start=2)[name]

    app, known, rows = Deployment(), {"b"}, []

    def write(record):
        if record.partition_key not in known:
            raise LookupError("unknown customer")
        rows.append(record.json())

    function = app.function(write, lambda event: {"Records": event["Records"]})
    function(event_from([("b", 0), ("a", 1)]), Context())
    known.add("a")
    app.clock.now_s += 120
    function(Envelope(), Context())
    assert (rows, app.parked(), warnings(caplog)) == ([0, 1, 2], {}, [])


QUEUE_EVENT = {"Records": [{"body": "x"}]}


@pytest.mark.parametrize("event", [QUEUE_EVENT, SQSEvent(QUEUE_EVENT), [{}], "ping", 1, 1.5, None])
def test_records_from_another_services_event_cause_no_warning(caplog, event):
    rows = []
    function = Deployment().function(rows.append, lambda _: event_from([("a", 1)]))
    function(event, Context())
    assert [record.json() for record in rows] == [1]
    assert not caplog.records
