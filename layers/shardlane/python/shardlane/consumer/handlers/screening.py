"""Decides whether a record may reach the handler.

A check returns None to call the handler, or an ``Objection``, which ``WorkerFailures`` carries out.
A record is kept from the handler if:

1. Its key is parked. The record is then parked behind it (``check_key``).
2. Its key function raised (``check_key``).
3. It made an earlier owner of its shard time out or crash (``check_earlier_owners``).

Only the second can happen without a parking lot.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain

from shardlane.consumer.channel.core import Channel
from shardlane.consumer.channel.held_record import snapshot
from shardlane.consumer.channel.progress import Delivery, ShardProgress
from shardlane.consumer.parking import order_keys
from shardlane.consumer.parking.crashes import CRASHES_BEFORE_PARKING
from shardlane.consumer.parking.park_ahead import park_ahead_during
from shardlane.consumer.parking.parts import ParkingParts
from shardlane.errors import HandlerTimeout, ParkingError, ProcessCrashed, StoreUnavailable
from shardlane.handling.settlement import Settlement
from shardlane.parking.contract import MOST_BEHIND
from shardlane.policy import Action, Park


@dataclass(frozen=True, slots=True)
class ParkedBehind:
    """The result of a check that parked the record behind the earlier records of its key."""


@dataclass(frozen=True, slots=True)
class Postpone:
    """A check result that makes the record and its key wait for another check. No attempt is
    counted."""

    wait_ms: float
    ends_soon: bool = False
    """Whether a stopping worker keeps waiting for the record, however often it is postponed."""


@dataclass(frozen=True, slots=True)
class Fail:
    """A check result that applies the failure policy as if the handler had raised ``error``."""

    error: Exception


Objection = ParkedBehind | Postpone | Fail

_POSTPONE_UNTIL_REDRIVE_ENDS = Postpone(50.0, ends_soon=True)
_POSTPONE_UNTIL_KEY_CAN_BE_PARKED = Postpone(500.0)
_POSTPONE_UNTIL_ANOTHER_RECORD_SUCCEEDS = Postpone(250.0)


def create_screening(
    parking: ParkingParts | None, channel: Channel, settlement: Settlement
) -> Screening:
    return Screening() if parking is None else LotScreening(parking, channel, settlement)


class Screening:
    """Checks records before their handler call, for a subscription without a parking lot.

    Any thread may call ``enable_checks`` and ``needs_check``. The other methods run on the event
    loop.
    """

    def __init__(self) -> None:
        self.are_checks_enabled = False
        """Whether any record may need a check. While False, workers may skip ``needs_check``."""

    def enable_checks(self) -> None:
        """Enable the checks that precede handler calls, because a record may now fail one."""
        self.are_checks_enabled = True

    # --- when a shard is taken --------------------------------------------------------------

    async def prepare(self, shard: ShardProgress) -> None:
        """Load the parked keys and the shard's stored timeouts, before the shard is read."""

    def search_for_crash(self, shard: ShardProgress, taken_ms: float) -> None:
        """Start looking for a record that crashed the shard's previous owner."""

    # --- before a call ----------------------------------------------------------------------

    def needs_check(self, delivery: Delivery) -> bool:
        """Return whether the record must be checked before its handler call. Sends no request."""
        return delivery.key_error is not None

    async def max_call_size(self, batch: Sequence[Delivery]) -> int:
        """Return how many records from the start of ``batch`` may share one handler call."""
        return len(batch)

    async def check_key(self, delivery: Delivery, batch: Sequence[Delivery]) -> Objection | None:
        """Return an ``Objection`` if the record's key is parked or its key function failed.

        Raise ``ParkingError`` if the parking table cannot be used.
        """
        return None if delivery.key_error is None else Fail(delivery.key_error)

    async def check_earlier_owners(self, delivery: Delivery) -> Objection | None:
        """Return an ``Objection`` if the record made an earlier shard owner time out or crash.

        Use this only before a single-record call. Call ``end_call`` or ``abandon_call`` afterward.
        """
        return None

    # --- after a call -----------------------------------------------------------------------

    async def end_call(self, delivery: Delivery) -> None:
        """Delete the record's crash-detection markers, because it did not crash the process."""

    def abandon_call(self, delivery: Delivery) -> None:
        """Stop tracking the record, but keep its crash-detection markers for its next attempt."""


class LotScreening(Screening):
    """Extends ``Screening`` with the checks for parked keys, timeouts and crashes."""

    def __init__(self, parking: ParkingParts, channel: Channel, settlement: Settlement) -> None:
        super().__init__()
        self._client = parking.client
        self._redriver = parking.redriver
        self._crashes = parking.crashes
        self._timeouts = parking.timeouts
        self._channel = channel
        self._settlement = settlement
        self._policies = settlement.policies

    # --- when a shard is taken --------------------------------------------------------------

    async def prepare(self, shard: ShardProgress) -> None:
        await self._read_parked_keys()
        if self._timeouts is not None and await self._timeouts.read(shard):
            self.enable_checks()

    async def _read_parked_keys(self) -> None:
        self._settlement.lot = await self._client.open_when_available()
        await self._client.refresh()
        if self._client.keys.needs_checks:
            self.enable_checks()

    def search_for_crash(self, shard: ShardProgress, taken_ms: float) -> None:
        if self._may_park(ProcessCrashed()):
            self.enable_checks()
            self._crashes.search(shard, taken_ms)

    def _may_park(self, error: Exception) -> bool:
        """Return whether the policy allows parking a record that crashes or hangs the process.

        Such a record is never dropped.
        """
        policies = self._policies
        return policies.get_policy(error).action is not Action.STOP and policies.max_new_keys != 0

    # --- before a call ----------------------------------------------------------------------

    def needs_check(self, delivery: Delivery) -> bool:
        if delivery.parked or delivery.key_error is not None:
            return True
        if delivery.shard.is_redrive:
            return False
        for key in order_keys.names(delivery):
            if self._client.keys.status(key) is not False:
                return True
        if self._timeouts is not None and self._timeouts.find_hang(delivery) is not None:
            return True
        return self._crashes.needs_marker(delivery)

    async def max_call_size(self, batch: Sequence[Delivery]) -> int:
        """Return how many records from the start of ``batch`` may share one handler call.

        A record that may have caused a timeout gets a smaller call. A record that may have caused a
        crash is passed alone.
        """
        if not self.are_checks_enabled:
            return len(batch)
        size = order_keys.max_call_size(batch)
        for index, delivery in enumerate(batch):
            if index >= size:
                break
            limit = None if self._timeouts is None else self._timeouts.max_call_size(delivery)
            if await self._crashes.is_suspect(delivery):
                limit = 1
            if limit is not None:
                size = min(size, max(index, limit))
        return size

    async def check_key(self, delivery: Delivery, batch: Sequence[Delivery]) -> Objection | None:
        if not (delivery.parked or order_keys.select_parkable_records(self._channel, [delivery])):
            return _POSTPONE_UNTIL_KEY_CAN_BE_PARKED
        for key in order_keys.names(delivery):
            if delivery.parked or not await order_keys.is_blocked_by(
                self._client, delivery, key, self._iter_upcoming_keys(batch)
            ):
                continue
            if self._redriver.is_finishing_key(key):
                # Wait, because a redrive is handling the key's last parked records. If new records
                # kept being parked, the redrive of a busy key would never finish.
                return _POSTPONE_UNTIL_REDRIVE_ENDS
            if await self._redriver.may_redrive_delete_records(key):
                return _POSTPONE_UNTIL_KEY_CAN_BE_PARKED
            upcoming = self._channel.find_waiting_records_of_other_keys(delivery, batch)
            async with park_ahead_during(upcoming, self._redriver, self._settlement.start):
                await self._park_behind_key(key, delivery, batch)
        return ParkedBehind() if delivery.parked else await super().check_key(delivery, batch)

    def _iter_upcoming_keys(self, batch: Sequence[Delivery]) -> Iterator[str]:
        for delivery in chain(batch, self._channel.list_queued()):
            yield from order_keys.names(delivery)

    async def _park_behind_key(self, key: str, first: Delivery, batch: Sequence[Delivery]) -> None:
        """Park ``first`` together with the next records of its key, if the key is still parked."""
        together = [
            first,
            *self._channel.find_later_records_of_key(first, set(batch), MOST_BEHIND - 1),
        ]
        together = order_keys.select_parkable_records(self._channel, together) or [first]
        records = [snapshot(delivery, key) for delivery in together]
        try:
            settled = await self._client.call_for(first.shard, self._settlement.start, records)
        except StoreUnavailable:
            raise
        except ParkingError:
            # Retry with only the first record, because the table may have rejected a later one.
            settled = await self._client.call_for(first.shard, self._settlement.start, records[:1])
        for index in settled.indexes:
            together[index].parked = True

    async def check_earlier_owners(self, delivery: Delivery) -> Objection | None:
        return self._check_timeouts(delivery) or await self._check_crashes(delivery)

    def _check_timeouts(self, delivery: Delivery) -> Objection | None:
        timeouts = self._timeouts
        if timeouts is None or (hang := timeouts.find_hang(delivery)) is None or hang.size > 1:
            return None
        message = f"the handler did not return within {timeouts.timeout_s:g} s"
        error = HandlerTimeout(message, stack=hang.stack)
        if not self._may_park(error):
            return None
        if timeouts.must_postpone(delivery, hang):
            return _POSTPONE_UNTIL_ANOTHER_RECORD_SUCCEEDS
        if not timeouts.has_caused_timeout(delivery, hang):
            return None
        park = Park(self._policies.reason(error))
        park.__cause__ = error
        return Fail(park)

    async def _check_crashes(self, delivery: Delivery) -> Objection | None:
        if not (
            await self._crashes.is_suspect(delivery) and await self._crashes.is_fatal(delivery)
        ):
            return None
        # Each crash counts as a failed attempt.
        delivery.failures = max(delivery.failures, CRASHES_BEFORE_PARKING - 1)
        return Fail(Park(self._policies.reason(ProcessCrashed())))

    # --- after a call -----------------------------------------------------------------------

    async def end_call(self, delivery: Delivery) -> None:
        await self._crashes.clear(delivery)

    def abandon_call(self, delivery: Delivery) -> None:
        self._crashes.leave(delivery)
