"""What happens around a handler call of the worker: parked keys, failures, and their redrive.

``shardlane.batch.Settlement`` decides, as for Lambda. Here it is asked without keeping the event
loop from anything, and what it says is carried out on the channel.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, TypeVar, assert_never

from shardlane.consumer.channel import Channel, HeldRecord, Reading
from shardlane.consumer.stats import Counters, Held
from shardlane.consumer.threads import DaemonPool, Signal, loop_caller
from shardlane.errors import ParkingError, StoreUnavailable
from shardlane.parking.lot import BEHIND, LostOwnership, OpenLot, ParkingLot, Settled
from shardlane.parking.redrive import Redrive, Redriven
from shardlane.parking.stores import MOST_BEHIND, First, OwnerCheck
from shardlane.policy import Action, Backoff, Policies, Verdict, reason_of
from shardlane.record import Record
from shardlane.settlement import RecentFailures, Settlement

if TYPE_CHECKING:
    from shardlane.consumer.config import Environment

_log = logging.getLogger(__name__)

T = TypeVar("T")

REDRIVE_S = 60.0
"""Between two looks for parked keys that are due."""
_HOLD_MS = 300_000.0
"""For how long a redrive holds a key from one record to the next: longer than a handler runs."""
_THREADS = 16
_ASK_AGAIN = Backoff(first_ms=100.0, factor=2.0, most_ms=5_000.0)
_PARK_AGAIN_MS = 1000.0
"""Before a lot that did not answer is asked again, on average."""


class _LeasedLot(OpenLot):
    """Checks with every write that the record's shard is still ours."""

    owner_check: Callable[[str], OwnerCheck | None] = staticmethod(lambda shard_id: None)

    def park_first(self, record: Record, reason: str, attempts: int) -> First:
        return self._of(record).park_first(record, reason, attempts)

    def park_behind(
        self, records: Sequence[Record], reason: str = BEHIND, attempts: int = 0
    ) -> Settled:
        return self._of(records[0]).park_behind(records, reason, attempts)

    def _of(self, record: Record) -> OpenLot:
        clock, draw, until_s = self._patience
        owner = self.owner_check(record.shard_id)
        return OpenLot(self.lot, clock=clock, until_s=until_s, draw=draw, owner=owner)


class _Clock:
    """For a lot that is asked once: whoever asks comes again by itself."""

    def __init__(self, environment: Environment) -> None:
        self.wall_ms = environment.wall_ms

    def monotonic_s(self) -> float:
        return 0.0

    def sleep_s(self, seconds: float) -> None:
        raise RuntimeError("it never waits")


class Failures:
    """For the event loop; only ``is_parked`` and ``handled`` may be called from every thread, and
    need to be only while ``is_watching``: a worker whose handlers never fail pays for nothing.

    ``STOP`` leaves the record unfinished, as in Lambda, and as there it is tried again, for ever:
    its key waits, and in the end its shard, at the bound on what is not settled.
    """

    def __init__(
        self,
        channel: Channel,
        policies: Policies,
        counters: Counters,
        clock_s: Callable[[], float],
        environment: Environment,
    ) -> None:
        self.is_watching = False
        """Whether a record has failed, or a key is parked."""
        self._held: dict[HeldRecord, Held] = {}
        """What ``STOP`` holds up, until it is settled."""
        self.owner_check: Callable[[str], OwnerCheck | None] = lambda shard_id: None
        """The condition that a shard's lease is ours; None where nobody else sees the leases."""
        self._channel = channel
        self._policies = policies
        self._counters = counters
        self._clock_s = clock_s
        self._environment = environment
        self._draw = environment.random.random
        self._recent = RecentFailures(policies.max_new_keys) if policies.gives_up else None
        self._settlement = Settlement(policies, None, self._admits, self._draw)
        self.parked_keys = self._settlement.parked_keys
        self._on_loop = loop_caller(asyncio.get_running_loop())
        self._pool = DaemonPool("shardlane-parking", _THREADS)
        self._learning = asyncio.Lock()
        self._learnt = 0
        """Answers to the question which keys are parked."""
        self._parkings = 0
        """Times that parking has begun or ended."""
        self._under_way = 0
        self._unsure: set[str] = set()
        """Keys that may have been parked by a request without an answer: it may still arrive."""
        self._looking: asyncio.Task[None] | None = None
        self._redriven: dict[Reading, Exception | None] = {}
        """Redriven records on their way, and what they failed with."""
        self._redriving = asyncio.Lock()
        self._stopping = Signal()
        self._is_stopping = False

    @property
    def held(self) -> list[Held]:
        """Longest first."""
        for record in [each for each in self._held if each.state in ("settled", "abandoned")]:
            del self._held[record]
        return sorted(self._held.values(), key=lambda each: each.since_s)

    def is_parked(self, record: HeldRecord) -> bool:
        """Whether ``start`` is to be asked before the handler is called."""
        return record.parked or record.order_key in self.parked_keys

    def handled(self, record: HeldRecord) -> None:
        """The handler returned."""
        if self._recent is not None:
            self._recent.saw(record.order_key)

    async def start(self, record: HeldRecord, others: Sequence[HeldRecord] = ()) -> bool:
        """Parks a record of a parked key, and with it what waits behind it: ``others``, which were
        taken too, first. Returns whether it is to be handled after all."""
        if record.reading in self._redriven:
            return True
        if not record.parked:
            together = [record, *self._behind(record, others)]
            try:
                settled = await self._parked_behind(together)
            except LostOwnership:
                self.forget(record)
                return False
            except ParkingError as error:
                _log.warning("%s: cannot be parked yet: %s", _name(record), error)
                self._try_again(record)
                return False
            self._unsure.discard(record.order_key)
            for index in settled.indexes:
                together[index].parked = True
        if record.parked:
            self._settle_parked(record)
            return False
        if not self._channel.may_start(record):  # its deadline has passed meanwhile
            self.forget(record)
            return False
        return True

    async def finish(self, record: HeldRecord, error: Exception) -> None:
        """The handler failed: does what the record's policy says."""
        record.undo_changes()
        if record.reading in self._redriven:
            self._redriven[record.reading] = error
            self._channel.settle(record)
            return
        self.is_watching = True
        record.failures += 1
        self._counters.failures += 1
        try:
            verdict = await self._judged(record, error)
        except LostOwnership:
            self.forget(record)
        except StoreUnavailable as unavailable:
            self._unsure.add(record.order_key)
            _log.warning("%s: cannot be parked yet: %s", _name(record), unavailable)
            self._try_again(record)
        else:
            self._carry_out(record, error, verdict)

    def forget(self, record: HeldRecord) -> None:
        """It is no longer ours to settle."""
        self._channel.release(record)

    # --- which keys are parked --------------------------------------------------------------

    async def learn(self) -> None:
        """Reads which keys are parked; returns once it has an answer to a question that was asked
        after this call. Raises ``ParkingError`` if the lot cannot be used."""
        lot = self._policies.lot
        if lot is None:
            return
        before, failures = self._learnt, 0
        async with self._learning:
            opened = await self._open(lot)
            while self._learnt <= before:  # else another shard's question will do for this one
                known, parkings = frozenset(self.parked_keys), self._parkings
                try:
                    keys = await self._ask(opened.parked_keys)
                except StoreUnavailable as error:
                    failures += 1
                    _log.warning("which keys are parked cannot be read: %s", error)
                    await asyncio.sleep(_ASK_AGAIN.wait_ms(failures, self._draw()) / 1000)
                    continue
                self._learnt += 1
                self.parked_keys |= keys
                self.is_watching = self.is_watching or bool(keys)
                if not self._under_way and parkings == self._parkings:
                    # Nothing was parked while the answer came: what it lacks was released.
                    self.parked_keys -= known - keys - self._unsure

    async def _open(self, lot: ParkingLot) -> OpenLot:
        def opened() -> OpenLot:  # it makes a client: that takes a while
            made = _LeasedLot(lot, clock=_Clock(self._environment), until_s=None, draw=self._draw)
            made.owner_check = self.owner_check
            return made

        if self._settlement.lot is None:
            in_thread = self._environment.has_threads
            self._settlement.lot = await self._pool.run(opened) if in_thread else opened()
        return self._settlement.lot

    async def _look_again(self) -> None:
        """Others may have released keys meanwhile."""
        try:
            await self.learn()
        except ParkingError as error:
            _log.error("which keys are parked cannot be read: %s", error)

    # --- redriving --------------------------------------------------------------------------

    async def redrive_for_ever(self) -> None:
        """Tries the parked keys again that are due, once a minute."""
        while not self._is_stopping:
            await self._stopping.wait(self._clock_s() + REDRIVE_S)
            if self._policies.lot is not None and not self._is_stopping:
                try:
                    await self.redrive(None)
                except ParkingError as error:
                    _log.warning("parked records cannot be tried again yet: %s", error)

    async def redrive(self, hashes: Collection[str] | None) -> dict[str, Redriven]:
        """Hands parked records of these keys, or of all that are due, to the handler. They go
        through the lanes as all others do."""
        assert self._policies.lot is not None
        await self._open(self._policies.lot)
        run = Redrive(
            self._policies.lot,
            self._policies,
            clock=_Clock(self._environment),
            draw=self._draw,
            hold_ms=_HOLD_MS,
            keys=hashes,
            may_start=lambda: not self._is_stopping,
            until_s=None,
        )
        async with self._redriving:
            while (record := await self._ask(run.next_record)) is not None:
                error = await self._through_its_lane(record)
                self._counters.redriven += error is None
                await self._ask(lambda error=error: run.finish(error))  # type: ignore[misc]
        return run.redriven

    async def stop_redriving(self, within_s: float) -> None:
        """Waits for the record that is under way."""
        self._is_stopping = True
        self._stopping.set()
        try:
            async with asyncio.timeout(within_s), self._redriving:
                pass
        except TimeoutError:
            _log.warning("a redriven record is still being handled: its key is held for a while")

    async def _through_its_lane(self, record: Record) -> Exception | None:
        """Returns what the handler failed with. Such a record is under no lease: its fence is 0."""
        raw = {
            "SequenceNumber": record.sequence_number,
            "PartitionKey": record.partition_key,
            "Data": record.data,
            "ApproximateArrivalTimestamp": record.arrival_ms / 1000,
        }
        reading, done = Reading(stream=record.stream, shard_id=record.shard_id), Signal()
        reading.notify = self._on_loop(done.set)
        redriven = HeldRecord(reading, raw, record.sub_sequence_number)
        self._redriven[reading] = None
        self.is_watching = True
        try:
            self._channel.end(reading)
            self._channel.offer(reading, [redriven], redriven.size_bytes)
            while not self._channel.has_ended(reading):
                await done.wait()
            return self._redriven[reading]
        finally:
            del self._redriven[reading]

    # --- inside -----------------------------------------------------------------------------

    def close(self) -> None:
        if self._looking is not None:
            self._looking.cancel()
        self._pool.close()

    def _admits(self, key: str) -> bool:
        return self._recent is None or self._recent.admits(key, self._clock_s())

    async def _judged(self, record: HeldRecord, error: Exception) -> Verdict:
        """Raises ``StoreUnavailable`` if it is to be parked and nobody knows whether it is."""
        attempts = record.failures
        if self._settlement.lot is None:
            return self._settlement.finish(record, error, attempts)
        was_parked = record.order_key in self.parked_keys
        self._parkings += 1
        self._under_way += 1
        try:
            return await self._ask(lambda: self._settlement.finish(record, error, attempts))
        except StoreUnavailable:
            raise
        except ParkingError as refusal:
            if not was_parked:
                self.parked_keys.discard(record.order_key)  # for nothing was written
            return Verdict(Action.STOP, f"cannot be parked ({refusal}): {reason_of(error)}")
        finally:
            self._parkings += 1
            self._under_way -= 1

    def _carry_out(self, record: HeldRecord, error: Exception, verdict: Verdict) -> None:
        if verdict.action is Action.PARK:
            _log.error(
                "%s: parked after %d attempts, and its key waits with it: %s",
                _name(record),
                record.failures,
                verdict.reason,
            )
            self._settle_parked(record)
        elif verdict.action is Action.DROP:
            _log.warning("%s: dropped: %s", _name(record), verdict.reason)
            self._counters.dropped += 1
            self._channel.settle(record)
        elif verdict.action is Action.RETRY:
            self._counters.retries += 1
            self._set_aside(record, verdict.wait_ms)
        elif verdict.action is Action.STOP:
            self._hold(record, error, verdict)
        else:
            assert_never(verdict.action)

    def _hold(self, record: HeldRecord, error: Exception, verdict: Verdict) -> None:
        """It stays unfinished, and is tried again."""
        failures = record.failures
        if record not in self._held:
            _log.error(
                "%s failed %d times and holds up its key until it is handled: %s",
                _name(record),
                failures,
                verdict.reason,
            )
        before = self._held.get(record)
        since_s = self._clock_s() if before is None else before.since_s
        self._held[record] = Held(
            record.shard_id, record.sequence_number, failures, since_s, verdict.reason
        )
        wait_ms = self._policies.of(error).backoff.wait_ms(failures, self._draw())
        self._set_aside(record, wait_ms)
        if verdict.too_many_fail and (self._looking is None or self._looking.done()):
            self._looking = asyncio.create_task(self._look_again())

    def _settle_parked(self, record: HeldRecord) -> None:
        self._counters.parked += 1
        self._channel.settle(record)

    def _try_again(self, record: HeldRecord) -> None:
        """When it starts again, what is right then is done."""
        self._set_aside(record, _PARK_AGAIN_MS * 2 * self._draw())

    def _set_aside(self, record: HeldRecord, wait_ms: float) -> None:
        self._channel.set_aside(record)
        asyncio.get_running_loop().call_later(wait_ms / 1000, self._channel.resume, record)

    def _behind(self, record: HeldRecord, others: Sequence[HeldRecord]) -> list[HeldRecord]:
        """For one transaction: an owner check is about one shard, a parked key is one key."""
        key = record.order_key
        waiting = [*others, *self._channel.behind(record, MOST_BEHIND)]
        mine = [each for each in waiting if each.order_key == key and not each.parked]
        return [each for each in mine if each.reading is record.reading][: MOST_BEHIND - 1]

    async def _parked_behind(self, together: Sequence[HeldRecord]) -> Settled:
        try:
            return await self._ask(lambda: self._settlement.start(together))
        except StoreUnavailable:
            raise
        except ParkingError:  # it may be one of the others that does not fit
            return await self._ask(lambda: self._settlement.start(together[:1]))

    async def _ask(self, call: Callable[[], T]) -> T:
        lot = self._settlement.lot
        return await self._pool.run(call) if lot is None or lot.blocking else call()


def _name(record: HeldRecord) -> str:
    return f"{record.reading.shard_id}: {record.place[0]}"
