"""DynamoDB's throughput limits, for a new on-demand table whose partitions are never split."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

PARTITION_READ_UNITS, PARTITION_WRITE_UNITS = 3_000, 1_000
TABLE_READ_UNITS, TABLE_WRITE_UNITS = 12_000, 4_000
_REFILLS_PER_S = 10


class _Bucket:
    """Holds the units of one second, so there is no burst capacity."""

    def __init__(self, units_per_s: int) -> None:
        self.units = self._units_per_s = units_per_s
        self._refills = 0

    def refill(self, now_s: float) -> int:
        """Return the available units. One process may be slightly ahead of the next caller."""
        if (due := int(now_s * _REFILLS_PER_S) - self._refills) > 0:
            added = due * self._units_per_s // _REFILLS_PER_S
            self.units = min(self._units_per_s, self.units + added)
            self._refills += due
        return self.units


class Capacity:
    """The read or write capacity of a table. A request is admitted while any unit is left."""

    def __init__(self, partition_units_per_s: int, table_units_per_s: int) -> None:
        self._partition_units_per_s = partition_units_per_s
        self._table = _Bucket(table_units_per_s)
        self._partitions: dict[str, _Bucket] = {}

    def available(self, now_s: float, partitions: Iterable[str]) -> int:
        """Return the units that are left in the table and in each of these partitions."""
        buckets = (self._table, *map(self._partition, partitions))
        return min(bucket.refill(now_s) for bucket in buckets)

    def charge(self, units: Mapping[str, int]) -> None:
        """Use units by partition. A large request leaves a debt, which later refills repay."""
        for partition, count in units.items():
            self._partition(partition).units -= count
            self._table.units -= count

    def _partition(self, name: str) -> _Bucket:
        if name not in self._partitions:
            self._partitions[name] = _Bucket(self._partition_units_per_s)
        return self._partitions[name]
