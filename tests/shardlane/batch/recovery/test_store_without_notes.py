"""A parking store need not implement notes."""

import pytest

from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.batch.function import hangs, rows


@pytest.fixture(autouse=True)
def _without_notes(monkeypatch):
    for method in ("write_note", "read_note", "delete_note"):
        monkeypatch.delattr(MemoryParkingStore, method)


def test_a_hung_record_is_parked_and_the_batch_finishes(deploy):
    function = deploy(hangs(1))
    assert function.deliver(rows(3))[-1] is None
    assert (set(function.committed), list(function.parked())) == ({0, 2}, ["k1"])


def test_a_call_that_ends_just_before_the_timeout_is_acknowledged(deploy):
    function = deploy(lambda n: 29.5 if n == 0 else 0.01)
    assert (function.deliver(rows(2)), function.committed) == ([1, None], [0, 1])
