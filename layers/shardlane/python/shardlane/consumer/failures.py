"""Carries out the failure policy before and after a handler call.

``Settlement`` makes the decisions, as it does in Lambda. ``STOP`` leaves a record unsettled and
retries it indefinitely: its key waits, and so does its shard once that reaches its limit of
unsettled records.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import assert_never

from shardlane.consumer.channel import Channel
from shardlane.consumer.crashes import CRASHES, CrashDetector
from shardlane.consumer.held_record import snapshot
from shardlane.consumer.lot_client import LotClient
from shardlane.consumer.progress import Delivery, ShardProgress
from shardlane.consumer.redrive import Redriver
from shardlane.consumer.stats import Counters, Held
from shardlane.credit import Credit
from shardlane.errors import ParkingError, ProcessCrashed, StoreUnavailable
from shardlane.parking.lot import LostOwnership
from shardlane.parking.stores import MOST_BEHIND
from shardlane.policy import Action, Outcome, Park, Policies, Verdict
from shardlane.settlement import Settlement
from shardlane.tracebacks import TracebackLimiter

_log = logging.getLogger(__name__)

_WINDOW_S = 30.0
"""The period to which an explicit ``max_new_keys`` applies."""
_WARNING_INTERVAL_S = 10.0
_RETRY_MS = 1000.0
"""The average wait after an error of the parking table."""
_LIFT_WAIT_MS = 50.0
"""How often a record checks whether the redrive of its key has finished."""
_HOLD_WAIT_MS = 500.0
"""The same after a seek, when each check reads the table."""


class Parking:
    """The parts of a run that exist only if the failure policy has a parking lot."""

    def __init__(self, client: LotClient, redriver: Redriver) -> None:
        self.client = client
        self.redriver = redriver
        self.crashes = CrashDetector(client)

    def close(self) -> None:
        self.crashes.close()
        self.redriver.close()
        self.client.close()


class Failures:
    """Runs on the event loop. Only ``needs_check`` may be called from other threads."""

    def __init__(
        self,
        channel: Channel,
        policies: Policies,
        parking: Parking | None,
        counters: Counters,
        draw: Callable[[], float],
    ) -> None:
        self.is_watching = False
        """While False, ``needs_check`` is False for every record and workers may skip it."""
        self._channel = channel
        self._policies = policies
        self._parking = parking
        self._counters = counters
        self._draw = draw
        self._loop = asyncio.get_running_loop()
        self._held: dict[Delivery, Held] = {}
        self._tracebacks = TracebackLimiter()
        self._credit = Credit(self._loop.time)
        self._credited = 0
        self._next_warning_s = self._loop.time()
        self._settlement = Settlement(
            policies,
            None,
            draw=draw,
            credit=self._credit,
            parked_keys=set() if parking is None else parking.client.keys,
            window_s=_WINDOW_S,
        )

    @property
    def held(self) -> list[Held]:
        """The records that ``STOP`` keeps retrying, oldest first."""
        self.forget_settled()
        return list(self._held.values())

    def forget_settled(self) -> None:
        for each in list(self._held):
            if each.state in ("settled", "abandoned"):
                self._held.pop(each, None)

    async def learn(self) -> None:
        """Read the parked keys. A newly taken shard must wait for this before it is read."""
        if self._parking is not None:
            client = self._parking.client
            self._settlement.lot = await client.open()
            await client.refresh()
            if client.keys.needs_checks:
                self.is_watching = True

    def search_for_crash(self, shard: ShardProgress, taken_ms: float) -> None:
        """Check whether a record of this shard killed its previous owner."""
        policies = self._policies
        stops = policies.of(ProcessCrashed()).action is Action.STOP or policies.max_new_keys == 0
        if self._parking is not None and not stops:
            self.is_watching = True
            self._parking.crashes.search(shard, taken_ms)

    # --- before the handler -----------------------------------------------------------------

    def needs_check(self, delivery: Delivery) -> bool:
        """Return whether the handler call must be enclosed in ``start`` and ``finish``."""
        if delivery.parked or delivery.key_error is not None:
            return True
        if self._parking is None or delivery.shard.is_redrive:
            return False
        for key in _parking_keys(delivery):
            if self._parking.client.keys.status(key) is not False:
                return True
        return self._parking.crashes.needs_marker(delivery)

    async def start(self, delivery: Delivery) -> bool:
        """Return whether to call the handler. If not, the record has been dealt with."""
        if not await self.screen([delivery]):
            return False
        if self._parking is None:
            return True
        crashes = self._parking.crashes
        if await crashes.is_suspect(delivery) and await crashes.is_fatal(delivery):
            delivery.failures = max(delivery.failures, CRASHES - 1)
            await self._fail(delivery, Park(self._policies.reason(ProcessCrashed())))
            if delivery.state != "settled":
                crashes.leave(delivery)  # The next attempt must find the markers again.
        elif self._channel.confirm([delivery]):
            return True
        await crashes.clear(delivery)
        return False

    async def screen(self, batch: Sequence[Delivery]) -> list[Delivery]:
        """Park or postpone the records that must not reach the handler. Return the others."""
        if not self.is_watching:
            return self._channel.confirm(batch)
        wanted: list[Delivery] = []
        cleared: set[str] = set()
        for each in self._channel.confirm(batch):
            # A later record must not be set aside ahead of an earlier one in the same batch.
            if each.shard.is_redrive or (each.order_key in cleared and not each.parked):
                wanted.append(each)
            elif not self._channel.confirm([each]) or not await self._passes_lot(each, batch):
                continue
            elif each.key_error is not None:
                await self._fail(each, each.key_error)
            else:
                wanted.append(each)
                cleared.add(each.order_key)
        return self._channel.confirm(wanted)

    async def has_suspect(self, batch: Sequence[Delivery]) -> bool:
        """Return whether the records must run one by one, because one may kill the process."""
        if self.is_watching and self._parking is not None:
            for each in batch:
                if await self._parking.crashes.is_suspect(each):
                    return True
        return False

    async def _passes_lot(self, delivery: Delivery, batch: Sequence[Delivery]) -> bool:
        """Return True if the record's key is not parked. Otherwise park or postpone the record."""
        if self._parking is None:
            return True
        client = self._parking.client
        try:
            for key in _parking_keys(delivery):
                if delivery.parked or not await client.is_parked(key, self._upcoming_keys(batch)):
                    continue
                if self._parking.redriver.is_finishing(key):
                    # Parking more would keep a busy key's redrive from ever reaching the end.
                    self._retry(delivery, _LIFT_WAIT_MS)
                    return False
                if await self._parking.redriver.may_delete_replayed(key):
                    self._retry(delivery, _HOLD_WAIT_MS)
                    return False
                await self._park_behind(client, key, delivery, batch)
        except ParkingError as error:
            self._on_table_error(delivery, error)
            return False
        if delivery.parked:
            self._counters.parked += 1
            self._channel.settle(delivery)
        return not delivery.parked

    def _upcoming_keys(self, batch: Sequence[Delivery]) -> Iterator[str]:
        for each in chain(batch, self._channel.upcoming()):
            yield from _parking_keys(each)

    async def _park_behind(
        self, client: LotClient, key: str, first: Delivery, batch: Sequence[Delivery]
    ) -> None:
        together = [first, *self._channel.behind(first, set(batch), MOST_BEHIND - 1)]
        records = [snapshot(each, key) for each in together]
        try:
            settled = await client.call(self._settlement.start, records)
        except StoreUnavailable:
            raise
        except ParkingError:  # The table may have rejected one of the later records.
            settled = await client.call(self._settlement.start, records[:1])
        for index in settled.indexes:
            together[index].parked = True

    # --- after the handler ------------------------------------------------------------------

    async def finish(self, delivery: Delivery, error: Exception | None) -> None:
        """Settle a record whose handler returned, or apply the policy for its ``error``."""
        if self._parking is not None:
            if delivery.shard.is_redrive and error is not None:
                self._parking.redriver.fail(delivery, error)
                return
            await self._parking.crashes.clear(delivery)
        if error is None:
            self._channel.settle(delivery, handled=True)
        else:
            await self._fail(delivery, error)

    def release(self, delivery: Delivery) -> None:
        """Leave a record whose handler was cancelled to the shard's next owner."""
        if self._parking is not None:
            self._parking.crashes.leave(delivery)
        self._channel.release(delivery)

    async def _fail(self, delivery: Delivery, error: Exception) -> None:
        delivery.failures += 1
        self._counters.failures += 1
        if delivery.first_error is None:
            delivery.first_error = error
        handled = self._channel.handled
        if handled > self._credited:
            self._credit.handled(handled - self._credited)
            self._credited = handled
        try:
            verdict = await self._judge(delivery, error)
        except StoreUnavailable as unavailable:
            self._on_table_error(delivery, unavailable)
        else:
            self._carry_out(delivery, error, verdict)

    async def _judge(self, delivery: Delivery, error: Exception) -> Verdict:
        """Return the verdict on a failure. With ``PARK``, the record is already in the lot."""
        finish = partial(
            self._settlement.finish,
            snapshot(delivery),
            error,
            delivery.failures,
            first_error=delivery.first_error,
        )
        if self._parking is None:
            return finish()
        client, verdict = self._parking.client, None
        try:
            verdict = await client.call(finish)
        except StoreUnavailable:
            raise
        except ParkingError as rejection:
            reason = self._policies.reason(error, delivery.first_error)
            return Verdict(Action.STOP, f"cannot be parked ({rejection}): {reason}")
        finally:
            # A table read that overlapped the write may have removed the key from the cache.
            if verdict is None or verdict.action is Action.PARK:
                self.is_watching = True
                client.keys.add(delivery.order_key)
        return verdict

    def _carry_out(self, delivery: Delivery, error: Exception, verdict: Verdict) -> None:
        attempts = f"{delivery.failures} attempt{'s' * (delivery.failures != 1)}"
        log = partial(self._log_failure, delivery, error, verdict)
        if verdict.action is Action.PARK:
            log(logging.ERROR, f"was parked with its key after {attempts}")
            self._counters.parked += 1
            self._channel.settle(delivery)
        elif verdict.action is Action.DROP:
            log(logging.WARNING, "was dropped")
            self._counters.dropped += 1
            self._channel.settle(delivery)
        elif verdict.action is Action.RETRY:
            self._counters.retries += 1
            self._retry(delivery, verdict.wait_ms)
        elif verdict.action is Action.STOP:
            if delivery not in self._held:
                log(logging.ERROR, f"failed after {attempts} and blocks its key until it succeeds")
            self._hold(delivery, verdict.reason)
            backoff = self._policies.of(error).backoff
            self._retry(delivery, backoff.wait_ms(delivery.failures, self._draw()))
        else:
            assert_never(verdict.action)

    def _log_failure(
        self, delivery: Delivery, error: Exception, verdict: Verdict, level: int, outcome: str
    ) -> None:
        details = verdict.reason
        if not isinstance(error, Outcome) and self._tracebacks.admits(error, self._loop.time()):
            details += "\n" + self._policies.traceback(error, delivery.first_error)
        _log.log(level, "%s %s: %s", str(delivery), outcome, details)

    def _hold(self, delivery: Delivery, reason: str) -> None:
        before = self._held.get(delivery)
        since_s = self._loop.time() if before is None else before.since_s
        self._held[delivery] = Held(
            delivery.shard.shard_id, delivery.sequence_number, delivery.failures, since_s, reason
        )

    def _on_table_error(self, delivery: Delivery, error: ParkingError) -> None:
        if isinstance(error, LostOwnership):
            self._channel.release(delivery)
            return
        if self._loop.time() >= self._next_warning_s:
            self._next_warning_s = self._loop.time() + _WARNING_INTERVAL_S
            _log.warning("%s is waiting for the parking table: %s", str(delivery), error)
        self._retry(delivery, _RETRY_MS * 2 * self._draw())

    def _retry(self, delivery: Delivery, wait_ms: float) -> None:
        self._channel.set_aside(delivery)
        self._loop.call_later(wait_ms / 1000, self._channel.resume, delivery)


def _parking_keys(delivery: Delivery) -> tuple[str, ...]:
    """A partition key that was parked before ``key=`` was set still blocks all of its records."""
    if delivery.custom_key is None or delivery.partition_key is None:
        return (delivery.order_key,)
    return delivery.custom_key, delivery.partition_key
