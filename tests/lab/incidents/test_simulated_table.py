import pytest

from shardlane.errors import StoreUnavailable
from shardlane.parking.stores import key_hash
from shardlane_lab.incidents.environment import ExecutionEnvironment
from shardlane_lab.incidents.table import REQUEST_CPU_S, TABLE_CALL_S, SimulatedTable
from shardlane_lab.virtual_time import run_virtual
from tests.shardlane.parking.lots import ALICE, CONSUMER, parked, parked_key


def test_one_key_accepts_500_small_records_per_second():
    table = SimulatedTable()

    def park(now_s, first, key="alice"):
        records = [parked(first + offset, key) for offset in range(50)]
        table.request(now_s, "park_behind", CONSUMER, key_hash(key), records)

    for key in ("alice", "bob"):
        table.request(0, "park_first", parked_key(key), parked(0, key))
    for first in range(1, 501, 50):
        park(1, first)
    with pytest.raises(StoreUnavailable):
        park(1, 501)
    assert table.store.depth(CONSUMER, ALICE) == 501
    park(1, 1, "bob")
    park(1.1, 501)
    with pytest.raises(StoreUnavailable):
        park(1.1, 551)


def test_all_keys_share_3000_lookups_per_second_without_burst_capacity():
    table, hashes = SimulatedTable(), [key_hash(str(number)) for number in range(70)]
    answered = [len(table.request(600, "find_keys", CONSUMER, hashes)) for _ in range(43)]
    assert answered == [70] * 42 + [60]
    with pytest.raises(StoreUnavailable):
        table.request(600, "keys", CONSUMER)
    assert table.request(600.1, "keys", CONSUMER) == []


def test_all_partitions_share_4000_write_units_per_second():
    table = SimulatedTable()

    def remove(key):
        table.request(0, "remove", *(parked(number, key) for number in range(50)))

    for number in range(40):
        remove(f"key-{number}")
    with pytest.raises(StoreUnavailable):
        remove("another")


def test_overlapping_steps_take_the_time_of_the_busiest_thread():
    async def main():
        environment = ExecutionEnvironment(30)
        steps = [lambda: environment.sleep_s(1)] * 5
        await environment.invoke(lambda: environment.overlap(steps, 2))
        return environment.monotonic_s()

    assert run_virtual(main()) == 3


def test_overlapping_requests_share_one_cpu():
    async def main():
        environment = ExecutionEnvironment(30)
        store = SimulatedTable().client(environment)
        steps = [lambda: store.key(CONSUMER, ALICE)] * 100
        await environment.invoke(lambda: environment.overlap(steps, 16))
        return environment.monotonic_s()

    assert run_virtual(main()) == pytest.approx(100 * REQUEST_CPU_S + TABLE_CALL_S)
