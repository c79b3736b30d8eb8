"""DynamoDB's throughput limits, for a new on-demand table whose partitions are never split."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

PARTITION_READ_UNITS, PARTITION_WRITE_UNITS = 3_000, 1_000
TABLE_READ_UNITS, TABLE_WRITE_UNITS = 12_000, 4_000
_REFILLS_PER_S = 10


class _Bucket:
    """A token bucket that holds at most one second's capacity units, so it allows no burst."""

    def __init__(self, units_per_s: int) -> None:
        self.units = self._units_per_s = units_per_s
        self._refills = 0

    def refill(self, now_s: float) -> int:
        """Add the units that have accrued by ``now_s``, and return the available units.

        Nothing is added if ``now_s`` is before the last refill. That can happen because each
        simulated process has its own clock, and the clocks differ slightly.
        """
        if (due_refills := int(now_s * _REFILLS_PER_S) - self._refills) > 0:
            new_units = due_refills * self._units_per_s // _REFILLS_PER_S
            self.units = min(self._units_per_s, self.units + new_units)
            self._refills += due_refills
        return self.units


class Capacity:
    """The read or write capacity of a table. A request is admitted while any unit is left."""

    def __init__(self, partition_units_per_s: int, table_units_per_s: int) -> None:
        self._partition_units_per_s = partition_units_per_s
        self._table = _Bucket(table_units_per_s)
        self._partitions: dict[str, _Bucket] = {}

    def available(self, now_s: float, partitions: Iterable[str]) -> int:
        """Return the fewest units that are left in the table or in any of these partitions."""
        buckets = (self._table, *map(self._get_bucket, partitions))
        return min(bucket.refill(now_s) for bucket in buckets)

    def charge(self, units: Mapping[str, int]) -> None:
        """Deduct the units from each partition and from the table. A large request can leave a
        negative balance, which later refills make up."""
        for partition, count in units.items():
            self._get_bucket(partition).units -= count
            self._table.units -= count

    def _get_bucket(self, name: str) -> _Bucket:
        if name not in self._partitions:
            self._partitions[name] = _Bucket(self._partition_units_per_s)
        return self._partitions[name]
