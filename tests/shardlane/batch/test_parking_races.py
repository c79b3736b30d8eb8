"""Another process parks or lifts a key while a batch is parking one of the key's records."""

import contextvars
import threading

import pytest

from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.parking.lots import parked, parked_key
from tests.support.entries import Context, entry, reported
from tests.support.faulty_store import hooked
from tests.support.parking_function import Deployment, event_from


def reject(record):
    raise LookupError("unknown customer")


class Race:
    """Runs ``before[name]`` once, just before the function's next store request of that name."""

    def __init__(self, **settings):
        self.before, self.written, store = {}, [], MemoryParkingStore()
        self.app = Deployment(hooked(store, self._intervene), **settings)
        self.other = Deployment(store)

    def _intervene(self, name):
        contextvars.Context().run(self.before.pop(name, lambda: None))

    def write(self, record):
        self.written.append(record.json())

    def park_elsewhere(self):
        self.other.function(reject)(event_from([("a", 0)]), Context())

    def redrive_elsewhere(self):
        self.other.redrive(self.other.function(self.write))


def test_a_record_that_crashed_is_attempted_if_its_key_is_lifted_before_it_can_be_parked():
    def crash(record):
        raise KeyboardInterrupt

    race, event = Race(), {"Records": [entry(1, "a", b"1", approximateArrivalTimestamp=1)]}
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            race.app.function(crash)(event, Context())
    race.before = {"park_first": race.park_elsewhere, "park_behind": race.redrive_elsewhere}
    assert reported(race.app.function(race.write)(event, Context())) is None
    assert (race.written, race.app.parked()) == ([0, 1], {})


def test_a_failed_record_is_kept_if_another_record_was_just_parked_at_its_position():
    race = Race()
    race.before["park_first"] = race.park_elsewhere
    assert reported(race.app.function(reject)(event_from([("a", 1)]), Context())) is None
    race.redrive_elsewhere()
    assert race.written == [0, 1]


def test_an_unkeyed_record_is_parked_although_its_key_is_lifted_before_the_hold():
    race = Race(key=lambda record: {1: "x"}[record.json()])
    function = race.app.function(race.write)
    function(event_from([("a", 0)]), Context())
    race.before["key"] = race.redrive_elsewhere
    assert reported(function(event_from([("a", 1), ("a", 2)], 1), Context())) is None
    assert (race.written, race.app.parked()) == ([1, 0], {"a#?": 1})


def test_a_record_whose_key_is_lifted_after_the_response_is_left_to_the_next_delivery():
    race, has_responded, threads = Race(workers=2, margin_ms=100), threading.Event(), []

    def outlast_the_invocation():
        threads.append(threading.current_thread())
        race.app.clock.now_s += 1
        assert has_responded.wait(60)

    race.park_elsewhere()
    race.before["park_behind"] = outlast_the_invocation
    function, event = race.app.function(race.write), event_from([("a", 1)], 1)
    assert reported(function(event, Context(150))) == 1
    race.redrive_elsewhere()
    has_responded.set()
    threads[0].join(60)
    assert reported(function(event, Context())) is None
    assert race.written == [0, 1]


def test_a_record_that_is_parked_under_its_keys_earlier_name_does_not_stop_the_batch():
    race = Race(key=lambda record: "x")
    race.park_elsewhere()
    race.other.store.park_first(
        parked_key("a#x", consumer="orders", derived=True), parked(1, "a#x", consumer="orders")
    )
    assert (
        reported(race.app.function(race.write)(event_from([("a", 2), ("b", 3)], 2), Context()))
        is None
    )
    assert (race.written, race.app.parked()) == ([3], {"a": 2, "a#x": 1})
