"""Counting attempts in order to detect crashes never blocks a record that can be handled."""

from functools import partial

import pytest

from shardlane import FailurePolicy
from shardlane.errors import ParkingError
from shardlane.parking.stores import MemoryParkingStore
from tests.support.delivery import deliver_batch
from tests.support.entries import Context, entry, reported
from tests.support.faulty_store import hooked
from tests.support.packed import packed
from tests.support.parking_function import Deployment


def late_event(data=b"1", arrival=1):
    """Return an event with one old record, as Lambda delivers it after bisecting a batch."""
    return {"Records": [entry(0, "a", data, approximateArrivalTimestamp=arrival)]}


def crash_twice(app, event):
    def crash(record):
        raise KeyboardInterrupt

    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            app.function(crash)(event, Context())


def deliver(app, event):
    """Deliver the event to a healthy handler, and return the payloads that it wrote."""
    written = []
    function = app.function(lambda record: written.append(record.json()))
    assert deliver_batch(lambda first: reported(function(event, Context())), 3)[-1] is None
    return written


@pytest.mark.parametrize(
    ("data", "payloads"),
    [(b"1", [1]), (packed([("a", b"1"), ("a", b"2")]), [1, 2])],
    ids=["record", "aggregate"],
)
def test_a_record_is_handled_although_the_table_rejects_its_count(data, payloads):
    def reject_counts(name):
        if name == "count_attempt":
            raise ParkingError("access denied")

    app = Deployment(hooked(MemoryParkingStore(), reject_counts))
    assert deliver(app, late_event(data)) == payloads


def test_a_record_that_crashed_is_attempted_again_if_no_new_key_may_be_parked():
    app = Deployment(policy=partial(FailurePolicy.park, max_new_keys=0))
    crash_twice(app, late_event())
    assert (deliver(app, late_event()), app.parked()) == ([1], {})


def test_a_record_without_a_valid_arrival_time_is_parked_after_two_crashes():
    app, event = Deployment(), late_event(arrival="yesterday")
    crash_twice(app, event)
    assert (deliver(app, event), app.parked()) == ([], {"a": 1})
