"""The simulated parking table: requests take time, and partitions throttle as DynamoDB's do.

Every partition key is a partition of its own. A throttled request costs nothing, and a failed
condition costs as much as a write. Transactions never conflict.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import ceil
from typing import Any

from shardlane.errors import StoreUnavailable
from shardlane.parking.notes import Marker
from shardlane.parking.stores import First, MemoryParkingStore, Parked, ParkedKey
from shardlane_lab.incidents import capacity
from shardlane_lab.incidents.environment import ExecutionEnvironment

TABLE_CALL_S = 0.005
REQUEST_CPU_S = 0.0021
"""The CPU time that boto3 needs for one request on a whole vCPU."""
ITEM_CPU_S = 0.00005
"""The additional CPU time for each item of a request that reads or writes several items."""
TRANSACTION_FACTOR = 2

_RECORD_BYTES, _KEY_BYTES, _HINT_BYTES = 550, 126, 100
"""The approximate sizes of the items without their variable attributes."""
_SCHEDULE_BYTES, _HOLD_BYTES = 37, 55
_KEYS = "keys"
_READS = frozenset(("keys", "key", "find_keys", "count_keys", "parked", "occupant", "hints"))
# These store methods make no request, because small payloads are part of the record's item.
_WITHOUT_REQUEST = ("fitted", "payload")

_Units = dict[str, int]
"""Capacity units by partition."""


class SimulatedTable:
    """The items, capacity and statistics that all processes share."""

    def __init__(
        self, store: MemoryParkingStore | None = None, *, interleaved: bool = False
    ) -> None:
        self.store = store or MemoryParkingStore()
        self.interleaved = interleaved
        """Whether requests arrive strictly in the order of their times."""
        self.requests = self.throttled = 0
        self.parked_keys = self.max_parked_keys = 0
        self.parked_at_s: list[float] = []
        """The times at which keys were parked."""
        self._reads = capacity.Capacity(capacity.PARTITION_READ_UNITS, capacity.TABLE_READ_UNITS)
        self._writes = capacity.Capacity(capacity.PARTITION_WRITE_UNITS, capacity.TABLE_WRITE_UNITS)

    def client(self, environment: ExecutionEnvironment) -> Any:
        """Return the ``ParkingStore`` of one process."""
        return _Client(self, environment)

    def request(self, now_s: float, method: str, *args: Any, **kwargs: Any) -> Any:
        """Call a method of the store. If the request is throttled, raise ``StoreUnavailable`` and
        leave the store unchanged."""
        self.requests += 1
        if method in _READS:
            return self._read(now_s, method, args, kwargs)
        units = _count_write_units(method, args)
        self._admit(self._writes.available(now_s, units))
        self._writes.charge(units)
        result = getattr(self.store, method)(*args, **kwargs)
        if result is First.PARKED:
            self.parked_at_s.append(now_s)
            self.parked_keys += 1
            self.max_parked_keys = max(self.max_parked_keys, self.parked_keys)
        elif method == "lift" and result:
            self.parked_keys -= 1
        return result

    def _read(
        self, now_s: float, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        partition = _get_read_partition(method, args)
        available_units = self._reads.available(now_s, [partition])
        self._admit(available_units)
        if method == "find_keys":  # BatchGetItem returns the keys for which it has capacity.
            args = (args[0], args[1][:available_units])
        result = getattr(self.store, method)(*args, **kwargs)
        if method == "count_keys":  # Assume that every counted key is as large as the first.
            units = _count_read_blocks(
                result * sum(map(_estimate_key_bytes, self.store.keys(args[0], 1)))
            )
        else:
            units = _count_read_units(method, args, result)
        self._reads.charge({partition: units})
        return result

    def _admit(self, available_units: int) -> None:
        if available_units <= 0:
            self.throttled += 1
            raise StoreUnavailable("the simulated table throttled the request")


class _Client:
    def __init__(self, table: SimulatedTable, environment: ExecutionEnvironment) -> None:
        self._table, self._environment = table, environment

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._table.store, name)
        if callable(member) and name not in _WITHOUT_REQUEST:
            member = self._build_timed_request(name)
        setattr(self, name, member)
        return member

    def _build_timed_request(self, method: str) -> Callable[..., Any]:
        def request(*args: Any, **kwargs: Any) -> Any:
            environment = self._environment
            environment.compute(REQUEST_CPU_S + ITEM_CPU_S * _count_written_items(method, args))
            environment.sleep_s(TABLE_CALL_S)
            if self._table.interleaved:
                environment.wait_for_turn()
            result = self._table.request(environment.monotonic_s(), method, *args, **kwargs)
            if isinstance(result, list):
                environment.compute(ITEM_CPU_S * len(result))
            return result

        return request


def _count_written_items(method: str, args: tuple[Any, ...]) -> int:
    if method == "park_behind":
        return len(args[2])
    return len(args) if method == "remove" else 0


def _count_write_units(method: str, args: tuple[Any, ...]) -> _Units:
    """Return the write units that a call to the store uses in each partition. The text of notes and
    the redrive sweep's saved state are not counted."""
    factor, units = 1, {}
    match method:
        case "park_first":
            factor = TRANSACTION_FACTOR
            units = {_KEYS: 1, "hints 0": 1, args[0].key_hash: _count_kilobytes(args[1:2])}
        case "park_behind":
            factor, units = TRANSACTION_FACTOR, {_KEYS: 1, args[1]: _count_kilobytes(args[2])}
        case "remove" | "note_failure":
            factor = TRANSACTION_FACTOR if len(args) > 1 else 1
            units = {args[0].key_hash: _count_kilobytes(args)}
        case "acquire" | "extend" | "release" | "lift" | "reschedule":
            units = {_KEYS: 1}
        case "count_attempt" | "clear_attempts":
            units = {f"attempts {args[1]}": 1}
        case "write_note" | "delete_note":
            factor, units = TRANSACTION_FACTOR, {_KEYS: 1}
        case "put_hint" | "delete_hint":
            units = {f"hints {args[0].level}": 1}
    return {partition: factor * count for partition, count in units.items()}


def _get_read_partition(method: str, args: tuple[Any, ...]) -> str:
    match method:
        case "parked":
            return str(args[1])
        case "occupant":
            return str(args[0].key_hash)
        case "hints":
            return f"hints {args[1]}"
    return _KEYS


def _count_read_units(method: str, args: tuple[Any, ...], result: Any) -> int:
    size_bytes = 0
    match method:
        case "find_keys":
            return len(result)
        case "keys":
            size_bytes = sum(map(_estimate_key_bytes, result))
        case "parked":
            size_bytes = sum(map(_estimate_record_bytes, result))
        case "occupant":
            size_bytes = _estimate_record_bytes(args[0])
        case "hints":
            size_bytes = len(result) * _HINT_BYTES
    return _count_read_blocks(size_bytes)


def _count_read_blocks(size_bytes: int) -> int:
    return max(1, ceil(size_bytes / 4_096))


def _count_kilobytes(records: Iterable[Parked]) -> int:
    return sum(ceil(_estimate_record_bytes(record) / 1_024) for record in records)


def _estimate_record_bytes(record: Parked) -> int:
    texts = (record.key, record.reason, record.traceback, record.first_traceback)
    return _RECORD_BYTES + len(record.data or b"") + sum(map(len, texts))


def _estimate_key_bytes(key: ParkedKey | Marker) -> int:
    if isinstance(key, Marker):
        return _KEY_BYTES
    optional_bytes = (_SCHEDULE_BYTES if key.tries.due_ms else 0) + (
        _HOLD_BYTES if key.holder else 0
    )
    return _KEY_BYTES + len(key.key) + len(key.reason) + optional_bytes
