"""Adds network faults to the parking lot that all machines share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from shardlane.consumer.leases import MemoryLeaseTable
from shardlane.errors import ParkingError, StoreUnavailable
from shardlane.parking.lot import ParkingLot
from shardlane.parking.stores import (
    Behind,
    First,
    MemoryParkingStore,
    OwnerCheck,
    Parked,
    ParkedKey,
)
from tests.shardlane.consumer.sim.conflicts import LeaseItems, TransactionalStore
from tests.shardlane.consumer.sim.ledger import Ledger
from tests.shardlane.consumer.sim.network import REVOKED, Link

T = TypeVar("T")

LOT_OF = "orders-app"


class Lot(MemoryParkingStore):
    """Checks lease ownership as a transaction would, and reports parked records to the ledger."""

    def __init__(self, leases: MemoryLeaseTable, ledger: Ledger) -> None:
        super().__init__(owns=self._owns_lease)
        self._leases = leases
        self._ledger = ledger

    def _owns_lease(self, check: OwnerCheck) -> bool:
        row = self._leases.rows.get(check["shard_id"])
        return row is not None and row.held_by(check["me"])

    def park_first(self, key: ParkedKey, record: Parked, owner: OwnerCheck | None = None) -> First:
        answer = super().park_first(key, record, owner)
        if answer in (First.PARKED, First.ALREADY_PARKED):
            self._accepted([record])
        return answer

    def park_behind(
        self, consumer: str, hash_: str, records: Sequence[Parked], owner: OwnerCheck | None = None
    ) -> Behind:
        answer = super().park_behind(consumer, hash_, records, owner)
        if not answer.lifted and not answer.not_owner:
            self._accepted(records)
        return answer

    def _accepted(self, records: Sequence[Parked]) -> None:
        self._told(records)
        for record in records:
            self._ledger.check_parking(int(record.data))

    def _told(self, records: Sequence[Parked]) -> None:
        for each in records:
            assert each.data is not None
            self._ledger.parked(int(each.data))


class FaultyLot:
    """One machine's connection to the lot, which can lose a request or its response."""

    blocking = False

    def __init__(self, lot: Lot, link: Link) -> None:
        self._lot = lot
        self._link = link

    def as_lot(self, items: LeaseItems | None = None) -> ParkingLot:
        store = self
        if items is not None:
            store = TransactionalStore(self._lot, items, self._call, self._lot._told)
        return ParkingLot(consumer=LOT_OF, store=store, max_parked_keys=3)

    def __getattr__(self, verb: str) -> Callable[..., Any]:
        return lambda *given: self._call(lambda: getattr(self._lot, verb)(*given))

    def fitted(self, record: Parked) -> Parked:
        return record

    def _call(self, call: Callable[[], T]) -> T:
        if self._link.is_revoked:
            raise ParkingError(REVOKED)
        weather = self._link.weather
        refused = self._link.happens(max(weather.refused, weather.lost_request))
        lost_answer = self._link.happens(weather.lost_answer)
        if refused or self._link.is_cut:
            raise StoreUnavailable("throttled")
        answer = call()
        if lost_answer:
            raise StoreUnavailable("no answer")
        return answer
