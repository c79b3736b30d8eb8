"""A parking store need not implement notes."""

from shardlane.parking.stores import MemoryParkingStore
from tests.shardlane.batch.function import hangs, rows


def test_a_hung_record_is_parked_and_the_batch_finishes(deploy, monkeypatch):
    for method in ("write_note", "read_note", "delete_note"):
        monkeypatch.delattr(MemoryParkingStore, method)
    function = deploy(hangs(1))
    assert function.deliver(rows(3))[-1] is None
    assert (set(function.committed), list(function.parked())) == ({0, 2}, ["k1"])
